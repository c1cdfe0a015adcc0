"""An instance metadata service on loopback, so that the demo's agents never contact the real one."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

from rmctl.agent.notices import MAINTENANCE, TOKEN, TOKEN_HEADER

MAX_TOKEN_SECONDS = 21_600


class MetadataHandler(BaseHTTPRequestHandler):
    """Requires a session token, like EC2's IMDSv2."""

    server: MetadataServer

    def do_PUT(self) -> None:
        ttl = self.headers.get(f"{TOKEN_HEADER}-ttl-seconds", "")
        if self.path != TOKEN or not ttl.isdecimal() or not 1 <= int(ttl) <= MAX_TOKEN_SECONDS:
            self.respond(400)
            return
        token = secrets.token_urlsafe()
        self.server.tokens.add(token)
        self.respond(200, token.encode())

    def do_GET(self) -> None:
        if self.headers.get(TOKEN_HEADER) not in self.server.tokens:
            self.respond(401)
        elif self.path not in self.server.pages:
            self.respond(404, b"<html>Not Found</html>")
        else:
            self.respond(200, self.server.pages[self.path])

    def respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


class MetadataServer(ThreadingHTTPServer):
    """A mock metadata server, initially with no interruption notice. `pages` maps paths to response bodies."""

    daemon_threads = True

    def __init__(self, handler: type[MetadataHandler] = MetadataHandler) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.pages: dict[str, bytes] = {MAINTENANCE: b"[]"}
        self.tokens: set[str] = set()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    @contextmanager
    def serving(self) -> Iterator[Self]:
        with self:
            thread = threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True)
            thread.start()
            try:
                yield self
            finally:
                self.shutdown()
                thread.join()

    def handle_error(self, *_: Any, **__: Any) -> None:
        """Ignore errors, since an agent may stop in the middle of a request."""
