"""Registry logins from real credential helper programs."""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path
from typing import Any

import psutil
import pytest

from rmctl.agent.containers import logins
from rmctl.agent.containers.logins import find_login
from tests.support.waiting import until

SECRET = "secret-of-the-test"
ECHO = """test "$*" = get && printf '{"Username": "%s", "Secret": "for %s"}' "${0##*-}" "$(cat)" """
NOT_FOUND = "echo credentials not found in native keychain; exit 1"
ADVICE = "to see why, run `echo r.example | docker-credential-a get` on the node, as the agent's user"


class Node:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def helper(self, name: str, body: str, mode: int = 0o755) -> None:
        path = self.directory / f"docker-credential-{name}"
        path.write_text(f"#!/bin/sh\n{body}\n")
        path.chmod(mode)

    def login(self, config: Any, image: str = "r.example/app", job_login: str = "") -> tuple[Any, str]:
        (self.directory / "config.json").write_text(json.dumps(config))
        environment = {"DOCKER_CONFIG": str(self.directory), "PATH": f"{self.directory}:{os.defpath}"}
        header, problem = find_login(image, environment, job_login)
        return header and json.loads(base64.urlsafe_b64decode(header)), problem


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_login_precedence_is_job_then_registry_helper_then_store_then_auths(node: Node) -> None:
    node.helper("own", ECHO)
    node.helper("store", ECHO)
    auths = {host: {"auth": base64.b64encode(b"file:pw").decode()} for host in ("r.example", "plain.example")}
    config = {"credHelpers": {"r.example": "own", "plain.example": ""}, "credsStore": "store", "auths": auths}
    cases = [("r.example/a", "job:pw"), ("r.example/a", ""), ("nginx", ""), ("plain.example/a", "")]
    assert [tuple(node.login(config, *case)[0].values()) for case in cases] == [
        ("job", "pw", "r.example"),
        ("own", "for r.example", "r.example"),
        ("store", "for https://index.docker.io/v1/", "docker.io"),
        ("file", "pw", "plain.example"),
    ]


def test_an_identity_token_is_passed_in_the_identitytoken_field(node: Node) -> None:
    node.helper("a", """echo '{"Username": "<token>", "Secret": "refresh"}'""")
    assert node.login({"credsStore": "a"}) == ({"identitytoken": "refresh", "serveraddress": "r.example"}, "")


def test_a_missing_login_is_a_problem_only_for_the_registrys_own_helper(node: Node) -> None:
    node.helper("a", NOT_FOUND)
    assert node.login({"credsStore": "a"}) == ("", "")
    assert node.login({"credHelpers": {"r.example": "a"}}) == (
        "",
        f"docker-credential-a has no credentials for this registry; {ADVICE}",
    )


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (f"echo {SECRET}; echo {SECRET} >&2; exit 3", "exited with status 3"),
        (f"echo {SECRET}", "did not print JSON with Username and Secret"),
        (f"""echo '{{"Secret": "{SECRET}"}}'""", "did not print JSON with Username and Secret"),
        ("echo []", "did not print JSON with Username and Secret"),
    ],
)
def test_a_failure_is_explained_without_the_helpers_output(
    node: Node, capfd: pytest.CaptureFixture[str], body: str, problem: str
) -> None:
    node.helper("a", body)
    assert node.login({"credsStore": "a"}) == ("", f"docker-credential-a {problem}; {ADVICE}")
    assert capfd.readouterr() == ("", "")


def test_a_helper_that_cannot_run_is_reported_and_auths_still_apply(node: Node) -> None:
    config = {"credsStore": "a", "auths": {"r.example": {"auth": base64.b64encode(b"file:pw").decode()}}}
    stored = {"username": "file", "password": "pw", "serveraddress": "r.example"}
    assert node.login(config) == (stored, "docker-credential-a is not on the agent's PATH; install it on the node")
    node.helper("a", ECHO, mode=0o644)
    assert node.login(config) == (stored, "cannot run docker-credential-a: Permission denied")
    assert node.login({"credsStore": "a/b"}) == ("", '"a/b" in config.json is not a valid credential helper name')


def test_a_helper_that_hangs_is_killed_with_its_children(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logins, "HELPER_TIMEOUT_SECONDS", 0.3)
    duration = f"1000.{os.getpid()}"
    node.helper("a", f"sleep {duration} & wait")
    assert node.login({"credsStore": "a"}) == ("", f"docker-credential-a timed out after 0.3s; {ADVICE}")
    until(lambda: all(process.info["cmdline"] != ["sleep", duration] for process in psutil.process_iter(["cmdline"])))


@pytest.mark.parametrize(
    "config", [[], {"credHelpers": []}, {"credsStore": 5}, {"auths": {"r.example": {"auth": "a"}}}]
)
def test_a_malformed_configuration_yields_no_login(node: Node, config: Any) -> None:
    assert node.login(config) == ("", "")
