"""A proxy in front of a forge, which can kill the server just before or just after a push, a merge or a comment."""

from __future__ import annotations

import ctypes
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.gitea import Gitea

ACTIONS = {"git-receive-pack": "push", "merge": "merge", "comments": "comment"}
EVERY_SIDE = ("before push", "after push", "before merge", "after merge")


def listen_on(machine, port: int = 0) -> socket.socket:
    """Return a listener on the machine's loopback interface."""

    def listen():
        with Path(f"/proc/{machine.pid}/ns/net").open() as network:
            assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0
        return socket.create_server(("127.0.0.1", port))

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(listen).result()


@contextmanager
def a_killing_proxy(
    gitea: Gitea,
    listener: socket.socket,
    moments: list[str],
    kill: Callable[[], None],
    relays: Callable[[bytes], bool] = lambda _body: True,
) -> Iterator[str]:
    """Yield the proxy's URL. Each moment is removed from the list when it has come.

    `relays` sees each request's body, and may delay the request, or drop it by returning False.
    """

    def kills(moment: str) -> bool:
        if moment not in moments:
            return False
        moments.remove(moment)
        kill()
        return True

    class Relay(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            action = ACTIONS.get(self.path.rpartition("/")[2]) if self.command == "POST" else None
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            if kills(f"before {action}") or not relays(body):
                return
            response = gitea.http.request(self.command, gitea.url + self.path, headers=dict(self.headers), content=body)
            if response.is_success and kills(f"after {action}"):
                return
            with suppress(ConnectionError):
                self.send_response_only(response.status_code)
                self.send_header("content-type", response.headers.get("content-type", ""))
                self.end_headers()
                self.wfile.write(response.content)

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(listener.getsockname(), Relay, bind_and_activate=False) as server:
        server.socket.close()
        server.socket = listener
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.shutdown()
