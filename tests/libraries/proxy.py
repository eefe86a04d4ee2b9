"""A reverse proxy that replaces errors with its own pages, as nginx does with `proxy_intercept_errors`."""

import threading
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from scripted import page


class Forwarder(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with closing(HTTPConnection(self.server.upstream, timeout=0.5)) as upstream, suppress(OSError):
            try:
                upstream.request(self.command, self.path, body, dict(self.headers))
                response = upstream.getresponse()
            except (OSError, HTTPException) as error:
                self.wfile.write(page(504 if isinstance(error, TimeoutError) else 502))
                return
            if response.status >= 500:
                self.wfile.write(page(response.status))
                return
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name != "transfer-encoding":
                    self.send_header(name, value)
            self.end_headers()
            while chunk := response.read1():
                self.wfile.write(chunk)

    do_GET = do_OPTIONS = do_POST


class Proxy(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.upstream, self.address = upstream, f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
