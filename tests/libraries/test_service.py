"""The libraries and a generated client against real replicas."""

import json
import os
import shutil
import signal
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest
from openapi_spec_validator import validate
from processes import APPLICATION, DRIVERS, PORT, Driver, Service, bank, eventually, get, run


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    tls = {"clients": "Required", "clientCertificates": [{"secretName": it, "role": it} for it in ("read", "write")]}
    with bank(tmp_path_factory.mktemp("secure"), PORT + 40, 1, tls=tls) as service:
        yield service


def test_key_returns_the_first_result(language: str, service: Service) -> None:
    account = {"account": language, "balance": 7}
    with Driver(language, service.endpoints) as client:
        for _ in range(2):
            assert client.ok("call", "open", body=account, key=language) == {"balance": 7}
        assert client.fails("MachineError", "call", "open", body=account)["detail"].endswith("already exists")
        assert client.fails("RefusedError", "call", "open", key=language)["code"] == "key_reused"
        assert client.fails("RefusedError", "watch", topic="", after=10**9)["code"] == "unknown_event"


def test_replayed_failure_says_that_it_is_stored(language: str, service: Service) -> None:
    account = f"missing-{language}"
    transfer = {"from": account, "to": f"payee-{language}", "amount": 1}
    with Driver(language, service.leader_first()) as client:
        client.ok("call", "open", body={"account": transfer["to"], "balance": 0})
        first = client.fails("MachineError", "call", "transfer", body=transfer, key=account)
        client.ok("call", "open", body={"account": account, "balance": 1})
        again = client.fails("MachineError", "call", "transfer", body=transfer, key=account)
        assert again["text"] == first["text"] + "; this is the stored result of the idempotency key"
        assert (first["replayed"], again["replayed"]) == (False, True)
        assert (again["code"], again["detail"]) == (first["code"], first["detail"])
        assert client.ok("call", "transfer", body=transfer, key=f"new-{account}")["from"] == 0


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_calls_and_events_happen_once_when_the_leader_fails(service: Service, fault: signal.Signals) -> None:
    endpoints, calls = service.leader_first(), 1000
    leader, total = service.pid_of(endpoints[0]), calls * len(DRIVERS)
    transfer = {"from": f"from-{fault}", "to": f"to-{fault}", "amount": 1}
    with ExitStack() as stack:
        callers, watchers = ([stack.enter_context(Driver(it, endpoints)) for it in DRIVERS] for _ in range(2))
        for account, balance in [("from", 10**6), ("to", 0)]:
            for caller in callers:
                caller.ok(
                    "call", "open", body={"account": transfer[account], "balance": balance}, key=transfer[account]
                )
        (start,) = {watcher.ok("watch", topic="trans") for watcher in watchers}
        for caller, watcher in zip(callers, watchers, strict=True):
            watcher.send("next", count=total)
            caller.send("load", "transfer", body=transfer, count=calls)
        eventually(lambda: get(endpoints[0], "/v1/status")["machine"]["last_event"] > start + 50)
        os.kill(leader, fault)
        if fault == signal.SIGSTOP:
            stack.callback(os.kill, leader, signal.SIGCONT)
        assert get(endpoints[1], "/v1/status")["machine"]["last_event"] < start + total, "the fault came too late"

        assert sorted(reply["to"] for caller in callers for reply in caller.result()) == list(range(1, total + 1))
        for watcher in watchers:
            assert [sequence - start for sequence, _, _ in watcher.result()] == list(range(1, total + 1))
        assert callers[0].ok("query", "balance", body={"account": transfer["to"]}) == {"balance": total}


def test_frozen_replica_refuses_the_call_in_its_socket(service: Service) -> None:
    address = service.leader_first()[1]
    pid, deadline = service.pid_of(address), int(1000 * time.time()) + 300
    with closing(HTTPConnection(address, timeout=60)) as connection:
        os.kill(pid, signal.SIGSTOP)
        try:
            eventually(lambda: set(run("ps", "-Lo", "state=", "-p", str(pid)).split()) == {"T"})
            connection.request(
                "POST", "/v1/call/open", '{"account":"late","balance":1}', {"Lockstep-Deadline": deadline}
            )
            eventually(lambda: 1000 * time.time() > deadline)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert json.load(connection.getresponse())["code"] == "deadline_out_of_range"


def test_generated_client_is_typed_and_works(service: Service) -> None:
    address = service.leader_first()[0]
    validate(get(address, "/v1/openapi.json"))
    run("openapi-typescript", f"http://{address}/v1/openapi.json", "--output", "bank.mts", cwd=APPLICATION)
    run("tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "generated.mts", cwd=APPLICATION)
    output = run("node", "generated.mjs", f"http://{address}", cwd=APPLICATION)
    assert json.loads(output) == [105, "rejected", True, 110]


def test_certificate_decides_what_a_client_may_do(language: str, secure: Service) -> None:
    transfer = {"from": "a", "to": "b", "amount": 1}
    with (
        Driver(language, secure.endpoints, tls=str(secure.data / "tls/clients/read")) as reader,
        Driver(language, secure.endpoints, tls=str(secure.data / "tls/clients/write")) as writer,
        Driver(language, secure.endpoints) as plain,
    ):
        reader.ok("watch", topic="")
        writer.ok("call", "transfer", body=transfer)
        assert json.loads(bytes.fromhex(reader.ok("next", count=1)[0][2])) == transfer
        assert reader.fails("RefusedError", "call", "transfer", body=transfer)["code"] == "permission_denied"
        assert plain.fails("RefusedError", "query", "total")["code"] == "tls_required"


@pytest.mark.parametrize("foreign", ["ca", "tls"])
def test_wrong_certificate_fails_until_renewed(language: str, secure: Service, tmp_path: Path, foreign: str) -> None:
    right = secure.data / "tls/clients/read"
    shutil.copytree(right, tmp_path, dirs_exist_ok=True)
    create = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout {foreign}.key -out {foreign}.crt"
    run(*create.split(), cwd=tmp_path)
    with Driver(language, secure.endpoints, tls=str(tmp_path)) as client:
        started = time.monotonic()
        assert "certificate" in client.fails("UnavailableError", "call")["text"]
        assert time.monotonic() - started < 30, "the client has retried until its timeout"
        for name in ["ca.crt", "tls.crt", "tls.key"]:
            (tmp_path / name).write_text((right / name).read_text(), encoding="utf-8-sig", newline="\r\n")
        eventually(lambda: client.send("query", "total") or client.receive().get("ok") == {"total": 200})


def test_named_route_needs_the_role_of_its_kind(secure: Service) -> None:
    for role, method, path, status in [
        ("read", "GET", "/v1/openapi.json", 200),
        ("read", "POST", "/v1/query/total", 200),
        ("read", "POST", "/v1/call/open", 403),
        ("write", "POST", "/v1/call/open", 422),
    ]:
        files, context = secure.data / "tls/clients" / role, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(files / "ca.crt")
        context.load_cert_chain(files / "tls.crt", files / "tls.key")
        with closing(HTTPSConnection(secure.endpoints[0], timeout=60, context=context)) as connection:
            connection.request(method, path)
            assert connection.getresponse().status == status, (role, path)
