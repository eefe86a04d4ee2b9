"""The programs, and the harm that each can suffer in a fault."""

import json
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from clusters import USER, Cluster
from processes import BUILT, Command, Process, http, repeating

DRIVERS = Path(__file__).parent / "drivers"
# The key that every driver watches. Its values count up.
EVENTS = "/programs/events"


class Program(ABC):
    """A running program. The test calls its methods in this order, and polls those that return something."""

    process: Process

    def __init__(self, name: str, cluster: Cluster, cleanup: ExitStack) -> None:
        self.name, self.cluster, self.cleanup, self.log = name, cluster, cleanup, cluster.logs / f"{name}.log"

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def is_working(self) -> bool:
        """Returns whether it has done all of its kinds of work, and holds whatever a fault could take from it."""

    @abstractmethod
    def after_fault(self) -> None:
        """Gives it new work, once all members answer again."""

    @abstractmethod
    def harm(self, events: list[int]) -> dict[str, bool]:
        """Returns what is wrong with it, and for each item whether waiting cannot help."""


class Driver(Program):
    """A library, run by a small program in the directory `drivers`. Its README has the protocol."""

    def __init__(
        self, name: str, cluster: Cluster, cleanup: ExitStack, *, command: Command, members: int, leases: int = 1
    ) -> None:
        super().__init__(name, cluster, cleanup)
        self.command, self.endpoints, self.prefix = command, cluster.offered[:members], f"/programs/{name}/"
        self.leases = {str(lease) for lease in range(leases)}

    def start(self) -> None:
        self.cluster.put(self.prefix + "lock/0", "the holder")
        user = USER if self.cluster.has_auth else {"name": "", "password": ""}
        settings = {"ENDPOINTS": ",".join(self.endpoints), "EVENTS": EVENTS, "PREFIX": self.prefix}
        self.process = Process(self.command, self.log, **settings, LOGIN=user["name"], PASSWORD=user["password"])
        self.cleanup.callback(self.process.kill)

    def reports(self, kind: str) -> list[str]:
        start = f"report: {kind} "
        lines = self.log.read_text(errors="replace").split("\n")[:-1]
        return [line.removeprefix(start) for line in lines if line.startswith(start)]

    def is_working(self) -> bool:
        keys = self.cluster.revisions(self.prefix)
        is_waiting = self.reports("polling") or sum(key.startswith("lock/") for key in keys) == 2
        is_renewing = all(f"leases/{lease}" in keys and lease in self.reports("renewed") for lease in self.leases)
        return bool(self.reports("event") and is_waiting and is_renewing and "written" in keys)

    def after_fault(self) -> None:
        self.renewals, self.was_locked = len(self.reports("renewed")), bool(self.reports("locked"))
        self.written = self.cluster.revisions(self.prefix).get("written")
        self.cluster.delete_key(self.prefix + "lock/0")

    def harm(self, events: list[int]) -> dict[str, bool]:
        keys, seen = self.cluster.revisions(self.prefix), [int(value) for value in self.reports("event")]
        ended = {report.split()[0] for report in self.reports("ended")}
        has_keys = all(f"leases/{lease}" in keys for lease in self.leases)
        is_renewing = self.leases <= set(self.reports("renewed")[self.renewals :])
        checks = [  # The harm, whether it is present, and whether it is final.
            ("watch died", "watch" in ended or seen[-1] < events[-1], "watch" in ended),
            ("watch missed an event", any(seen[0] < it < seen[-1] and it not in seen for it in events), True),
            ("watch went back", seen != sorted(set(seen)), True),
            ("lease lost", "lease" in ended or not has_keys or not is_renewing, "lease" in ended or not has_keys),
            ("lock failed", not self.reports("locked"), "lock" in ended),
            ("lock had two holders", self.was_locked, True),
            ("writes stopped", keys.get("written") == self.written, False),
        ]
        return {harm: is_final for harm, is_present, is_final in checks if is_present}


class Patroni(Program):
    """A PostgreSQL primary. Patroni tolerates an outage of `retry_timeout`, which is longer than any fault."""

    def start(self) -> None:
        host, directory = self.cluster.programs_host, self.cluster.directory
        self.api = f"{host}:8008"
        login = {"username": USER["name"], "password": USER["password"]} if self.cluster.has_auth else {}
        settings = {
            "scope": "database",
            "namespace": "/programs/patroni/",
            "name": "primary",
            "restapi": {"listen": self.api, "connect_address": self.api},
            "etcd3": {"hosts": self.cluster.endpoints, **login},
            "bootstrap": {"dcs": {"ttl": 60, "loop_wait": 1, "retry_timeout": 25}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": f"{host}:5432",
                "connect_address": f"{host}:5432",
                "bin_dir": os.environ["POSTGRES_BIN"],
                "data_dir": f"{directory}/postgres",
                "pgpass": f"{directory}/pgpass",
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "16MB"},
            },
            "watchdog": {"mode": "off"},
        }
        (directory / "patroni.yaml").write_text(json.dumps(settings))
        self.process = Process(["patroni", directory / "patroni.yaml"], self.log)
        self.cleanup.callback(self.process.stop)

    def primary(self) -> dict[str, Any]:
        """Returns Patroni's status if PostgreSQL runs as the primary and holds the leader's key."""
        status, text = http(self.api, "/primary")
        return json.loads(text) if status == 200 else {}

    def is_working(self) -> bool:
        self.started = self.primary().get("postmaster_start_time")
        return bool(self.started) and {"leader", "config"} <= set(self.cluster.revisions("/programs/patroni/database/"))

    def after_fault(self) -> None:
        self.recovered = time.time()

    def harm(self, events: list[int]) -> dict[str, bool]:
        # A demotion restarts PostgreSQL.
        if (status := self.primary()).get("postmaster_start_time") != self.started:
            return {"primary demoted": bool(status)}
        return {} if status["dcs_last_seen"] > self.recovered + 2 else {"store not reached": False}


class Traefik(Program):
    """A proxy whose routes are in the store. They lead to its own service `ping`."""

    def start(self) -> None:
        self.address, self.has_served, self.has_dropped = f"{self.cluster.programs_host}:8080", False, False
        self.add_route("kept")
        self.add_route("removed")
        login = [f"--providers.etcd.username={USER['name']}", f"--providers.etcd.password={USER['password']}"]
        command = [
            os.environ["TRAEFIK"],
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
            f"--entryPoints.web.address={self.address}",
            "--ping.manualRouting=true",
            "--ping.entryPoint=web",
            "--log.level=INFO",
            f"--providers.etcd.endpoints={','.join(self.cluster.endpoints)}",
            *(login if self.cluster.has_auth else []),
        ]
        self.process = Process(command, self.log)
        self.cleanup.callback(self.process.kill)
        self.cleanup.enter_context(repeating(self.probe))

    def add_route(self, name: str) -> None:
        self.cluster.put(f"traefik/http/routers/{name}/service", "ping@internal")
        self.cluster.put(f"traefik/http/routers/{name}/rule", f"Path(`/{name}`)")

    def status(self, route: str) -> int | None:
        return http(self.address, f"/{route}")[0]

    def probe(self) -> None:
        status = self.status("kept")
        self.has_dropped |= self.has_served and status == 404
        self.has_served |= status == 200

    def is_working(self) -> bool:
        return self.has_served and (self.status("removed"), self.status("added")) == (200, 404)

    def after_fault(self) -> None:
        self.add_route("added")
        self.cluster.delete_prefix("traefik/http/routers/removed/")

    def harm(self, events: list[int]) -> dict[str, bool]:
        is_current = [self.status(route) for route in ("kept", "removed", "added")] == [200, 404, 200]
        return ({} if is_current else {"routes outdated": False}) | (
            {"route dropped": True} if self.has_dropped else {}
        )


def python(script: str, *arguments: str | Path) -> Command:
    return [sys.executable, DRIVERS / script, *arguments]


JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-classpath", f"{BUILT}:{BUILT}/jars/*", "Driver"]

# A library gets only the first member if it takes one address, or if its waiting call ends with its connection. Its
# outcome would otherwise depend on the member that it happens to choose.
PROGRAMS: dict[str, Callable[[str, Cluster, ExitStack], Program]] = {
    "patroni": Patroni,
    "traefik": Traefik,
    "jetcd": partial(Driver, command=JAVA, members=1),
    "node-etcd3": partial(Driver, command=["node", BUILT / "node_etcd3.mjs"], members=1),
    "python-etcd3": partial(Driver, command=python("python_etcd3.py"), members=1, leases=7),
    "python-etcd3gw": partial(Driver, command=python("python_etcd3gw.py"), members=1, leases=7),
    "go-3.5": partial(Driver, command=[BUILT / "go-driver"], members=3),
    "etcdctl-3.4": partial(Driver, command=python("etcdctl.py", BUILT / "etcdctl-3.4"), members=3),
    "etcdctl-3.5": partial(Driver, command=python("etcdctl.py", BUILT / "etcdctl-3.5"), members=3),
}
