"""How `rmctl login` gets the authorization code: from its listener, or from a pasted address."""

from __future__ import annotations

import os
import socket
import sys
import webbrowser
from collections.abc import Iterator
from typing import IO

import httpx2
import pytest

from rmctl.api.sign_in_protocol import challenge_of
from rmctl.cli.client.browser_login import authorize
from rmctl.cli.errors import CliError

URL = "https://127.0.0.1/authorize?redirect_uri=http%3A%2F%2Flocalhost%3A{port}%2Fcallback"


@pytest.fixture
def keyboard(monkeypatch: pytest.MonkeyPatch) -> Iterator[IO[str]]:
    reading, writing = os.pipe()
    with os.fdopen(reading) as stdin, os.fdopen(writing, "w") as typed:
        monkeypatch.setattr(sys, "stdin", stdin)
        yield typed


@pytest.fixture
def taken() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


def test_the_listener_waits_for_its_own_login(keyboard, taken, monkeypatch, capsys):
    port, opened, statuses = taken.getsockname()[1], [], []
    taken.close()
    keyboard.close()

    def browse(url: str) -> None:
        opened.append(query := httpx2.URL(url).params)
        with socket.create_connection(("127.0.0.1", port)), httpx2.Client() as browser:
            statuses.append(browser.get(query["redirect_uri"], params={"code": "theirs", "state": "x"}).status_code)
            browser.get(query["redirect_uri"], params={"code": "our-code", "state": query["state"]})

    monkeypatch.setattr(webbrowser, "open", browse)
    proof = authorize(URL.format(port=port), starts_browser=True)
    assert (proof["code"], statuses) == ("our-code", [400])
    assert opened[0]["code_challenge"] == opened[0]["nonce"] == challenge_of(proof["verifier"])
    printed = capsys.readouterr().err
    assert [secret for secret in proof.values() if secret in printed] == []


@pytest.mark.parametrize(
    ("pasted", "error"),
    [
        ("\n http://localhost/callback?code=the-code&state={state}#_ \n", None),
        ("http://localhost/callback?code=the-code&state=other\n", "not the address"),
        ("the-code\n", "not the address"),
        ("the-code\nhttp://localhost/callback?code=the-code&state={state}\n", None),
        ("http://localhost/callback?error=access_denied&state={state}", "refused: access_denied"),
        ("", "no address was pasted"),
    ],
)
def test_the_address_is_pasted_if_the_port_is_taken(keyboard, taken, monkeypatch, capsys, pasted, error):
    def browse(url: str) -> None:
        with keyboard:
            keyboard.write(pasted.format(state=httpx2.URL(url).params["state"]))

    monkeypatch.setattr(webbrowser, "open", browse)
    url = URL.format(port=taken.getsockname()[1])
    if error is None:
        assert authorize(url, starts_browser=True)["code"] == "the-code"
    else:
        with pytest.raises(CliError, match=error) as raised:
            authorize(url, starts_browser=True)
        assert "the-code" not in raised.value.message
    printed = capsys.readouterr().err
    assert f"Port {taken.getsockname()[1]} is in use" in printed
    assert ("Paste all of it" in printed) == pasted.startswith(("the-code", "http://localhost/callback?code="))
    assert "the-code" not in printed


def test_a_server_cannot_make_the_browser_open_a_file(tmp_path):
    with pytest.raises(CliError, match="not an HTTPS address"):
        authorize(f"{tmp_path.as_uri()}?redirect_uri=x", starts_browser=False)
