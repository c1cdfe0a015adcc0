"""Versions and commits in `version`, `get nodes -o wide` and `doctor`."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from rmctl.cli.commit import find_commit
from rmctl.cli.diagnosis import DoctorFinding, _redundancy, agents, server_clock
from rmctl.resources.version import MIN_VERSION, VERSION
from tests.support.cli_objects import a_node, a_pool
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Response


def git(directory: Path, *args: str) -> str:
    line = ["git", "-C", str(directory), "-c", "user.name=test", "-c", "user.email=test@example.org", *args]
    return subprocess.run(line, check=True, capture_output=True, text=True).stdout.strip()


def test_the_commit_comes_from_the_checkout_or_the_build(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("one")
    for args in (["init"], ["add", "file"], ["commit", "-m", "One"], ["tag", "-a", "v1", "-m", "v1"]):
        git(tmp_path, *args)
    commit = git(tmp_path, "rev-parse", "HEAD")[:12]
    assert find_commit(tmp_path) == commit
    (tmp_path / "file").write_text("two")
    assert find_commit(tmp_path) == f"{commit}-dirty"

    installed = tmp_path / ".venv" / "rmctl"
    (installed / "cli").mkdir(parents=True)
    assert find_commit(installed) == ""
    (installed / "cli" / "COMMIT").write_text("0123456789ab\n")
    assert find_commit(installed) == "0123456789ab"


def test_commits_are_appended_without_changing_existing_columns_and_fields(api: FakeApi, rmctl: Rmctl) -> None:
    api.on("GET /version", Response({"gitVersion": "v1.32.0+rmctl.0.9.0", "gitCommit": "abc", "gitTreeState": "dirty"}))
    client, server = map(str.split, rmctl("version").out.splitlines())
    assert client == ["rmctl", VERSION, *(["commit", find_commit()] if find_commit() else [])]
    assert server == ["server", "0.9.0", api.address, "commit", "abc-dirty"]
    versions = json.loads(rmctl("version", "-o", "json").out)
    assert versions.pop("clientCommit", "") == find_commit()
    assert versions == {"client": VERSION, "server": "0.9.0", "serverCommit": "abc-dirty"}


@pytest.mark.parametrize("server", [MIN_VERSION, "0.99.0"])
def test_a_server_of_another_minor_version_is_accepted(api: FakeApi, rmctl: Rmctl, server: str) -> None:
    api.on("GET pools", Response({"items": []}, headers={"Rmctl-Version": server}))
    assert rmctl("get", "pools").code == 0


def test_only_the_wide_node_list_has_an_agent_column(api: FakeApi, rmctl: Rmctl) -> None:
    api.lists("nodes", a_node("old", 1, 1, agentVersion="0.1.0"))
    api.lists("pools", a_pool())
    header, row = rmctl("get", "nodes", "-o", "wide").out.splitlines()
    assert row[header.index("AGENT") :].split()[0] == "0.1.0"
    assert "AGENT" not in rmctl("get", "nodes").out + rmctl("get", "pools", "-o", "wide").out


@pytest.mark.parametrize(("sent", "received", "state"), [(99, 106, "ok"), (103, 104, "warn"), (90, 97, "warn")])
def test_doctor_does_not_mistake_a_slow_response_for_clock_skew(sent: float, received: float, state: str) -> None:
    assert server_clock({"now": "1970-01-01T00:01:40Z"}, sent, received).state == state


def test_doctor_names_the_outdated_agents() -> None:
    versions = {"a": "0.9.0", "b": "0.10.0", "c": "0.11.0", "d": ""}
    newer, finding = agents({"version": "0.10.0", "agents": versions})
    assert newer == DoctorFinding(
        "warn", "agents", "1 of 4 newer than the server (0.10.0): c (0.11.0); upgrade the server"
    )
    assert (finding.state, finding.told.partition(";")[0]) == (
        "warn",
        "2 of 4 older than the server (0.10.0): a (0.9.0), d (unknown)",
    )
    assert list(agents({"version": "0.2.0", "agents": {"a": "0.2.0"}})) == [
        DoctorFinding("ok", "agents", "1 of 1 up to date")
    ]
    assert list(agents({"version": "0.1.0"})) == []


@pytest.mark.parametrize(("now", "state"), [("2026-01-01T00:00:10Z", "ok"), ("2026-01-01T00:01:00Z", "warn")])
def test_doctor_gives_agents_time_to_reach_a_server_that_has_just_started(now: str, state: str) -> None:
    starts = {"a": "2025-01-01T00:00:00Z", "b": "2026-01-01T00:00:00Z"}
    facts = {
        "now": now,
        "servers": [{"name": name, "state": "running", "startedAt": at} for name, at in starts.items()],
        "dependentAgents": ["box"],
        "unreachableServers": [],
        "differingSettings": {},
        "agents": {},
    }
    (finding,) = _redundancy(facts)
    assert (finding.state, "--server" in finding.told) == (state, state == "warn")


@pytest.mark.parametrize(
    ("skews", "remedy"),
    [
        ({}, "set peerAddress on b"),
        ({"a": 30, "c": 10**8}, "set peerAddress on b"),
        ({"a": 10**8}, "correct the clock on a"),
        ({"b": -(10**8)}, "correct the clock on b"),
    ],
)
def test_doctor_blames_a_clock_only_if_it_can_break_the_link(skews: dict[str, int], remedy: str) -> None:
    link = {"from": "a", "to": "b", "address": "tls://b:7444", "why": "no response"}
    facts = {"dependentAgents": [], "unreachableServers": [link], "differingSettings": {}, "agents": {}}
    (finding,) = _redundancy(facts | {"serverClockSkews": skews})
    assert finding.told.endswith(f"so {remedy}")


def test_doctor_groups_the_nodes_that_have_the_same_problem_with_limits() -> None:
    problems = {"a": "old units", "b": "cgroup v1", "c": "old units"}
    facts = {"version": "0.3.0", "agents": dict.fromkeys(problems, "0.3.0"), "cgroupProblems": problems}
    assert list(agents(facts))[:-1] == [
        DoctorFinding("warn", "limits", "b: cgroup v1"),
        DoctorFinding("warn", "limits", "a, c: old units"),
    ]


def test_doctor_prints_directory_but_keeps_the_name_in_json(rmctl: Rmctl, tmp_path: Path) -> None:
    text = rmctl("doctor", "--data", str(tmp_path)).out
    assert ["ok", "directory"] in [line.split()[:2] for line in text.splitlines()]
    assert '"what": "folder"' in rmctl("doctor", "--data", str(tmp_path), "-o", "json").out
