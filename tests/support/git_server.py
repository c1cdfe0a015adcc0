"""A real Git repository that `git http-backend` serves on loopback, for a `git-sync` to fetch."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import threading
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.support.git_site import git

Content = str | bytes | Mapping[str, Any] | Path | None
Response = tuple[int, Mapping[str, str], bytes]


class WorkTree:
    """A repository whose branch `main` is checked out in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.git("init", "--quiet")

    def git(self, *args: str) -> str:
        return git(self.directory, *args)

    def commit(self, files: Mapping[str, Content], subject: str = "Change") -> str:
        """Return the new commit's hash. A mapping is written as JSON, a Path as a symlink, and None removes a file."""
        for name, content in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=content is not None)
            if isinstance(content, Path):
                path.symlink_to(content)
            elif isinstance(content, bytes):
                path.write_bytes(content)
            elif content is not None:
                path.write_text(content if isinstance(content, str) else json.dumps(content, indent=2))
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "-m", subject)
        return self.git("rev-parse", "HEAD")


class ServedRepository(WorkTree):
    """Commits are visible at `url` immediately. If `token` is set, requests need it.

    `intercept` sees each request's path and query first, and may block, or return a response of its own.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.url = ""
        self.token: str | None = None
        self.intercept: Callable[[str], Response | None] = lambda _path: None
        self.requests: list[tuple[str, dict[str, str]]] = []

    def propose(self, number: int, files: Mapping[str, Content], subject: str = "Propose") -> str:
        """Like `commit`, but to `refs/pull/NUMBER/head`, on top of `main`."""
        self.git("switch", "--quiet", "--detach")
        commit = self.commit(files, subject)
        self.git("update-ref", f"refs/pull/{number}/head", commit)
        self.git("switch", "--quiet", "main")
        return commit

    def respond(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        self.requests.append((path, headers))
        if response := self.intercept(path):
            return response
        password = b64decode(headers.get("authorization", "").removeprefix("Basic ")).decode().partition(":")[2]
        if self.token not in (None, password):
            return 401, {"WWW-Authenticate": "Basic"}, b""
        url = urlsplit(path)
        variables = {
            "PATH": os.defpath,
            "GIT_PROJECT_ROOT": str(self.directory),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": headers.get("git-protocol", ""),
            "REQUEST_METHOD": method,
            "PATH_INFO": url.path.replace("/fleet.git", "/.git", 1),
            "QUERY_STRING": url.query,
            "CONTENT_TYPE": headers.get("content-type", ""),
            "HTTP_CONTENT_ENCODING": headers.get("content-encoding", ""),
        }
        output = subprocess.run(["git", "http-backend"], input=body, env=variables, capture_output=True, check=False)
        head, _, content = output.stdout.partition(b"\r\n\r\n")
        fields = dict(line.split(": ", 1) for line in head.decode().splitlines())
        return int(fields.pop("Status", "200")[:3]), fields, content


@contextmanager
def a_served_repository(directory: Path, tls: ssl.SSLContext | None = None) -> Iterator[ServedRepository]:
    repository = ServedRepository(directory)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            body = self.rfile.read(int(headers.get("content-length", 0)))
            code, fields, content = repository.respond(self.command, self.path, headers, body)
            with suppress(OSError):
                self.send_response_only(code)
                for name, value in {**fields, "Content-Length": str(len(content))}.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(content)

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        repository.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}/fleet.git"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield repository
        finally:
            server.shutdown()
