"""The commands of old releases of etcdctl, which derive an irregular `:authority` from each form of an address."""

import json
import re
import subprocess
from collections.abc import Iterator

import pytest
from clusters import LOCKSTEP, ROOT, Lockstep, encode
from processes import BUILT, PATIENCE, http, run, within


@pytest.fixture(scope="module", params=["http", "https"])
def service(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Lockstep]]:
    directory = tmp_path_factory.mktemp(request.param)
    cluster = Lockstep(directory, directory)
    if request.param == "https":
        run(LOCKSTEP, "certificate", "create-ca", "ca", cwd=directory)
        issue = [LOCKSTEP, "certificate", "issue", "--ca=ca", "--name=etcd"]
        run(*issue, "replica", "--role=replica", *(f"--host={host}" for host in cluster.hosts), cwd=directory)
        run(*issue, "admin", "--role=admin", cwd=directory)
        run(*issue, "reader", "--role=read", cwd=directory)
        cluster.replica_options.append(f"--tls-dir={directory}/replica")
        cluster.cli_options.append(f"--tls={directory}/admin")
    try:
        cluster.start()
        yield request.param, cluster
    finally:
        cluster.run_only(())


@pytest.mark.parametrize("has_scheme", [False, True], ids=["host", "url"])
@pytest.mark.parametrize("release", ["3.4", "3.5"])
def test_commands(service: tuple[str, Lockstep], release: str, has_scheme: bool) -> None:
    scheme, cluster = service
    options = ["--cacert=admin/ca.crt", "--cert=admin/tls.crt", "--key=admin/tls.key"] if scheme == "https" else []
    options.append("--endpoints=" + ",".join(f"{scheme}://{it}" if has_scheme else it for it in cluster.endpoints))

    def etcdctl(*arguments: str) -> str:
        return run(BUILT / f"etcdctl-{release}", *options, "--command-timeout=20s", *arguments, cwd=cluster.directory)

    assert etcdctl("put", "release", release) == "OK\n"
    assert etcdctl("get", "release") == f"release\n{release}\n"
    assert etcdctl("lock", "lock", "echo", "locked") == "locked\n"
    assert len(etcdctl("member", "list").splitlines()) == 3
    for scope in [[], ["--cluster"]]:
        for command in ["status", "hashkv", "health"]:
            assert len(json.loads(etcdctl("endpoint", command, "--write-out=json", *scope))) == 3
        assert etcdctl("defrag", *scope).count("Finished defragmenting") == 3


@pytest.mark.parametrize("service", ["https"], indirect=True)
def test_refused_stream_names_its_cause(service: tuple[str, Lockstep]) -> None:
    _, cluster = service
    options = ["--cacert=reader/ca.crt", "--cert=reader/tls.crt", "--key=reader/tls.key"]
    command = [f"{BUILT}/etcdctl-3.5", *options, f"--endpoints={cluster.endpoints[0]}", "snapshot", "save", "file"]
    result = subprocess.run(
        command, cwd=cluster.directory, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert "etcdserver: permission denied" in result.stderr


@pytest.mark.parametrize("release", ["3.4", "3.5"])
def test_writes_avoid_a_replica_that_is_starting(tmp_path_factory: pytest.TempPathFactory, release: str) -> None:
    serving, starting = (Lockstep(it, it) for it in map(tmp_path_factory.mktemp, ["serving", "starting"]))
    try:
        for cluster in (serving, starting):
            cluster.start()
            cluster.wait_until_healthy()
        # Without its peers, this replica never finishes its start.
        starting.run_only(())
        starting.run_only({0})
        assert within(PATIENCE, lambda: http(starting.endpoints[0], "/version")[0] == 200)
        endpoints = f"--endpoints={starting.endpoints[0]},{serving.endpoints[0]}"
        # etcdctl 3.4 logs in at one endpoint after the other, and can spend its whole timeout on the first.
        login = [f"--user={ROOT['name']}:{ROOT['password']}", "--dial-timeout=5s"] if release != "3.4" else []
        if login:
            serving.enable_auth()
        for _ in range(30):
            run(BUILT / f"etcdctl-{release}", endpoints, *login, "put", "key", "value")
        assert serving.call("kv/range", key=encode("key"))["kvs"][0]["version"] == "30"
        refused = r'grpc_server_handled_total\{(?=.*"Put")(?=.*"Unavailable").*\} [1-9]'
        assert re.search(refused, http(starting.endpoints[0], "/metrics")[1]), "no write has tried the starting replica"
    finally:
        for cluster in (serving, starting):
            cluster.run_only(())
