"""Three members of etcd or three replicas of Lockstep, and the tests' own calls to them through the JSON gateway."""

import itertools
import json
import os
from abc import ABC, abstractmethod
from base64 import b64decode, b64encode
from collections.abc import Collection
from pathlib import Path
from typing import Any

from processes import PATIENCE, Command, Process, http, run, within

MEMBERS = (0, 1, 2)
LOCKSTEP = os.environ["LOCKSTEP"]
ROOT = {"name": "root", "password": "password of root"}
USER = {"name": "programs", "password": "password of the programs"}
# The keys that the user's role may read and write.
PERMITTED = ("/programs/", "traefik")

networks = itertools.count(1)


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def with_prefix(prefix: str) -> dict[str, str]:
    return {"key": encode(prefix), "range_end": encode(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


class Cluster(ABC):
    def __init__(self, directory: Path, logs: Path) -> None:
        self.directory, self.logs = directory, logs
        network = f"127.0.{next(networks)}"
        self.hosts = [f"{network}.{member + 1}" for member in MEMBERS]
        self.endpoints = [f"{host}:2379" for host in self.hosts]
        # The endpoints that the drivers get.
        self.offered = self.endpoints
        # The address on which the programs listen.
        self.programs_host = f"{network}.100"
        self.running: dict[int, Process] = {}
        self.has_auth = False
        self.headers: dict[str, str] = {}

    @abstractmethod
    def command(self, member: int) -> Command: ...

    @abstractmethod
    def bootstrap(self) -> None: ...

    @abstractmethod
    def transfer(self, leader: int, successor: int) -> None: ...

    def start(self) -> None:
        self.run_only(MEMBERS)
        self.bootstrap()

    def run_only(self, members: Collection[int]) -> None:
        """Kills the other members, and starts those of these that are down."""
        for member in set(self.running) - set(members):
            self.running.pop(member).kill()
        for member in set(members) - set(self.running):
            self.running[member] = Process(self.command(member), self.logs / f"member-{member}.log")

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            return all(self.attempt(member, "kv/range", key=encode("a")) for member in MEMBERS)

        assert within(PATIENCE, is_healthy), f"{type(self).__name__} does not answer on all members"

    def elect(self, successor: int) -> None:
        def leads() -> bool:
            for member in MEMBERS:
                status = self.attempt(member, "maintenance/status")
                if status and status.get("leader") == status["header"]["member_id"]:
                    if member == successor:
                        return True
                    self.transfer(member, successor)
            return False

        assert within(PATIENCE, leads), f"member {successor} does not become the leader"

    def enable_auth(self) -> None:
        for user in (ROOT, USER):
            self.call("auth/user/add", **user)
            self.call("auth/role/add", name=user["name"])
            self.call("auth/user/grant", user=user["name"], role=user["name"])
        for prefix in PERMITTED:
            self.call("auth/role/grant", name=USER["name"], perm={"permType": "READWRITE", **with_prefix(prefix)})
        self.call("auth/enable")
        self.has_auth = True
        as_user = {"Authorization": self.call("auth/authenticate", **USER)["token"]}
        for key, headers, expected in [(PERMITTED[0], as_user, 200), ("a", as_user, 403), (PERMITTED[0], {}, 400)]:
            status, text = http(self.endpoints[0], "/v3/kv/put", json.dumps({"key": encode(key)}), headers, PATIENCE)
            assert status == expected, f"the role is not enforced for {key}: {text}"

    def attempt(self, member: int, path: str, **request: object) -> Any:
        """Makes a call once, as root. Returns None if it fails."""
        status, text = http(self.endpoints[member], f"/v3/{path}", json.dumps(request), self.headers)
        if self.has_auth and status in (400, 401):
            # The token is missing or has become invalid.
            granted, answer = http(self.endpoints[member], "/v3/auth/authenticate", json.dumps(ROOT))
            if granted == 200:
                self.headers = {"Authorization": json.loads(answer)["token"]}
        else:
            assert status is None or status in (200, 408, 429, 500, 503, 504), f"{path}: {text}"
        return json.loads(text) if status == 200 else None

    def call(self, path: str, **request: object) -> Any:
        answers: list[Any] = []

        def succeeds() -> bool:
            answers.append(self.attempt(0, path, **request))
            return answers[-1] is not None

        assert within(PATIENCE, succeeds), f"{type(self).__name__} does not answer {path}"
        return answers[-1]

    def put(self, key: str, value: str) -> None:
        self.call("kv/put", key=encode(key), value=encode(value))

    def delete_key(self, key: str) -> None:
        self.call("kv/deleterange", key=encode(key))

    def delete_prefix(self, prefix: str) -> None:
        self.call("kv/deleterange", **with_prefix(prefix))

    def revisions(self, prefix: str) -> dict[str, int]:
        """Returns the rest of each key with this prefix, and the revision of its last change."""
        found = self.call("kv/range", **with_prefix(prefix)).get("kvs", [])
        return {b64decode(kv["key"]).decode().removeprefix(prefix): int(kv["mod_revision"]) for kv in found}


class Etcd(Cluster):
    def __init__(self, directory: Path, logs: Path) -> None:
        super().__init__(directory, logs)
        (directory / "jwt-key").write_text("the signing key of a test")

    def command(self, member: int) -> Command:
        client, peer = f"http://{self.endpoints[member]}", f"http://{self.hosts[member]}:2380"
        return [
            os.environ["ETCD"],
            f"--name={member}",
            f"--data-dir={self.directory}/member-{member}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            # The default tokens can reach a member before it knows them, and do not survive a restart.
            f"--auth-token=jwt,sign-method=HS256,priv-key={self.directory}/jwt-key,ttl=1h",
            "--bcrypt-cost=4",
            "--initial-cluster=" + ",".join(f"{index}=http://{host}:2380" for index, host in enumerate(self.hosts)),
        ]

    def bootstrap(self) -> None:
        """The members' options are enough."""

    def transfer(self, leader: int, successor: int) -> None:
        target = next(it for it in self.call("cluster/member/list")["members"] if it["name"] == str(successor))
        self.attempt(leader, "maintenance/transfer-leadership", targetID=target["ID"])


class Lockstep(Cluster):
    def __init__(self, directory: Path, logs: Path) -> None:
        super().__init__(directory, logs)
        token = directory / "token"
        token.write_text("the admin token of a test")
        self.replica_options = [f"--admin-token-file={token}"]
        self.cli_options = [f"--admin-token-file={token}", f"--endpoints={','.join(self.endpoints)}", "--timeout=1m"]

    def command(self, member: int) -> Command:
        return [
            Path(LOCKSTEP).with_name("lockstep-replica"),
            f"--data-dir={self.directory}/member-{member}",
            f"--client-listen={self.endpoints[member]}",
            f"--peer-listen={self.hosts[member]}:2380",
            f"--metrics-listen={self.hosts[member]}:2381",
            "--peers=" + ",".join(f"{host}:2380" for host in self.hosts),
            *self.replica_options,
        ]

    def bootstrap(self) -> None:
        assert within(PATIENCE, lambda: all(http(f"{host}:2381", "/metrics")[0] for host in self.hosts))
        run(LOCKSTEP, "bootstrap", self.directory / "genesis", "--machine=Etcd", *self.cli_options)

    def transfer(self, leader: int, successor: int) -> None:
        run(LOCKSTEP, "transfer", self.endpoints[successor], *self.cli_options)
