"""Serves the HTTP application with a real store, using uvicorn on a Unix socket and on loopback."""

from __future__ import annotations

import json
import os
import pwd
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx2
import uvicorn

from rmctl.api.http.app import build
from rmctl.api.http.protocol import PeerProtocol
from rmctl.api.http.services import Caller, ServerInfo, Services
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.resources.version import VERSION
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_pool
from tests.support.stores import open_store

RESPONSE_TIMEOUT_SECONDS = 180
"""A preview can take several seconds of CPU time, and the workers share their cores."""
API = "/apis/rmctl/v1"
TOKEN = "a-token-of-the-tests"
USER = pwd.getpwuid(os.getuid()).pw_name
"""The caller's identity on the Unix socket."""


class ApiServer:
    """A running server, with its store, a Unix socket client and its loopback port."""

    def __init__(self, store: Store, client: httpx2.Client, app: Any, port: int) -> None:
        self.store = store
        self.client = client
        self.app = app
        self.port = port
        self.stopped = threading.Event()

    def put_pool(self, name: str = "local") -> None:
        self.store.write(lambda tx: resources.create(tx, Ref("pool", name), a_pool()))

    def apply(self, *documents: dict[str, Any], **options: Any) -> httpx2.Response:
        return self.client.post(f"{API}/batch", json={"documents": documents, "fieldManager": "rmctl", **options})

    def get(self, path: str, **query: Any) -> Any:
        """Get the JSON at a path relative to the API root, and assert that the status is 200."""
        response = self.client.get(f"{API}/{path}", params=query)
        assert response.status_code == 200, response.text
        return response.json()

    def patch(self, path: str, body: Any, media: str = "merge-patch+json", **query: Any) -> httpx2.Response:
        headers = {"Content-Type": f"application/{media}"}
        return self.client.patch(f"{API}/{path}", content=json.dumps(body), headers=headers, params=query)

    @contextmanager
    def watch(self, path: str, **query: Any) -> Iterator[Iterator[dict[str, Any]]]:
        """Stream the events of a watch."""
        with self.client.stream("GET", f"{API}/{path}", params={"watch": "1", **query}) as response:
            assert response.status_code == 200, response.read()
            yield (json.loads(line) for line in response.iter_lines())


class _ServerWithoutSignals(uvicorn.Server):
    """Leaves signal handling to the test runner."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


@contextmanager
def serving(providers: Any = None, **services: Any) -> Iterator[ApiServer]:
    """Start a server for one test, and delete its data afterwards. `services` overrides fields of Services."""
    with tempfile.TemporaryDirectory(prefix="rm") as name:
        directory = Path(name)
        environment = Threads()
        store = open_store(directory / "data", environment)
        stopped = threading.Event()
        app = build(
            Services(
                **{
                    "store": store,
                    "now": time.time,
                    "server": ServerInfo(VERSION, os.getpid(), str(directory), time.time()),
                    "stop": stopped.set,
                    "token": environment.token,
                    "tokens": {TOKEN: Caller("tester")},
                    **services,
                }
            ),
            providers,
        )
        sockets = [_listen_on_unix_socket(directory / "rmctl.sock"), _listen_on_loopback()]
        server = _ServerWithoutSignals(
            uvicorn.Config(app, log_config=None, lifespan="on", timeout_graceful_shutdown=5, http=PeerProtocol)
        )
        thread = threading.Thread(target=server.run, kwargs={"sockets": sockets}, daemon=True)
        thread.start()
        transport = httpx2.HTTPTransport(uds=str(directory / "rmctl.sock"), verify=False)  # skip loading CA certs
        try:
            with httpx2.Client(
                transport=transport, base_url="http://rmctl", timeout=RESPONSE_TIMEOUT_SECONDS
            ) as client:
                served = ApiServer(store, client, app, sockets[1].getsockname()[1])
                served.stopped, served.socket = stopped, directory / "rmctl.sock"
                yield served
        finally:
            app.state.hub.close()
            server.should_exit = True
            thread.join()
            store.close()


def a_document(kind: str = "bundle", name: str = "ch-1", spec: Any = None, **metadata: Any) -> dict[str, Any]:
    """Build a manifest. The default is a bundle with one job."""
    spec = (a_bundle() if kind == "bundle" else a_pool()) if spec is None else spec
    return {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


def _listen_on_unix_socket(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    previous_umask = os.umask(0o177)
    try:
        listener.bind(str(path))
    finally:
        os.umask(previous_umask)
    listener.listen(64)
    return listener


def _listen_on_loopback() -> socket.socket:
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    listener.listen(64)
    return listener
