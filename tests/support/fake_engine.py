"""A fake Docker API on a Unix socket, which runs no containers."""

from __future__ import annotations

import json
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingMixIn, UnixStreamServer
from typing import Any

from rmctl.agent.containers.volumes import archive_of

UPGRADED = 101
UNLIMITED = {"Name": "memlock", "Soft": -1, "Hard": -1}


class FakeDocker:
    """`containers` maps names to container states. Setting `ended` closes a container's output stream."""

    def __init__(self, *, live_restore: bool = False) -> None:
        self.containers: dict[str, dict[str, Any]] = {}
        self.live_restore = live_restore
        self.ended = threading.Event()
        self.followed = threading.Event()
        """Set once a client is following a container's output."""
        self._started = threading.Event()
        self.has_cpusets = True
        self.calls: list[str] = []
        self.user = ""
        """The user of every container. Volumes are empty and owned by root."""
        self.image_env: list[str] = []
        self.created: list[dict[str, Any]] = []
        """The settings of every container that was created."""
        self.has_containerd_store = False
        """Docker 29's default, which keeps images outside `DockerRootDir`."""
        self.is_rootless = False
        """A rootless engine accepts an unlimited `memlock`, and then fails to start the container."""
        self.start_error = ""
        self.exit_state = {"Running": False, "ExitCode": 0}

    def run(self, name: str) -> None:
        """Block until an attached container has started and exited."""
        self._started.wait()
        self.followed.set()
        self.ended.wait()
        self.containers.get(name, {}).update(self.exit_state)

    def respond(self, call: str, path: str, body: bytes = b"") -> tuple[int, Any]:  # noqa: C901  one case per route
        """`call` is the HTTP method and the last path segment."""
        self.calls.append(call)
        name = path.split("/")[2] if path.startswith("/containers/") else ""
        match call:
            case "GET _ping":
                return 200, "OK"
            case "GET version":
                return 200, {"Version": "27.0", "Components": [{"Name": "Engine"}]}
            case "GET info":
                security = {"SecurityOptions": ["name=rootless"] if self.is_rootless else None}
                driver = [["driver-type", "io.containerd.snapshotter.v1"]] if self.has_containerd_store else None
                storage = {"DockerRootDir": "/srv/docker", "DriverStatus": driver}
                return 200, {"LiveRestoreEnabled": self.live_restore, "CPUSet": self.has_cpusets, **security, **storage}
            case "GET json" if name in self.containers:
                return 200, {"State": self.containers[name], "Config": {"User": self.user}}
            case "GET json" if path == "/images/json":
                return 200, []
            case "GET json" if path.startswith("/images/"):
                return 200, {"Config": {"Env": self.image_env}}
            case "POST create":
                self.created += [json.loads(body)] if path == "/containers/create" else []
                return 201, {"Id": "c1"}
            case "POST start" if self.is_rootless and UNLIMITED in self.created[-1]["HostConfig"].get("Ulimits", ()):
                return 500, {"message": "OCI runtime create failed: error setting rlimit type 8: not permitted"}
            case "POST start" if self.start_error:
                return 500, {"message": self.start_error}
            case "POST start":
                self.containers[name] = {"Running": True}
                self._started.set()
                return 204, None
            case "POST attach":
                if name in self.containers:
                    self._started.set()
                return UPGRADED, None
            case "GET archive":
                volume = tarfile.TarInfo("volume")
                volume.type = tarfile.DIRTYPE
                return 200, archive_of(volume)
            case "GET logs" | "PUT archive":
                return 200, None
            case "POST kill" if name in self.containers:
                return 204, None
            case "POST stop":
                self.ended.set()
                return 204, None
            case "DELETE" if self.containers.pop(name, None):
                return 204, None
        return 404, {"message": f"no such container: {name}"}


class _Server(ThreadingMixIn, UnixStreamServer):
    daemon_threads = True


@contextmanager
def served(docker: FakeDocker, path: Path) -> Iterator[None]:
    """Serve the fake engine. Leaving the context drops all connections."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def _answer(self) -> None:
            sent = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            target = self.path.partition("?")[0]
            last = "" if self.command == "DELETE" else target.rpartition("/")[2]
            status, document = docker.respond(f"{self.command} {last}".strip(), target, sent)
            if closed.is_set():
                self.close_connection = True
                return
            body = (
                b"" if document is None else document if isinstance(document, bytes) else json.dumps(document).encode()
            )
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if body:
                self.wfile.write(body)
            if status == UPGRADED:
                docker.run(target.split("/")[2])
                self.close_connection = True

        do_GET = do_POST = do_PUT = do_DELETE = _answer  # noqa: N815

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    closed = threading.Event()
    path.unlink(missing_ok=True)
    with _Server(str(path), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield
        finally:
            path.unlink()
            closed.set()
            docker.ended.set()
            server.shutdown()
            thread.join()
