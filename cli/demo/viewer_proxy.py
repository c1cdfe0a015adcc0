"""Forwards viewers to the demo channel's active encoder. It stands in for a route, whose edge needs port 80."""

from __future__ import annotations

import threading
import time
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.kinds import BUNDLE, JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import CliError
from rmctl.cli.views.wire import status

ENCODER_PORT = 8410
POLL_SECONDS = 1.0


class ViewerProxy(ThreadingHTTPServer):
    """Runs until the demo exits. `session` must not be used by another thread."""

    def __init__(self, session: Session) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.encoder_address: str | None = None
        threading.Thread(target=self.serve_forever, daemon=True).start()
        threading.Thread(target=self._follow_encoder, args=(session,), daemon=True).start()

    def _follow_encoder(self, session: Session) -> None:
        while True:
            with suppress(CliError, KeyError):  # the channel does not exist yet, or the server is restarting
                role = status(fetch(session, Target(BUNDLE, "news")))["active"]["role"]
                self.encoder_address = status(fetch(session, Target(JOB, f"news.{role}.encode"))).get("address")
            time.sleep(POLL_SECONDS)


class _Handler(BaseHTTPRequestHandler):
    server: ViewerProxy

    def do_GET(self) -> None:
        code, body = self._ask_encoder()
        with suppress(ConnectionError):
            self.send_response_only(code)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def _ask_encoder(self) -> tuple[int, bytes]:
        if address := self.server.encoder_address:
            with suppress(OSError, HTTPException), closing(HTTPConnection(address, ENCODER_PORT, timeout=2)) as encoder:
                encoder.request("GET", self.path)
                response = encoder.getresponse()
                return response.status, response.read()
        return HTTPStatus.SERVICE_UNAVAILABLE, b""
