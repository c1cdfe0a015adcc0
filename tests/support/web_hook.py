"""Webhook receivers on loopback, which enforce the documented rules of Slack, Discord, Teams or PagerDuty."""

from __future__ import annotations

import json
import queue
import re
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseRequestHandler, BaseServer, ThreadingTCPServer
from threading import Thread
from typing import Any

Service = Callable[[Any, int], tuple[int, bool]]
"""Maps a body and its size in bytes to the status code and whether the message was actually delivered."""
POLL_SECONDS = 0.02


def anything(_body: Any, _size: int) -> tuple[int, bool]:
    return 204, True


def slack(body: Any, _size: int) -> tuple[int, bool]:
    """Silently truncates text after 40,000 characters."""
    return (200, len(body["text"]) <= 40_000) if body.get("text") else (400, False)


def discord(body: Any, _size: int) -> tuple[int, bool]:
    return (200, True) if 0 < len(body.get("content", "")) <= 2000 else (400, False)


def teams(body: Any, size: int) -> tuple[int, bool]:
    """A Teams workflow returns 202 before it validates the message."""
    cards = body.get("attachments", ())
    valid = all(
        card["contentType"] == "application/vnd.microsoft.card.adaptive"
        and card["content"]["type"] == "AdaptiveCard"
        and "1.0" <= card["content"]["version"] <= "1.5"
        and card["content"]["body"]
        for card in cards
    )
    return 202, body.get("type") == "message" and bool(cards) and valid and size <= 28_000


def pagerduty(body: Any, size: int) -> tuple[int, bool]:
    payload, key = body.get("payload", {}), body.get("dedup_key", "")
    match body.get("event_action"):
        case "trigger":
            valid = 0 < len(payload.get("summary", "")) <= 1024 and bool(payload.get("source"))
            valid = valid and payload.get("severity") in ("critical", "error", "warning", "info")
        case "acknowledge" | "resolve":
            valid = bool(key)
        case _:
            valid = False
    valid = valid and bool(re.fullmatch(r"\w{32}", body.get("routing_key", ""))) and len(key) <= 255
    return (202, True) if valid and size <= 512_000 else (400, False)


@contextmanager
def a_hook(service: Service = anything, tls: ssl.SSLContext | None = None) -> Iterator[tuple[str, queue.Queue[Any]]]:
    """Yield a webhook URL, and a queue with the headers and body of each delivered message."""
    calls: queue.Queue[Any] = queue.Queue()

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            data = self.rfile.read(int(self.headers["Content-Length"]))
            body = json.loads(data)
            is_json = self.headers["Content-Type"] == "application/json"
            status, delivered = service(body, len(data)) if is_json else (400, False)
            if delivered:
                calls.put(({**self.headers, "path": self.path}, body))
            self.send_response(status)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            return

    server = ThreadingHTTPServer(("127.0.0.1", 0), Hook)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    with _serving(server):
        yield f"{'http' if tls is None else 'https'}://127.0.0.1:{server.server_port}/büro 1?key=%2F", calls


@contextmanager
def a_trickle(start: bytes) -> Iterator[tuple[int, queue.Queue[str]]]:
    """Yield the port of a server that sends `start` and then trickles bytes forever.

    The queue gets "connected" and "disconnected" for each client.
    """
    events: queue.Queue[str] = queue.Queue()

    class Trickle(BaseRequestHandler):
        def handle(self) -> None:
            events.put("connected")
            self.request.settimeout(POLL_SECONDS)
            with suppress(ConnectionError):
                self.request.sendall(start)
                while not stopped and _is_connected(self.request):
                    self.request.sendall(b"x")
            events.put("disconnected")

    class Server(ThreadingTCPServer):
        request_queue_size = 64

    stopped = False
    with _serving(server := Server(("127.0.0.1", 0), Trickle)):
        try:
            yield server.server_address[1], events
        finally:
            stopped = True


def _is_connected(client: socket.socket) -> bool:
    try:
        return bool(client.recv(65536))
    except TimeoutError:
        return True


@contextmanager
def _serving(server: BaseServer) -> Iterator[None]:
    with server:
        thread = Thread(target=server.serve_forever, args=(POLL_SECONDS,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
