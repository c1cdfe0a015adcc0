"""`rmctl login ADDRESS --pin DIGEST` with a token, and what `config revoke` says about the tokens that remain."""

from __future__ import annotations

import sqlite3
import ssl
from collections.abc import Iterator
from contextlib import closing

import httpx2
import pytest

from tests.support.fleet import Fleet, a_fleet
from tests.support.laptops import TLS, a_laptop, login_line, saved_contexts
from tests.support.stores import ON_POSTGRES

HOST = "127.0.0.1"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as started:
        started.server(*TLS, *TLS)
        yield started


@pytest.fixture(scope="module")
def other() -> Iterator[Fleet]:
    with a_fleet() as started:
        started.server(*TLS)
        yield started


@pytest.fixture
def laptop() -> Iterator[Fleet]:
    with a_laptop() as client:
        yield client


def issue(fleet: Fleet, name: str, role: str = "viewer") -> str:
    return fleet.rmctl("config", "token", name, "--role", role).out


def test_a_token_in_the_environment_is_named_when_it_overrides_a_login(fleet: Fleet, laptop: Fleet) -> None:
    laptop.environment["RMCTL_TOKEN"] = "stale"
    assert "RMCTL_TOKEN is set, and overrides" in laptop.rmctl(*login_line(fleet), stdin=issue(fleet, "eve")).err
    assert "hint: the token came from RMCTL_TOKEN" in laptop.rmctl("get", "pools").err


def test_a_colleague_logs_in_with_the_line_that_the_admin_is_shown(fleet: Fleet, laptop: Fleet) -> None:
    issued, line = fleet.rmctl("config", "token", "ana", "--role", "viewer"), login_line(fleet)
    assert issued.err.endswith(f"rmctl {' '.join(line)}\n")
    assert laptop.rmctl(*line, stdin=issued.out) == (0, f"logged in to {line[1]} as ana (viewer), context {HOST}\n", "")
    assert laptop.rmctl("get", "pools").code == 0

    (laptop.directory / "token").write_text(issue(fleet, "ana", "operator"))
    assert "ana (operator)" in laptop.rmctl("login", HOST, "--token-file", str(laptop.directory / "token")).out
    assert list(saved_contexts(laptop)) == [HOST]


def test_nothing_is_saved_without_the_right_pin_and_a_valid_token(fleet: Fleet, other: Fleet, laptop: Fleet) -> None:
    token, (_, address, _, pin) = issue(fleet, "ben"), login_line(fleet)
    for arguments, stdin, code, text in (
        ([address], token, 2, "--pin is required"),
        ([address, "--pin", "sha256:12"], token, 2, "expected sha256:"),
        ([address.replace("https", "http"), "--pin", pin], token, 2, "https://"),
        ([address, "--pin", login_line(other)[3]], token, 4, "does not match"),
        ([address, "--pin", pin], "wrong\n", 3, "a valid token is required"),
        ([address, "--pin", pin], "tökén ☃\n", 2, "expected a token"),
        ([address, "--pin", pin], "", 2, "expected a token"),
        (["nothing"], "", 2, 'no context "nothing"'),
    ):
        result = laptop.rmctl("login", *arguments, stdin=stdin)
        assert result.code == code, result
        assert text in result.err
    assert saved_contexts(laptop) == {}


def test_a_context_follows_its_server_and_keeps_its_token(fleet: Fleet, laptop: Fleet) -> None:
    line = login_line(fleet)
    laptop.rmctl("--context", "shop", "-p", "lab", *line, stdin=issue(fleet, "cy"))
    before = saved_contexts(laptop)["shop"]
    moved = fleet.rmctl("server", "status", "-o", "jsonpath={.listeners[2]}").out.strip()
    assert laptop.rmctl("login", moved.removeprefix("https://"), *line[2:]).code == 0
    assert saved_contexts(laptop) == {"shop": {**before, "server": moved, "project": "lab"}}


def test_another_fleet_gets_neither_the_context_nor_the_token(fleet: Fleet, other: Fleet, laptop: Fleet) -> None:
    laptop.rmctl(*login_line(fleet), stdin=issue(fleet, "di"))
    line, path = login_line(other), laptop.directory / "none.toml"
    path.write_text(path.read_text().replace(login_line(fleet)[1], line[1]))  # the other fleet has taken its address
    before = saved_contexts(laptop)[HOST]

    for arguments in (("--context", HOST, *line), ("login", HOST, *line[2:])):
        assert "belongs to another fleet" in laptop.rmctl(*arguments).err
    assert "expected a token" in laptop.rmctl(*line).err
    assert laptop.rmctl(*line, stdin=issue(other, "di")).code == 0
    assert saved_contexts(laptop)[HOST] == before
    assert list(saved_contexts(laptop)) == [HOST, f"{HOST}-2"]
    assert "selfsubjectreviews" not in (other.directory / "server.log").read_text()  # it has refused no token


@pytest.mark.skipif(ON_POSTGRES, reason="edits the SQLite file")
def test_revoking_an_admin_lists_the_tokens_that_outlive_her(laptop: Fleet) -> None:
    with a_fleet() as fleet:
        fleet.server(*TLS)
        issue(fleet, "old")
        fleet.stop_processes()
        with closing(sqlite3.connect(fleet.directory / "state.db")) as database, database:
            database.execute("""UPDATE credentials SET labels = '{"role": "viewer"}'""")
        fleet.server(*TLS)
        laptop.rmctl(*login_line(fleet), stdin=issue(fleet, "ana", "admin"))
        laptop.rmctl("config", "kubeconfig")
        issue(laptop, "reissued")
        issue(fleet, "reissued")
        laptop.environment["RMCTL_TOKEN"] = issue(laptop, "bot", "admin").strip()
        issue(laptop, "bot", "admin")  # renewing itself does not hide where it came from

        revoked = fleet.rmctl("config", "revoke", "ana")
        assert (revoked.code, revoked.out) == (0, "ana revoked\n")
        assert revoked.err.splitlines() == [
            "Issued by ana, directly or through another token, and still valid:",
            "  rmctl config revoke bot  # admin token, no expiry",
            "  rmctl config revoke kubectl  # admin token, no expiry",
            "It is unknown who issued the older credentials of: old",
        ]
        again = fleet.rmctl("config", "revoke", "ana")
        assert again.code == 3
        assert "`rmctl config revoke kubectl`" in again.err


def test_another_project_is_suggested_only_if_none_was_named(fleet: Fleet, laptop: Fleet) -> None:
    token = fleet.rmctl("config", "token", "shop", "--role", "viewer", "-p", "production").out
    laptop.rmctl(*login_line(fleet), stdin=token)
    assert "select a project with -p production" in laptop.rmctl("get", "bundle/web").err
    for project in ("staging", "default"):
        refused = laptop.rmctl("-p", project, "get", "bundle/web").err
        assert "limited to project production" in refused
        assert "-p production" not in refused
    headers = {"Authorization": f"Bearer {token.strip()}"}
    url = f"{login_line(fleet)[1]}/apis/rmctl/v1/namespaces/staging/bundles/web"
    trust = ssl.create_default_context(cafile=fleet.directory / "tls/ca.pem")
    assert httpx2.get(url, headers=headers, verify=trust, trust_env=False).json()["details"] == {}


def test_plain_login_in_a_token_context_names_the_command_to_run(fleet: Fleet, laptop: Fleet) -> None:
    laptop.rmctl(*login_line(fleet), stdin=issue(fleet, "cy"))
    result = laptop.rmctl("login", "--socket", str(laptop.directory / "none"))
    assert result.code == 4
    assert f"`rmctl login {HOST}`" in result.err
