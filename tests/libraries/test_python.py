"""What only the Python library has to do by itself: its pool, its timeouts and its default body."""

import os
import resource
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from lockstep_client import Client, RefusedError, UnavailableError, UnknownOutcomeError
from processes import eventually
from scripted import OK, STREAM, Handler, Scripted, error, response


@pytest.fixture
def high_descriptors() -> Iterator[None]:
    """Occupies the descriptors that `select` can watch."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
    with ExitStack() as stack:
        for _ in range(1024):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield


@pytest.mark.usefixtures("high_descriptors")
@pytest.mark.parametrize("is_secure", [False, True])
def test_pool_skips_closed_connections(certificates: Path, server_tls: ssl.SSLContext, is_secure: bool) -> None:
    together = threading.Barrier(32)

    class Gathering(Handler):
        def do_POST(self) -> None:
            together.wait(30)
            super().do_POST()

    with (
        Scripted(OK.replace(b"close", b"keep-alive"), tls=server_tls if is_secure else None) as server,
        Client(server.address, tls=certificates / "valid" if is_secure else None) as client,
        ThreadPoolExecutor(32) as pool,
    ):
        server.RequestHandlerClass = Gathering
        assert list(pool.map(client.call, "r" * 32)) == [12345] * 32
        opened = len(server.connections)
        assert list(pool.map(client.call, "r" * 32)) == [12345] * 32
        assert len(server.connections) == opened, "an open connection was not used again"

        for connection in server.connections:
            with suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)
        eventually(lambda: all(connection.fileno() < 0 for connection in server.connections))
        server.RequestHandlerClass = Handler
        # After an uncertain attempt, this would be an unknown outcome.
        server.play(error(403, "permission_denied"))
        with pytest.raises(RefusedError):
            client.call("r")


@pytest.mark.parametrize("slow_part", ["head", "body", "stream"])
def test_timeout_bounds_a_slow_response(slow_part: str) -> None:
    reply = STREAM + b": idle\n\n" * 25 + b"id: 0\n\n" if slow_part == "stream" else response(200, "x" * 200)
    start = 0 if slow_part == "head" else reply.index(b"\r\n\r\n") + 4

    class Slow(Handler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.wfile.write(reply[:start])
            for byte in reply[start:]:
                time.sleep(0.05)
                self.wfile.write(bytes([byte]))

        do_GET = do_POST

    with Scripted() as server, Client(server.address, timeout=1) as client:
        server.RequestHandlerClass = Slow
        started = time.monotonic()
        with pytest.raises(UnavailableError if slow_part == "stream" else UnknownOutcomeError, match="timed out"):
            client.events() if slow_part == "stream" else client.call("r")
        assert time.monotonic() - started < 5, "the whole response takes 10 seconds"


def test_open_stream_outlives_the_timeout() -> None:
    class Late(Handler):
        def do_GET(self) -> None:
            self.wfile.write(STREAM + b"id: 0\n\n")
            time.sleep(1.5)
            self.wfile.write(b'id: 1\ndata: {"topic":"a","payload":""}\n\n')

    with Scripted() as server, Client(server.address, timeout=1) as client:
        server.RequestHandlerClass = Late
        with client.events() as events:
            assert (next(events).sequence, len(server.connections)) == (1, 1)


def test_none_is_null_and_no_body_is_an_empty_object() -> None:
    with Scripted(OK) as server, Client(server.address) as client:
        for send in [client.call, client.query]:
            send("r")
            send("r", None)
        assert [request.body for request in server.requests] == [b'{"r":{}}', b'{"r":null}'] * 2
