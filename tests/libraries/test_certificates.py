"""What calls and streams report when one side refuses the other's certificate."""

import socket
import ssl
from pathlib import Path

import pytest
from processes import Driver, eventually
from scripted import OK, STREAM, Scripted, error

EVENT = STREAM + b'id: 4\n\nid: 5\ndata: {"topic":"a","payload":""}\n\n'


@pytest.mark.parametrize("case", ["expired", "foreign", "stale", "distrustful"])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def test_refused_certificate_is_certain_and_quick(
    language: str, certificates: Path, server_tls: ssl.SSLContext, case: str, version: ssl.TLSVersion
) -> None:
    server_tls.maximum_version = version
    with Scripted(OK, tls=server_tls) as server:
        with Driver(language, [server.address] * 2, tls=str(certificates / case), timeoutMs=5000) as client:
            # A proxy may reset the connection while the client still writes the large request. Node.js reads nothing
            # after a failed write, so it can miss the alert, and the outcome is then rightly unknown.
            server.lingers = language == "typescript"
            # That race does not depend on why the server refuses, so one case repeats it.
            sizes = [0, 1_000_000] * (5 if case == "expired" else 1)
            for size in sizes:
                assert "certificate" in client.fails("UnavailableError", "call", body="x" * size)["text"]
        eventually(lambda: len(server.connections) >= 4 * len(sizes))
        # Each of the two endpoints gets the question for its service, and one attempt.
        assert (len(server.connections), server.requests) == (4 * len(sizes), [])


def test_missing_certificate_is_certain(
    language: str, certificates: Path, server_tls: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ["SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"]:
        monkeypatch.setenv(name, str(certificates / "ours.crt"))
    with Scripted(OK, tls=server_tls) as server, Driver(language, [f"https://{server.address}"]) as client:
        assert "certificate required" in client.fails("UnavailableError", "call")["text"]


def test_refused_certificate_does_not_settle_an_earlier_attempt(
    language: str, certificates: Path, server_tls: ssl.SSLContext
) -> None:
    lenient = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    lenient.load_cert_chain(certificates / "valid/tls.crt", certificates / "valid/tls.key")
    with Scripted(b"", tls=lenient) as first, Scripted(OK, tls=server_tls) as second:
        endpoints = [first.address, second.address]
        with Driver(language, endpoints, tls=str(certificates / "expired"), timeoutMs=1500) as client:
            client.fails("UnknownOutcomeError", "call")


def test_stream_ends_when_every_endpoint_refuses_the_certificate(
    language: str, certificates: Path, server_tls: ssl.SSLContext
) -> None:
    stranger = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    stranger.load_cert_chain(certificates / "valid/tls.crt", certificates / "valid/tls.key")
    stranger.load_verify_locations(certificates / "other.crt")
    stranger.verify_mode = ssl.CERT_REQUIRED
    with (
        Scripted(STREAM + b"id: 4\n\n", error(503, "no_leader"), tls=server_tls) as first,
        Scripted(EVENT, tls=stranger) as second,
        Driver(language, [first.address, second.address], tls=str(certificates / "valid"), timeoutMs=1000) as client,
    ):
        assert client.ok("watch", topic="") == 4
        # One endpoint refuses the certificate and the other has no leader, for longer than the timeout.
        client.send("next", count=1)
        eventually(lambda: len(first.requests) > 8)
        first.play(EVENT, error(503, "no_leader"))
        assert client.result() == [[5, "a", ""]]

        first.tls = stranger
        assert "certificate" in client.fails("UnavailableError", "next", count=1)["text"]


def test_other_alert_is_an_ordinary_outage(language: str, certificates: Path, server_tls: ssl.SSLContext) -> None:
    refusals = [ssl.ALERT_DESCRIPTION_INTERNAL_ERROR] * 3

    class Flaky(Scripted):
        def finish_request(self, request: socket.socket, address: object) -> None:
            if refusals:
                request.recv(4096)
                # A TLS record with a fatal alert.
                request.sendall(bytes([21, 3, 3, 0, 2, 2, refusals.pop()]))
            else:
                super().finish_request(request, address)

        def get_request(self) -> tuple[socket.socket, object]:
            self.tls = None if refusals else server_tls
            return super().get_request()

    with Flaky(OK) as server, Driver(language, [server.address], tls=str(certificates / "valid")) as client:
        assert client.ok("call") == 12345
