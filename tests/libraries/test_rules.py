"""The rules of docs/reference/http-api.md#write-a-client, against scripted responses."""

import json
import socket
import time
from collections.abc import Iterator

import pytest
from processes import CALLERS, Driver, eventually
from scripted import OK, STREAM, Scripted, error, page, replayed, response, with_header

NO_LEADER = error(503, "no_leader")
UNCERTAIN = [
    b"",
    OK[:-1],
    error(504, "deadline", may_have_executed=True),
    error(500, "internal", may_have_executed=True),
    response(500, b"<html>"),
    response(502, []),
    response(503, {"code": "no_upstream", "message": "m"}),
    *(page(status) for status in (200, 404, 502, 503, 504)),
]
OURS, OTHER = "a" * 32, "b" * 32
WRONG_SERVICE = error(503, "wrong_service")


def of_service(service: str, answer: bytes) -> bytes:
    return with_header(f"Lockstep-Service: {service}", answer)


def services_named(server: Scripted) -> list[str | None]:
    return [request.headers["Lockstep-Service"] for request in server.requests]


@pytest.fixture(scope="module")
def server() -> Iterator[Scripted]:
    with Scripted() as server:
        yield server


@pytest.fixture(scope="module", params=CALLERS)
def client(request: pytest.FixtureRequest, server: Scripted) -> Iterator[Driver]:
    with Driver(request.param, [server.address]) as client:
        yield client


def test_retry_has_the_same_key_and_the_next_call_another(server: Scripted, client: Driver) -> None:
    for failure in [NO_LEADER, *UNCERTAIN]:
        server.play(failure, OK)
        assert [client.ok("call"), client.ok("call")] == [12345, 12345]
        first, retry, following = (request.headers["Idempotency-Key"] for request in server.requests)
        assert first == retry != following
        assert {request.body for request in server.requests} == {b'{"r":{}}'}


def test_only_a_recorded_result_settles_an_uncertain_call(server: Scripted, client: Driver) -> None:
    for status, code in [(409, "key_reused"), (403, "permission_denied")]:
        server.play(NO_LEADER, error(status, code))
        assert client.fails("RefusedError", "call")["code"] == code
        for failure in UNCERTAIN:
            server.play(failure, NO_LEADER, error(status, code))
            assert client.fails("UnknownOutcomeError", "call")["key"] == server.requests[0].headers["Idempotency-Key"]
    for status, code in [(422, "rejected"), (500, "of_a_later_release"), (507, "quota_exceeded")]:
        server.play(b"", error(status, code, detail_base64="G1sySg=="))
        failure = client.fails("MachineError", "call")
        assert (failure["code"], failure["detail"]) == (code, "\x1b[2J")
        assert "\x1b" not in failure["text"]


def test_replayed_failure_mentions_only_the_callers_own_key(server: Scripted, client: Driver) -> None:
    trapped = error(500, "trapped", detail="d")
    for answer, key, expected in [
        (replayed(trapped), "k", (True, True)),
        (replayed(trapped), None, (True, False)),
        (trapped, "k", (False, False)),
    ]:
        server.play(b"", answer)
        failure = client.fails("MachineError", "call", **({"key": key} if key else {}))
        assert (failure.get("replayed"), "stored result" in failure["text"]) == expected


def test_http_library_hides_no_attempt_on_a_reused_connection(server: Scripted, client: Driver) -> None:
    server.play(OK.replace(b"close", b"keep-alive"), b"", error(409, "key_reused"))
    client.ok("call")
    client.fails("UnknownOutcomeError", "call")


def test_redirect_is_not_followed(server: Scripted, client: Driver) -> None:
    server.play(response(307, b"").replace(b"Connection", b"Location: /other\r\nConnection"), OK)
    assert client.fails("RefusedError", "query")["code"] == "unexpected_response"


def test_page_of_a_proxy_ends_no_query_and_no_stream(language: str) -> None:
    with Scripted() as proxy, Scripted() as replica, Driver(language, [proxy.address, replica.address]) as client:
        for answer in [page(200), page(403), page(404), page(502), response(401, {"code": "log_in", "message": "m"})]:
            for do, served in [("call", OK), ("query", OK), ("watch", STREAM + b"id: 12345\n\n")]:
                # Each endpoint fails once, so the next request starts at the proxy again.
                proxy.play(answer, served)
                replica.play(NO_LEADER)
                assert client.ok(do, topic="") == 12345
                assert (len(proxy.requests), len(replica.requests)) == (2, 1)


@pytest.mark.parametrize("language", CALLERS)
def test_client_stays_with_the_service_that_has_served_it(language: str) -> None:
    with (
        Scripted(of_service(OURS, OK), WRONG_SERVICE) as reused,
        Scripted(NO_LEADER, of_service(OURS, OK)) as ours,
        Driver(language, [reused.address, ours.address]) as client,
    ):
        client.ok("query")
        client.ok("call")
        assert (services_named(reused), services_named(ours)) == ([None, OURS, OURS], [OURS, OURS])


@pytest.mark.parametrize("do", ["call", "query", "watch"])
def test_new_client_uses_the_service_of_most_endpoints(language: str, do: str) -> None:
    served = of_service(OURS, STREAM + b"id: 12345\n\n" if do == "watch" else OK)
    with (
        Scripted(WRONG_SERVICE, service=OTHER) as foreign,
        Scripted(error(503, "not_started")) as empty,
        Scripted(served, service=OURS) as ours,
        socket.create_server(("127.0.0.1", 0)) as frozen,
    ):
        endpoints = [foreign.address, empty.address, *[ours.address] * 2, f"127.0.0.1:{frozen.getsockname()[1]}"]
        with Driver(language, endpoints) as client:
            assert [client.ok(do, topic=""), client.ok(do, topic="")] == [12345, 12345]
        assert (services_named(foreign), foreign.questions) == ([OURS], 1)


@pytest.mark.parametrize("language", CALLERS)
def test_new_client_sends_nothing_while_two_services_are_level(language: str) -> None:
    with (
        Scripted(WRONG_SERVICE, service=OTHER) as foreign,
        Scripted(of_service(OURS, OK), service=OURS) as ours,
        Driver(language, [foreign.address, ours.address], timeoutMs=700) as client,
    ):
        assert "different services" in client.fails("UnavailableError", "call")["text"]
        assert foreign.requests == ours.requests == []
        foreign.service = ""
        eventually(lambda: client.send("call") or "ok" in client.receive())


def test_release_that_names_no_service_is_asked_once(language: str) -> None:
    with Scripted(OK) as old, Driver(language, [old.address] * 2) as client:
        assert [client.ok("call"), client.ok("call")] == [12345, 12345]
        assert (old.questions, services_named(old)) == (2, [None, None])


@pytest.mark.parametrize("language", CALLERS)
def test_client_follows_a_restored_service_unless_a_call_is_uncertain(language: str, server: Scripted) -> None:
    with Driver(language, [server.address]) as client:
        server.play(of_service(OURS, OK), WRONG_SERVICE, of_service(OTHER, OK), b"", WRONG_SERVICE, OK)
        client.ok("call")
        client.ok("call")
        client.fails("UnknownOutcomeError", "call")
        assert services_named(server) == [None, OURS, None, OTHER, OTHER]


def test_given_service_is_the_only_one(language: str, server: Scripted) -> None:
    with Driver(language, [server.address], service=OURS) as client:
        server.play(response(200, 1), of_service(OTHER, response(200, 2)), of_service(OURS, OK), WRONG_SERVICE)
        assert client.ok("query") == 12345
        assert client.fails("RefusedError", "call")["code"] == "wrong_service"
        assert client.fails("RefusedError", "watch", topic="")["code"] == "wrong_service"
        assert set(services_named(server)) == {OURS}


def test_streams_leave_room_for_calls(language: str, server: Scripted) -> None:
    # The server holds each of these connections, because it waits for another request on it.
    server.play(STREAM.replace(b"close", b"keep-alive") + b"id: 0\n\n")
    with Driver(language, [server.address], timeoutMs=10_000) as client:
        for _ in range(300):
            client.ok("watch", topic="")
        server.play(OK)
        assert client.ok("call") == 12345


def test_values_stay_exact(server: Scripted, client: Driver) -> None:
    value = [2**64 + 1, -(2**53) - 1, 0.12345678901234566, '"12345678901234567890', "größe\u2028😀"]
    server.play(response(200, value), OK)
    client.ok("relay")
    assert json.loads(server.requests[1].body) == {"r": value}
    server.play(response(200, b"text"))
    client.fails("ReplyError", "call")


def test_bad_request_is_not_sent(server: Scripted, client: Driver) -> None:
    server.play(OK)
    for key in ["", "a b", "a\n", '"a"', "é", "k" * 256]:
        client.send("call", key=key)
        assert "visible ASCII" in client.receive()["text"]
    assert client.fails("RefusedError", "call", body="x" * 2**20)["code"] == "request_too_large"
    assert server.requests == []


def test_stream_resumes_after_its_last_complete_message(server: Scripted, language: str) -> None:
    large = "é\u2028" * 50_000
    server.play(
        STREAM + b"id: 4\n\n",
        STREAM + b'id: 4\n\n: idle\n\nid: 5\ndata: {"topic":"a","payload_base64":"/wA="}\n\nid: 7\n\nid: 8\n',
        NO_LEADER,
        STREAM + b'id: 7\n\nid: 8\ndata: {"topic":"b","payload":"%s"}\n\nevent: error\ndata: {}\n\n' % large.encode(),
        error(410, "compacted"),
    )
    with Driver(language, [server.address]) as client:
        assert client.ok("watch", topic="a&b") == 4
        assert client.ok("next", count=2) == [[5, "a", "ff00"], [8, "b", large.encode().hex()]]
        assert client.fails("RefusedError", "next", count=1)["code"] == "compacted"
    resumed = [request.path.removeprefix("/v1/events?topic=a%26b") for request in server.requests]
    assert resumed == ["", "&after=4", "&after=7", "&after=7", "&after=8"]


@pytest.mark.parametrize("language", CALLERS)
def test_deadline_follows_only_the_servers_clock(language: str, server: Scripted) -> None:
    with Driver(language, [server.address]) as client:
        previous, started = 0, time.monotonic()
        for clock in [9 * 10**12, 10**12]:
            server.play(error(412, "deadline_out_of_range", server_time_ms=clock), OK)
            client.ok("call")
            refused, corrected = (int(request.headers["Lockstep-Deadline"]) for request in server.requests)
            life = pytest.approx(30_000, abs=1000 * (time.monotonic() - started + 1))
            assert (refused - previous, corrected - clock) == (life, life)
            previous = clock


@pytest.mark.parametrize("language", CALLERS)
def test_timeout_says_whether_the_call_may_have_arrived(language: str) -> None:
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        with Driver(language, [f"127.0.0.1:{port.getsockname()[1]}"], timeoutMs=700) as client:
            assert "refused" in client.fails("UnavailableError", "call")["text"].lower()
            port.listen()
            client.fails("UnknownOutcomeError", "call")
            client.fails("UnavailableError", "query")


def test_unsafe_settings_are_refused(language: str, server: Scripted, capfd: pytest.CaptureFixture[str]) -> None:
    for endpoints, settings, message in [
        ([], {}, "at least one endpoint"),
        ([server.address], {"timeoutMs": 61_000}, "at most a minute"),
        ([f"http://{server.address}"], {"tls": "."}, "an https URL"),
        ([server.address], {"tls": "missing"}, "ca.crt"),
        ([server.address], {"service": "bank"}, "32 lowercase hexadecimal digits"),
    ]:
        Driver(language, endpoints, **settings).process.communicate()
        assert message in capfd.readouterr().err
