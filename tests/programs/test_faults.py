"""Runs all programs through each fault, on etcd and on Lockstep side by side, and compares their harm."""

import itertools
import os
import shutil
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from clusters import MEMBERS, Cluster, Etcd, Lockstep, encode
from processes import PATIENCE, repeating, within
from programs import EVENTS, PROGRAMS, Program

# The seconds that a program may take to recover once all members answer. It covers gRPC's delays between reconnections.
RECOVERY = 30
NO_WORK = "did no work"


@dataclass(frozen=True)
class Fault:
    leader: int
    # The members that run in each phase, and its seconds. All others are killed, and all run again afterwards.
    phases: list[tuple[Collection[int], int]]


# Programs with one address use member 0.
FAULTS = {
    "none": Fault(leader=2, phases=[]),
    "leader-killed": Fault(leader=2, phases=[({0, 1}, 4)]),
    "follower-without-quorum": Fault(leader=2, phases=[({0}, 9)]),
    "leader-without-quorum": Fault(leader=0, phases=[({0}, 9)]),
    "staggered-restart": Fault(leader=2, phases=[((), 4), ({0}, 5)]),
}


@dataclass(frozen=True)
class Outcome:
    harm: set[str]
    log: str


def suffer(cluster: Cluster, fault: Fault, has_auth: bool) -> dict[str, Outcome]:
    numbers = itertools.count(1)
    events: list[int] = []

    def write_event() -> None:
        number = next(numbers)
        if cluster.attempt(0, "kv/put", key=encode(EVENTS), value=encode(str(number))):
            events.append(number)

    def has_settled(program: Program) -> bool:
        return program.process.has_ended() or all(program.harm(events).values())

    with ExitStack() as cleanup:
        cleanup.callback(cluster.run_only, ())
        cluster.start()
        cluster.wait_until_healthy()
        if has_auth:
            cluster.enable_auth()
        if has_auth and [members for members, _ in fault.phases] == [{0}]:
            # The Go client logs in again when it moves to another member, which etcd refuses without a quorum. Whether
            # the client has to move is chance.
            cluster.offered = cluster.endpoints[:1]
        cluster.elect(fault.leader)
        programs = [create(name, cluster, cleanup) for name, create in PROGRAMS.items()]
        with repeating(write_event):
            for program in programs:
                program.start()
            within(PATIENCE, lambda: all(it.process.has_ended() or it.is_working() for it in programs))
            working = [program for program in programs if program.is_working()]
            # The load of the start may have caused an election.
            cluster.elect(fault.leader)
            for members, seconds in fault.phases:
                cluster.run_only(members)
                time.sleep(seconds)
            cluster.run_only(MEMBERS)
            cluster.wait_until_healthy()
            for program in working:
                program.after_fault()
            count = len(events)
            assert within(PATIENCE, lambda: len(events) > count + 1), "the cluster takes no writes"
        within(RECOVERY, lambda: all(has_settled(program) for program in working))
        return {
            it.name: Outcome(set(it.harm(events)) if it in working else {NO_WORK}, it.log.read_text(errors="replace"))
            for it in programs
        }


@dataclass(frozen=True)
class Round:
    name: str
    has_fault: bool
    etcd: dict[str, Outcome]
    lockstep: dict[str, Outcome]


@pytest.fixture(scope="module", params=itertools.product(["open", "auth"], FAULTS), ids="-".join)
def round_(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Round:
    (mode, fault), name = request.param, "-".join(request.param)

    def on(kind: Callable[[Path, Path], Cluster]) -> dict[str, Outcome]:
        directory = base / kind.__name__
        logs = Path(os.environ.get("LOGS", base)) / name / kind.__name__
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        directory.mkdir()
        try:
            return suffer(kind(directory, logs), FAULTS[fault], mode == "auth")
        finally:
            shutil.rmtree(directory)

    base = tmp_path_factory.mktemp(name)
    with ThreadPoolExecutor() as pool:
        return Round(name, bool(FAULTS[fault].phases), *pool.map(on, [Etcd, Lockstep]))


@pytest.mark.parametrize("program", PROGRAMS)
def test_no_worse_than_etcd(round_: Round, program: str, record_property: Callable[[str, object], None]) -> None:
    etcd, lockstep = round_.etcd[program], round_.lockstep[program]
    summary = f"etcd: {', '.join(sorted(etcd.harm)) or 'fine'}; Lockstep: {', '.join(sorted(lockstep.harm)) or 'fine'}"
    if etcd.harm or lockstep.harm:
        record_property(f"{round_.name}, {program}", summary)
    # A driver that fails even without a fault would make both sides look alike.
    is_broken = NO_WORK in etcd.harm or bool(etcd.harm and not round_.has_fault)
    if is_broken or lockstep.harm - etcd.harm:
        lines = (etcd if is_broken else lockstep).log.splitlines()
        unusual = dict.fromkeys(line[:300] for line in lines if not line.startswith(("report: event", "report: renew")))
        pytest.fail("\n".join([summary, *list(unusual)[-10:]]), pytrace=False)
