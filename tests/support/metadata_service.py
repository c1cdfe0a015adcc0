"""The demo's instance metadata service, extended with interruption notices and fault injection."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from rmctl.agent.notices import MAINTENANCE, REBALANCE, SPOT
from rmctl.cli.demo import metadata


class MetadataServer(metadata.MetadataServer):
    """`faults` maps a path to the fault to inject: an HTTP status, `lost` or `trickle`."""

    def __init__(self) -> None:
        super().__init__(_Handler)
        self.faults: dict[str, int | str] = {}
        self.requests: list[str] = []
        self.released = threading.Event()

    def interrupt(self, at: str, action: str = "terminate") -> None:
        self.pages[SPOT] = f'{{"action": "{action}", "time": "{at}"}}'.encode()

    def advise(self, at: str) -> None:
        self.pages[REBALANCE] = f'{{"noticeTime": "{at}"}}'.encode()

    def schedule(self, *events: Mapping[str, str]) -> None:
        defaults = {"Description": "scheduled event", "EventId": "instance-event-1", "State": "active"}
        self.pages[MAINTENANCE] = json.dumps([{**defaults, **event} for event in events]).encode()


class _Handler(metadata.MetadataHandler):
    server: MetadataServer

    def do_PUT(self) -> None:  # noqa: N802 (named by the base class)
        if not self._inject_fault():
            super().do_PUT()

    def do_GET(self) -> None:  # noqa: N802 (named by the base class)
        if not self._inject_fault():
            super().do_GET()

    def _inject_fault(self) -> bool:
        self.server.requests.append(f"{self.command} {self.path}")
        match self.server.faults.get(self.path):
            case None:
                return False
            case "lost":
                self.close_connection = True
            case "trickle":
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
                while not self.server.released.wait(0.01):
                    self.wfile.write(b" ")
            case status:
                self.respond(int(status))
        return True


@contextmanager
def metadata_service() -> Iterator[MetadataServer]:
    with MetadataServer().serving() as server:
        try:
            yield server
        finally:
            server.released.set()
