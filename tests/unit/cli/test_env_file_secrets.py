"""`rmctl secret set --from-env-file`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Response

ROUTE = "PATCH namespaces/default/secrets/app"


def test_a_file_is_sent_in_one_request(api: FakeApi, rmctl: Rmctl, tmp_path: Path) -> None:
    (tmp_path / ".env").write_bytes(b"\xef\xbb\xbf# app\r\nexport A='pa$s word'\r\nB=\"x\\n${A}\" # two\r\nEMPTY=\r\n")
    api.on(ROUTE, Response({"items": [{"key": key, "outcome": "created"} for key in "AB"], "otherKeys": ["OLD"]}))
    result = rmctl("secret", "set", "app", "--from-env-file", str(tmp_path / ".env"))
    assert [request.body for request in api.requests] == [{"values": {"A": "pa$s word", "B": "x\npa$s word"}}]
    assert result.out == "secret/app A created\nsecret/app B created\n"
    assert result.err.splitlines() == [
        "rmctl: warning: skipped EMPTY: a secret cannot be empty; set an empty variable in `env`",
        "The secret still has OLD. To remove a key: rmctl secret delete app KEY",
        "Jobs receive the values on their next start via secretEnvFrom: app",
    ]


@pytest.mark.parametrize(
    "text", [b"A=1\nB=x$quince", b"A=1\nB='quince", b"A=1\nquince jam", b"A=quince\xff", b"# none"]
)
def test_a_doubtful_file_is_neither_stored_nor_quoted(api: FakeApi, rmctl: Rmctl, tmp_path: Path, text: bytes) -> None:
    (tmp_path / ".env").write_bytes(text)
    result = rmctl("secret", "set", "app", "--from-env-file", str(tmp_path / ".env"))
    assert (result.code, api.requests) == (2, [])
    assert "quince" not in result.err
