"""The Python and Go libraries against a real web port. tests/machines/scenarios describes the machine's operations."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from processes import LOCKSTEP, PORT, Driver, Service, bank, run

pytestmark = pytest.mark.parametrize("language", ["go", "python"])
# With two endpoints, a client first asks them for their service.
WEB = [f"127.0.0.1:{PORT + 143}"] * 2


@pytest.fixture(scope="module")
def web(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with bank(tmp_path_factory.mktemp("web"), PORT + 140, 1, code="CONFORMANCE") as service:
        yield service


def token(service: Service, subject: str, lifetime: str = "1h") -> str:
    return run(LOCKSTEP, "token", subject, f"--lifetime={lifetime}", f"--data-dir={service.data}")


def ops(*operations: str) -> dict[str, object]:
    return {"ops": operations}


def test_user_reaches_the_open_routes(language: str, web: Service) -> None:
    with Driver(language, WEB, token=token(web, "ada")) as client:
        assert "|ada|" in client.ok("call", "users", body=ops("user"))[0]
        assert "|ada|" in client.ok("query", "anyone", body=ops("user"))[0]
        rejection = client.fails("MachineError", "call", "users", body=ops("status 409 taken"))
        assert (rejection["status"], rejection["body"]) == (409, {"text": "taken"})
        assert client.fails("RefusedError", "call", "run", body=ops())["code"] == "permission_denied"
        assert client.fails("RefusedError", "watch", topic="")["code"] == "not_found"
        client.ok("subscribe", "run", body=ops())
        assert client.fails("RefusedError", "result")["code"] == "permission_denied"


def test_guest_and_expired_token_are_refused(language: str, web: Service) -> None:
    expired = token(web, "ada", "0s").strip()
    for settings in [{}, {"token": expired}]:
        with Driver(language, WEB, **settings) as client:
            failure = client.fails("RefusedError", "call", "users", body=ops())
            assert failure["code"] == "unauthenticated"
            assert not any(part in failure["text"] for part in expired.split("."))


def test_subscription_follows_the_state_with_a_renewed_token(language: str, web: Service, tmp_path: Path) -> None:
    (tmp_path / "token").write_text(token(web, "ada", "0s"))
    (tmp_path / "token.renewed").write_text(token(web, "ada"))
    with Driver(language, WEB, tokenFile=str(tmp_path / "token")) as client:
        client.ok("subscribe", "anyone", body=ops(f"get {language}"))
        assert client.ok("result") == ["none"]
        for value in "ab":
            client.ok("call", "users", body=ops(f"put {language} {value}"))
            assert client.ok("result") == [value]
