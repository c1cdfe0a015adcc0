"""`rmctl secret` names the routes that take their users or their certificate from a secret."""

from __future__ import annotations

import io

import pytest

from rmctl.cli.main import main
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth.secrets import SecretFiles
from tests.support.http_serving import TOKEN, serving

ROUTE = {"host": "wiki.example.com", "bundle": "wiki", "job": "web"}
SECRETS = {"basicAuth": {"secret": "staff"}, "certificate": {"secret": "wiki"}}


@pytest.fixture
def secret(capsys, monkeypatch, tmp_path):
    """Run `rmctl secret`, and return its output."""
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "no-contexts.toml"))
    monkeypatch.setenv("RMCTL_TOKEN", TOKEN)
    with serving(secrets=SecretFiles(tmp_path / "secrets", lambda: "key")) as server:
        server.store.write(lambda tx: resources.create(tx, Ref("route", ROUTE["host"], "default"), ROUTE | SECRETS))

        def run(words: str, code: int = 0) -> str:
            monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"plum-and-quince")))
            assert main(["--server", f"http://127.0.0.1:{server.port}", "secret", *words.split()]) == code
            return "".join(capsys.readouterr())

        yield run


def test_setting_a_password_names_the_route_instead_of_advising_a_restart(secret):
    assert secret("set staff alice") == "secret/staff alice created\nUsed without a restart by route/wiki.example.com\n"
    assert "route/" not in secret("set staff alice -p other")


def test_a_secret_of_a_route_is_not_listed_as_unused(secret):
    for words in ("staff alice", "wiki notes", "wiki tls.key"):
        secret(f"set {words}")
    used_by = [line.split()[-1] for line in secret("list").splitlines()[1:]]
    assert used_by == ["route/wiki.example.com", "-", "route/wiki.example.com"]


@pytest.mark.parametrize("last", ["staff", "staff bob"])
def test_the_last_user_of_a_route_is_deleted_only_by_force(secret, last):
    for user in ("alice", "bob"):
        secret(f"set staff {user}")
    assert "warning" not in secret("delete staff alice")
    assert "is in use by route/wiki.example.com" in secret(f"delete {last}", code=3)
    assert "--force requires --reason" in secret(f"delete {last} --force", code=2)
    assert "deleted" in secret(f"delete {last} --force --reason leaked")


def test_a_certificate_needs_only_its_own_keys(secret):
    for key in ("notes", "tls.key"):
        secret(f"set wiki {key}")
    secret("delete wiki notes")
    assert "key tls.key is in use by route/wiki.example.com" in secret("delete wiki tls.key", code=3)
