"""The libraries behind a real gateway, and the Go library behind one that lies."""

import json
import os
import signal
from pathlib import Path

from processes import DRIVERS, LOCKSTEP, PORT, REPOSITORY, Driver, bank, get, lockstep, run
from scripted import Scripted, error, replayed, response


def test_gateway_serves_the_libraries_and_proves_its_results(tmp_path: Path) -> None:
    gateway, transfer = f"127.0.0.1:{PORT + 149}", {"from": "a", "to": "b", "amount": 1}
    with bank(tmp_path, PORT + 60, 4, faultModel="Byzantine") as service:
        credentials = service.data / "credentials"
        options = [f"--listen={gateway}", f"--credentials={credentials}", f"--endpoints={','.join(service.endpoints)}"]
        with (
            lockstep(tmp_path, "listening on", "gateway", *options),
            Driver("go", [gateway], credentials=str(credentials)) as verifying,
        ):
            assert "/v1/call/transfer" in get(gateway, "/v1/openapi.json")["paths"]
            for count, language in enumerate(DRIVERS, 1):
                with Driver(language, [gateway]) as client:
                    assert client.ok("call", "transfer", body=transfer)["to"] == 100 + count
                    client.ok("watch", topic="", after=0)
                    assert client.ok("next", count=count)[-1][0] == count
            os.kill(service.pid_of(service.leader_first()[0]), signal.SIGKILL)
            assert len(verifying.ok("load", "transfer", body=transfer, count=40)) == 40
            assert verifying.ok("query", "balance", body={"account": "b"}) == {"balance": 143}
            rejected = verifying.fails("MachineError", "call", "transfer", body={**transfer, "to": "nobody"})
    assert (rejected["code"], rejected["detail"]) == ("rejected", "account nobody does not exist")
    (tmp_path / "receipt.json").write_text(rejected["receipt"])
    run(LOCKSTEP, "receipt", "verify", tmp_path / "receipt.json", "--strict", "--genesis", credentials / "genesis.json")


def test_lying_gateway_cannot_settle_a_call(tmp_path: Path) -> None:
    published = json.loads((REPOSITORY / "docs/reference/receipt-vectors.json").read_text())
    receipts = {vector["name"]: vector["receipt"] for vector in published["vectors"]}

    def proof(name: str) -> bytes:
        return response(200, {"reply": "a lie", "receipt": receipts[name]})

    (tmp_path / "genesis.json").write_text(json.dumps(published["genesis"]), encoding="utf-8-sig")
    genuine, denial = proof("call with a key"), error(403, "not_authorized")
    with Scripted() as server, Driver("go", [server.address], credentials=str(tmp_path)) as client:
        lies = [*map(proof, ["altered reply", "query", "call without a key"]), response(200, 1), error(422, "rejected")]
        cases = [(lie, "k1", "ping") for lie in [denial, *lies]]
        for lie, key, body in [*cases, (genuine, "k2", "ping"), (genuine, "k1", "other")]:
            server.play(lie, denial)
            client.fails("UnknownOutcomeError", "raw", raw=body, key=key)

        server.play(proof("failure code of a later release"), genuine, proof("replaced voter"), genuine, denial)
        assert client.fails("MachineError", "raw", raw="ping", key="k1")["code"] == "failure_200"
        assert [client.ok("raw", raw="ping", key="k1") for _ in range(2)] == ["pong", "pong"]
        # The client now knows that the first receipt's epoch has ended.
        client.fails("UnknownOutcomeError", "raw", raw="ping", key="k1")


def test_verified_failure_is_replayed_if_the_gateway_says_so(tmp_path: Path) -> None:
    published = json.loads((REPOSITORY / "docs/reference/receipt-vectors.json").read_text())
    (receipt,) = (it["receipt"] for it in published["vectors"] if it["name"] == "failure code of a later release")
    (tmp_path / "genesis.json").write_text(json.dumps(published["genesis"]))
    proof = error(500, "trapped", receipt=receipt)
    with Scripted(proof, replayed(proof)) as server, Driver("go", [server.address], credentials=str(tmp_path)) as go:
        failures = [go.fails("MachineError", "raw", raw="ping", key="k1") for _ in range(2)]
    assert [failure.get("replayed") for failure in failures] == [False, True]
