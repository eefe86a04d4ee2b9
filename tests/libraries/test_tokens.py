"""Tokens and rejections in all libraries, against scripted responses."""

import base64
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from processes import Driver
from scripted import OK, STREAM, Scripted, error, response, with_header

UNAUTHENTICATED = with_header("WWW-Authenticate: Bearer", error(401, "unauthenticated"))


@pytest.fixture
def server() -> Iterator[Scripted]:
    with Scripted() as server:
        yield server


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "token").write_text("old\n")
    (tmp_path / "token.renewed").write_text("new")
    return tmp_path / "token"


@pytest.fixture
def client(language: str, server: Scripted, file: Path) -> Iterator[Driver]:
    with Driver(language, [server.address], tokenFile=str(file)) as client:
        yield client


def test_each_request_has_the_current_token(server: Scripted, client: Driver, file: Path) -> None:
    server.play(OK, OK, STREAM + b"id: 0\n\n", OK)
    client.ok("call")
    file.write_text("rotated")
    client.ok("query")
    client.ok("watch", topic="")
    file.write_text("")
    client.ok("query")
    assert server.tokens() == ["Bearer old", "Bearer rotated", "Bearer rotated", None]


def test_refused_token_is_renewed_once(server: Scripted, client: Driver) -> None:
    server.play(UNAUTHENTICATED, OK)
    assert client.ok("call") == 12345
    assert server.tokens() == ["Bearer old", "Bearer new"]
    assert len({request.headers["Idempotency-Key"] for request in server.requests}) == 1
    server.play(UNAUTHENTICATED)
    assert client.fails("RefusedError", "call")["code"] == "unauthenticated"
    assert len(server.requests) == 2
    server.play(b"", UNAUTHENTICATED)
    client.fails("UnknownOutcomeError", "call")


def jwt(subject: str, issuer: str = "i", expiry: int = 1) -> str:
    claims = json.dumps({"iss": issuer, "sub": subject, "exp": expiry}).encode()
    return f"h.{base64.urlsafe_b64encode(claims).decode().rstrip('=')}.s"


def test_call_stays_that_of_the_user_who_began_it(server: Scripted, client: Driver, file: Path) -> None:
    for first, second, is_uncertain, expected in [
        (jwt("ada"), jwt("ada", expiry=22), True, None),
        ("opaque", jwt("ada"), False, None),
        ("opaque2", jwt("ada"), True, "UnknownOutcomeError"),
        (jwt("bob"), "", True, "UnknownOutcomeError"),
        (jwt("cy"), jwt("cy", issuer="other"), True, "UnknownOutcomeError"),
        (jwt("di"), jwt("ada"), False, "RefusedError"),
    ]:
        file.write_text(first)
        file.with_suffix(".renewed").write_text(second)
        server.play(*[b""] * is_uncertain, UNAUTHENTICATED, OK)
        client.send("call")
        assert client.receive().get("error") == expected
        assert len(server.requests) == is_uncertain + (1 if expected else 2)


def test_fixed_token_is_refused_at_once(language: str, server: Scripted) -> None:
    server.play(UNAUTHENTICATED, OK)
    with Driver(language, [server.address], token="secret") as client:
        failure = client.fails("RefusedError", "call")
    assert (failure["code"], server.tokens()) == ("unauthenticated", ["Bearer secret"])
    assert "secret" not in str(failure)


def test_rate_limit_is_retried_and_a_closed_route_is_not(server: Scripted, client: Driver) -> None:
    limited = with_header("Retry-After: 1", error(429, "rate_limited"))
    server.play(limited, limited, error(403, "permission_denied"), OK)
    assert client.fails("RefusedError", "call")["code"] == "permission_denied"
    assert server.tokens() == ["Bearer old"] * 3


def test_token_follows_no_redirect(language: str, server: Scripted, client: Driver) -> None:
    with Scripted(OK) as other:
        for status in [302, 307]:
            server.play(with_header(f"Location: http://{other.address}/v1/query", response(status, b"")))
            for do in ["query", "watch", *(["subscribe"] if language != "typescript" else [])]:
                assert client.fails("RefusedError", do, topic="")["code"] == "unexpected_response"
        assert other.connections == []


def test_invalid_token_is_neither_sent_nor_quoted(server: Scripted, client: Driver, file: Path) -> None:
    for token in ["secret\r\nX: y", "secret value", "secreté", " "]:
        file.write_text(token)
        client.send("call")
        failure = client.receive()
        assert "visible ASCII" in failure["text"]
        assert "secret" not in str(failure)
    assert server.requests == []


def test_failing_token_function_hides_no_attempt(server: Scripted, client: Driver, file: Path) -> None:
    file.with_suffix(".renewed").unlink()
    server.play(b"", UNAUTHENTICATED)
    assert "token.renewed" in client.fails("UnknownOutcomeError", "call")["text"]
    client.send("call")
    failure = client.receive()
    assert failure["error"] != "UnknownOutcomeError"
    assert "token.renewed" in failure["text"]
    assert len(server.requests) == 2


def test_rejection_has_its_status_and_its_body(server: Scripted, client: Driver) -> None:
    server.play(error(422, "rejected", status=409, detail='{"seat":7}'), error(422, "rejected", detail="1"))
    failures = [client.fails("MachineError", "call") for _ in range(2)]
    assert [(it.get("status"), it.get("body")) for it in failures] == [(409, {"seat": 7}), (None, None)]
