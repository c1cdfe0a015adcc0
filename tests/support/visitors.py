"""A site's visitors, who never retry: five GETs and one slow POST per second, and an idle WebSocket."""

from __future__ import annotations

import sys
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path
from select import select

from tests.support.builders import a_bundle, a_job_entry
from tests.support.traffic_clients import in_background
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import until

HANG_SECONDS = 45.0
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}


def a_graceful_site(version, port=8101, bundle=None, **entry):
    fields = {
        "command": [sys.executable, str(Path(__file__).with_name("graceful_app.py")), "${port}"],
        "env": {"VERSION": str(version)},
        "routes": [OWN],
        "readiness": {"http": "/"},
        "requirements": {"requiredCapacity": 0.1, "requiredHostPorts": [f"{port}+/tcp"]},
    }
    return a_bundle(a_job_entry(**fields | entry), pool="default", **bundle or {})


def open_stream(lan, ip, path):
    """Return the socket of a WebSocket or an event stream, once the job has responded."""
    connection = lan.connect(ip, HOST, HANG_SECONDS)
    try:
        connection.request("GET", path, headers=UPGRADE if path == "/socket" else {})
        head = connection.sock.recv(4096)
    except OSError:
        head = b""
    if not head.startswith((b"HTTP/1.1 101", b"HTTP/1.1 200")):
        connection.close()
        raise ConnectionError(head)
    return connection.sock


def await_end(stream):
    """Raises TimeoutError if the connection hangs."""
    with stream, suppress(ConnectionError):
        while stream.recv(4096):
            pass


class Visitors:
    """Every other request reuses an idle connection, if there is one."""

    def __init__(self, lan, ip, post_seconds):
        self._lan, self._ip, self._post_seconds = lan, ip, post_seconds
        self._idle = deque()
        self.results, self.get_seconds, self.sockets = [], [], 0

    @property
    def failures(self):
        return Counter(result for result in self.results if result != 200)

    def await_more(self):
        goal = len(self.results) + 12
        until(lambda: len(self.results) >= goal)

    def browse(self, stop):
        with ThreadPoolExecutor(300) as pool:
            for number in count():
                if stop.wait(0.2):
                    break
                pool.submit(self._send, "GET", "/", reuses=number % 2)
                if number % 5 == 0:
                    pool.submit(self._send, "POST", f"/{self._post_seconds}", reuses=number % 2)
        for connection in self._idle:
            connection.close()

    def listen(self, stop):
        while not stop.wait(0.2):
            with suppress(OSError), closing(open_stream(self._lan, self._ip, "/socket")) as stream:
                self.sockets += 1
                while not (stop.is_set() or select([stream], [], [], 0.2)[0]):
                    pass

    def _send(self, method, path, *, reuses):
        began, connection = time.monotonic(), self._take_idle() if reuses else None
        try:
            connection = connection or self._lan.connect(self._ip, HOST, HANG_SECONDS)
            connection.request(method, path)
            response = connection.getresponse()
            response.read()
            result = response.status
        except (OSError, HTTPException) as error:
            result = f"{method}: {error!r}"
        if result == 200 and reuses and connection.sock is not None:
            self._idle.append(connection)
        elif connection is not None:
            connection.close()
        self.results.append(result)
        if method == "GET":
            self.get_seconds.append(time.monotonic() - began)

    def _take_idle(self):
        with suppress(IndexError):
            while select([(connection := self._idle.pop()).sock], [], [], 0)[0]:  # the edge has closed it
                connection.close()
            return connection
        return None


@contextmanager
def visiting(lan, ip, post_seconds=3):
    visitors = Visitors(lan, ip, post_seconds)
    with in_background(visitors.browse), in_background(visitors.listen):
        visitors.await_more()
        yield visitors
        visitors.await_more()
