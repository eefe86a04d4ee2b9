"""The subscriptions of Python and Go, against scripted responses. drivers/live.test.mts has those of TypeScript."""

import json
from pathlib import Path

import pytest
from processes import Driver, eventually
from scripted import STREAM, Scripted, error, page

pytestmark = pytest.mark.parametrize("language", ["go", "python"])
# The server holds such a connection until the client closes it.
HELD = STREAM.replace(b"close", b"keep-alive")


def update(**fields: object) -> bytes:
    return b"data: %s\n\n" % json.dumps({"id": "0", **fields}).encode()


def failure(code: str, **fields: object) -> dict[str, object]:
    return {"code": code, "message": "m", "may_have_executed": False, **fields}


def end(code: str) -> bytes:
    return b"event: error\ndata: %s\n\n" % json.dumps(failure(code)).encode()


def test_subscription_moves_on_and_repeats_no_result(language: str) -> None:
    with (
        Scripted(HELD + update(result=1) + end("unavailable") + update(result=0), page(200)) as first,
        Scripted(
            STREAM + update(result=1) + b": keep-alive\n\n" + update(result=None) + update(result=0)[:-1],
            STREAM + update(result=None) + update(result=2**64),
        ) as second,
        Driver(language, [first.address, second.address]) as client,
    ):
        client.ok("subscribe", "a/b", body={"x": 1})
        assert [client.ok("result") for _ in range(3)] == [1, None, 2**64]
        assert (len(first.requests), len(second.requests)) == (2, 2)
        assert {(it.path, it.body) for it in second.requests} == {("/v1/subscribe", b'{"0":{"a/b":{"x":1}}}')}
        eventually(lambda: all(connection.fileno() < 0 for connection in first.connections), 10)


def test_subscription_goes_on_after_an_error(language: str) -> None:
    rejected = update(error=failure("rejected", status=404, detail='{"a":1}'))
    others = b"".join(update(error=failure(code)) for code in ["unauthenticated", "permission_denied", "busy"])
    others += update(reply="text")
    script = STREAM + rejected * 2 + others + update(result=1), error(401, "unauthenticated"), STREAM + update(result=1)
    with Scripted(*script) as server, Driver(language, [server.address]) as client:
        assert client.fails("RefusedError", "subscribe", body="x" * 2**20)["code"] == "request_too_large"
        client.ok("subscribe")
        rejection = client.fails("MachineError", "result")
        assert (rejection["status"], rejection["body"]) == (404, {"a": 1})
        for code in ["unauthenticated", "permission_denied"]:
            assert client.fails("RefusedError", "result")["code"] == code
        client.fails("UnavailableError", "result")
        client.fails("ReplyError", "result")
        assert client.ok("result") == 1
        assert client.fails("RefusedError", "result")["code"] == "unauthenticated"
        assert client.ok("result") == 1


def test_expired_token_is_renewed(language: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("old")
    (tmp_path / "token.renewed").write_text("new")
    with (
        Scripted(STREAM + update(result=1) + end("unauthenticated"), STREAM + update(result=2)) as server,
        Driver(language, [server.address], tokenFile=str(tmp_path / "token")) as client,
    ):
        client.ok("subscribe")
        assert [client.ok("result"), client.ok("result")] == [1, 2]
        assert server.tokens() == ["Bearer old", "Bearer new"]


def test_subscription_without_a_first_result_does_not_start(language: str) -> None:
    with Scripted(STREAM + end("overloaded")) as server, Driver(language, [server.address], timeoutMs=300) as client:
        client.fails("UnavailableError", "subscribe")
        assert len(server.requests) > 1
