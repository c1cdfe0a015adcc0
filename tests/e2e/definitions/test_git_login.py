"""A git token is sent only to the forge that it was issued for, tested over real HTTP."""

from __future__ import annotations

import base64
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.providers.git_worktrees import Login, make, worktree_path
from rmctl.resources.records.effect import Applied, Rejected
from tests.support.git_site import Site, git

REF = "refs/pull/12/head"
EXPECTED_AUTHORIZATION = "Basic " + base64.b64encode(b"x-access-token:sentinel-credential").decode()


class AuthenticatingHandler(SimpleHTTPRequestHandler):
    """Serves files to authenticated clients only."""

    authorizations: list[str | None]

    def do_GET(self) -> None:
        self.authorizations.append(self.headers.get("Authorization"))
        if self.authorizations[-1] == EXPECTED_AUTHORIZATION:
            super().do_GET()
            return
        self.send_response(401)
        self.send_header("WWW-Authenticate", 'Basic realm="forge"')
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        return None


class GitServer:
    """A git repository served on loopback. `site` is the URL that a login must be scoped to."""

    def __init__(self, directory: Path) -> None:
        self.repository = Site(directory)
        self.head = self.repository.push(12, "first")
        git(self.repository.origin, "update-server-info")
        self.authorizations: list[str | None] = []
        handler = type("RecordingHandler", (AuthenticatingHandler,), {"authorizations": self.authorizations})
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), partial(handler, directory=str(directory)))
        self.site = f"http://127.0.0.1:{self._server.server_port}"
        git(self.repository.clone, "remote", "set-url", "origin", f"{self.site}/origin.git")
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    def fetch(self, login: Login | None) -> Applied | Rejected:
        clone = str(self.repository.clone)
        return make(clone, worktree_path(clone, "one"), self.head, ref=REF, login=login)

    def end(self) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


@pytest.fixture
def serving(tmp_path: Path) -> Iterator[GitServer]:
    server = GitServer(tmp_path)
    yield server
    server.end()


@pytest.mark.req("T57")
def test_the_token_is_sent_to_the_forge_and_never_written_to_disk(serving: GitServer, tmp_path: Path) -> None:
    result = serving.fetch(Login(serving.site, "sentinel-credential"))
    assert isinstance(result, Applied), result
    assert set(serving.authorizations) == {EXPECTED_AUTHORIZATION}
    written = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    assert not any(
        word in text for text in written for word in (b"sentinel-credential", EXPECTED_AUTHORIZATION.encode())
    )


@pytest.mark.parametrize("site", ["https://github.com", "http://127.0.0.1", None])
def test_the_token_is_not_sent_to_other_hosts_and_git_does_not_prompt(serving: GitServer, site: str | None) -> None:
    result = serving.fetch(None if site is None else Login(site, "sentinel-credential"))
    assert isinstance(result, Rejected)
    assert (result.code, "terminal prompts disabled" in result.error) == ("CannotFetch", True)
    assert set(serving.authorizations) == {None}


def test_the_login_overrides_a_token_in_the_clones_config(serving: GitServer) -> None:
    """The server would reject two Authorization headers."""
    git(serving.repository.clone, "config", f"http.{serving.site}/.extraHeader", "Authorization: Basic other")
    assert isinstance(serving.fetch(Login(serving.site, "sentinel-credential")), Applied)
    assert set(serving.authorizations) == {EXPECTED_AUTHORIZATION}
