"""A server that plays responses which a real service gives only by chance, or never."""

import json
import threading
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


def response(status: int, body: object) -> bytes:
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    return b"HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (status, len(content), content)


def error(status: int, code: str, **fields: object) -> bytes:
    return response(status, {"code": code, "message": "m", "may_have_executed": False, **fields})


class Request(NamedTuple):
    path: str
    headers: Message
    body: bytes


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        script, requests = self.server.script, self.server.requests
        requests.append(Request(self.path, self.headers, self.rfile.read(int(self.headers.get("Content-Length", 0)))))
        answer = script.pop(0) if len(script) > 1 else script[0]
        self.close_connection = b"Connection: keep-alive" not in answer
        self.wfile.write(answer)

    do_GET = do_POST


class Scripted(ThreadingHTTPServer):
    """Sends these bytes in turn, and repeats the last ones."""

    def __init__(self, *script: bytes) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.play(*script)
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def play(self, *script: bytes) -> None:
        self.script = list(script)
        self.requests: list[Request] = []

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
