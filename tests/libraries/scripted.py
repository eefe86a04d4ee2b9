"""A server that plays responses which a real service gives only by chance, or never."""

import json
import socket
import ssl
import threading
from contextlib import suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


def response(status: int, body: object) -> bytes:
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    return b"HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (status, len(content), content)


def error(status: int, code: str, /, **fields: object) -> bytes:
    return response(status, {"code": code, "message": "m", "may_have_executed": False, **fields})


def replayed(answer: bytes) -> bytes:
    return with_header("Idempotent-Replayed: true", answer)


def with_header(header: str, answer: bytes) -> bytes:
    return answer.replace(b"Connection", f"{header}\r\nConnection".encode(), 1)


def page(status: int) -> bytes:
    return with_header("Content-Type: text/html; charset=utf-8", response(status, b"<html>Sorry</html>"))


OK = response(200, 12345)
STREAM = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n"


class Request(NamedTuple):
    path: str
    headers: Message
    body: bytes


class Handler(BaseHTTPRequestHandler):
    def handle(self) -> None:
        self.server.connections.append(self.request)
        with suppress(OSError):
            if self.server.tls:
                self.shake_hands()
            super().handle()

    def shake_hands(self) -> None:
        try:
            self.request.do_handshake()
        except ssl.SSLError:
            # Like a replica, read on after the alert. Closing a socket with unread data would reset the connection.
            if self.server.lingers:
                self.request.shutdown(socket.SHUT_WR)
                self.request.settimeout(1)
                while self.request.recv(1 << 16):
                    pass
            raise

    def do_POST(self) -> None:
        script, requests = self.server.script, self.server.requests
        requests.append(Request(self.path, self.headers, self.rfile.read(int(self.headers.get("Content-Length", 0)))))
        answer = script.pop(0) if len(script) > 1 else script[0]
        self.close_connection = b"Connection: keep-alive" not in answer
        self.wfile.write(answer)

    do_GET = do_POST

    def do_OPTIONS(self) -> None:
        """Answers the question for the service, which is no part of the script."""
        self.server.questions += 1
        answer = response(204, b"")
        service = self.server.service
        self.wfile.write(with_header(f"Lockstep-Service: {service}", answer) if service else answer)


class Scripted(ThreadingHTTPServer):
    """Sends these bytes in turn, and repeats the last ones."""

    request_queue_size = 64
    lingers = True
    questions = 0

    def __init__(self, *script: bytes, tls: ssl.SSLContext | None = None, service: str = "") -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.tls, self.service = tls, service
        self.connections: list[socket.socket] = []
        self.address = f"127.0.0.1:{self.server_port}"
        self.play(*script)
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def get_request(self) -> tuple[socket.socket, object]:
        peer, address = super().get_request()
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if self.tls:
            peer = self.tls.wrap_socket(peer, server_side=True, do_handshake_on_connect=False)
        return peer, address

    def play(self, *script: bytes) -> None:
        self.script = list(script)
        self.requests: list[Request] = []

    def tokens(self) -> list[str | None]:
        return [request.headers["Authorization"] for request in self.requests]

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
