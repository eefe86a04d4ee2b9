"""Each library and the CLI with a first endpoint that cannot serve, directly and behind a proxy.

One replica passes through the stages in order, beside a healthy service. replica/tests/replica/stages has the APIs.
"""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from processes import DRIVERS, LOCKSTEP, PORT, Driver, Service, eventually, get, run
from proxy import Proxy

ADDRESS, PEER, METRICS = (f"127.0.0.1:{PORT + 30 + offset}" for offset in range(3))
# It is shorter than the time for which a replica may hold a call.
TIMEOUT_MS = 9000


class Subject:
    """The replica whose stage changes."""

    def __init__(self, service: Service, directory: Path) -> None:
        self.service, self.directory = service, directory
        self.process: subprocess.Popen[bytes] | None = None
        self.token = f"--admin-token-file={service.data / 'admin-token'}"
        (directory / "lockstep-replica").symlink_to(LOCKSTEP)

    def start(self, data: str, *peers: str) -> None:
        self.stop()
        command = [
            self.directory / "lockstep-replica",
            *(f"--data-dir={self.directory / data}", f"--segment-bytes={8 << 20}", self.token),
            *(f"--client-listen={ADDRESS}", f"--peer-listen={PEER}", f"--metrics-listen={METRICS}"),
            *(f"--advertise-peer={PEER}", f"--peers={','.join([PEER, *peers])}"),
        ]
        self.process = subprocess.Popen(command, start_new_session=True)
        eventually(self.status)

    def stop(self) -> None:
        if self.process:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None

    def status(self) -> dict[str, Any]:
        with suppress(OSError):
            return get(ADDRESS, "/v1/status")
        return {}

    def members(self, *arguments: str) -> str:
        command = [LOCKSTEP, "members", *arguments, self.token, f"--endpoints={','.join(self.service.endpoints)}"]
        return subprocess.run(command, capture_output=True, text=True).stderr

    def empty(self) -> None:
        self.start("member")

    def joining(self) -> None:
        assert "is not connected to the leader" in self.members("add", ADDRESS, "--wait=1s")

    def compiling(self) -> None:
        self.start("member", *(f"127.0.0.1:{PORT + 10 * index + 1}" for index in range(3)))
        children = ["pgrep", "--parent", str(self.process.pid)]
        os.kill(int(eventually(lambda: subprocess.run(children, capture_output=True).stdout)), signal.SIGSTOP)

    def frozen(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def removed(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        assert self.members("remove", self.status()["replica"]) == ""
        eventually(lambda: "removed" in self.status()["not_ready"])

    def of_another_service(self) -> None:
        self.start("other")
        run(LOCKSTEP, "bootstrap", self.directory / "genesis", "--machine=Wasm", f"--endpoints={ADDRESS}", self.token)
        service = eventually(lambda: self.status().get("service"))
        # The libraries tell the services apart by this answer.
        with closing(HTTPConnection(ADDRESS)) as connection:
            connection.request("OPTIONS", "/v1/query")
            assert connection.getresponse().getheader("Lockstep-Service") == service


STAGES = [
    Subject.empty,
    Subject.joining,
    Subject.compiling,
    Subject.frozen,
    Subject.removed,
    Subject.of_another_service,
    Subject.stop,
]


@pytest.fixture(scope="module")
def subject(service: Service, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Subject]:
    subject = Subject(service, tmp_path_factory.mktemp("subject"))
    yield subject
    subject.stop()


@pytest.mark.parametrize("enter", STAGES)
def test_clients_move_on(service: Service, subject: Subject, enter: Callable[[Subject], None]) -> None:
    healthy = service.leader_first()
    enter(subject)
    account = {"account": enter.__name__, "balance": 7}
    command = [f"--endpoints={','.join([ADDRESS, *healthy])}", f"--timeout={TIMEOUT_MS}ms"]
    assert json.loads(run(LOCKSTEP, "call", json.dumps({"open": account}), *command)) == {"balance": 7}
    total = json.loads(run(LOCKSTEP, "query", '{"total":{}}', *command))
    newest = get(healthy[0], "/v1/status")["machine"]["last_event"]

    with ExitStack() as stack:
        proxy, expected = stack.enter_context(Proxy(ADDRESS)), {}
        for language in DRIVERS:
            for first in [ADDRESS, proxy.address]:
                # A client stays with the endpoint that has served it, so each request needs a new one.
                caller, reader, watcher = (
                    stack.enter_context(Driver(language, [first, *healthy], timeoutMs=TIMEOUT_MS)) for _ in range(3)
                )
                caller.send("call", "open", body={"account": f"{enter.__name__} {language} {first}", "balance": 0})
                reader.send("query", "total")
                watcher.send("watch", topic="", after=newest)
                expected |= {caller: {"balance": 0}, reader: total, watcher: newest}
        for client, result in expected.items():
            assert client.result() == result, client.process.args
