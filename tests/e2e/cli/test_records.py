"""Displaying stored state: readiness in lists, full details in `describe`, and no credentials anywhere."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import pytest

from tests.support.fleet import Fleet, a_fleet

HOSTILE = "\u001b[31mred\u0007 and \u009b1m loud"
BUNDLE = {
    "apiVersion": "rmctl/v1",
    "kind": "bundle",
    "metadata": {"name": "ch-1", "annotations": {"note": HOSTILE}},
    "spec": {
        "pool": "default",
        "jobs": [
            {
                "jobName": "web",
                "command": ["sh", "-c", "printf 'out \\033[31mred\\007\\n'; exec sleep 1000"],
                "requirements": {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"},
            }
        ],
    },
}
JOB = "job/ch-1/primary/web"


class Site(NamedTuple):
    fleet: Fleet
    token: str

    def shown(self, *args: str) -> str:
        result = self.fleet.rmctl(*args)
        assert result.code == 0, result.err
        return result.out


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with a_fleet() as fleet:
        fleet.server()
        token = fleet.rmctl("node", "token", "unused").out.strip()
        fleet.agent("mybox", "--capacity", "4")
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(BUNDLE))
        assert result.code == 0, result.err
        yield Site(fleet, token)


@pytest.mark.req("T56")
def test_every_resource_is_listed_with_its_readiness(site: Site) -> None:
    rows = [line.split()[:3] for line in site.shown("get", "resources", "--no-headers").splitlines()]
    assert rows == [
        ["pool/default", "True", "HasCapacity"],
        ["node/mybox", "True", "Connected"],
        ["bundle/ch-1", "True", "AllRunning"],
        [JOB, "True", "Running"],
    ]


@pytest.mark.req("T56", "F384")
def test_describe_shows_everything_recorded_about_a_resource(site: Site) -> None:
    """The job shows its conditions, effects, events and owner, and the bundle lists the job as its child."""
    job = site.shown("describe", *JOB.split("/", 1))
    for word in ("Ready", "Running", "StartJob", "applied", "bundle/ch-1", "Events"):
        assert word in job, f"{word} is missing in:\n{job}"
    children = site.shown("describe", "bundle", "ch-1").partition("Children\n")[2].splitlines()
    assert children[0].split()[:3] == [JOB, "True", "Running"]
    described = json.loads(site.shown("describe", "bundle", "ch-1", "-o", "json"))
    assert ([event["type"] for event in described["events"]][-2:], described["children"]) == (
        ["AuditAppended", "ResourceCreated"],
        [JOB],
    )
    event_types = [event["type"] for event in json.loads(site.shown("describe", JOB, "-o", "json"))["events"]]
    assert {"ResourceCreated", "EffectPending", "EffectApplied", "PlacementDecision"} <= set(event_types)


@pytest.mark.req("T56")
def test_output_contains_no_terminal_control_characters(site: Site) -> None:
    shown = [
        site.shown(*args)
        for args in (
            ("get", "resources", "-o", "wide"),
            ("describe", "bundle/ch-1"),
            ("describe", JOB),
            ("why", JOB),
            ("events",),
            ("logs", JOB),
        )
    ]
    control_characters = {
        char for text in shown for char in text if (ord(char) < 32 and char not in "\n\t") or 127 <= ord(char) < 160
    }
    assert control_characters == set()


@pytest.mark.req("T56")
def test_json_output_is_complete_and_not_sanitized(site: Site) -> None:
    bundle = json.loads(site.shown("get", "bundle/ch-1", "-o", "json"))
    assert bundle["metadata"]["annotations"]["note"] == HOSTILE
    assert (bundle["spec"]["jobs"][0]["command"], bundle["status"]["state"]) == (
        BUNDLE["spec"]["jobs"][0]["command"],  # type: ignore[index]
        "live",
    )
    assert {"uid", "generation", "resourceVersion", "creationTimestamp"} <= set(bundle["metadata"])


@pytest.mark.req("T57")
def test_tokens_and_credentials_are_stored_as_hashes_and_never_shown(site: Site) -> None:
    """Covers the join token, which is printed once, and the credential that the agent stores in a file."""
    directory = site.fleet.directory
    credential = (directory / "agents" / "mybox" / "credential").read_text().strip()
    with closing(sqlite3.connect(f"file:{directory / 'state.db'}?mode=ro", uri=True)) as file:
        dump = "\n".join(file.iterdump())
    outputs = [
        site.shown(*args)
        for args in (
            ("get", "resources", "-o", "json"),
            ("describe", "node/mybox", "-o", "json"),
            ("events", "-o", "json"),
            ("effects", "-o", "json"),
            ("metrics",),
        )
    ]
    logs = [path.read_text() for path in directory.glob("*.log")]
    assert [
        secret for secret in (site.token, credential) if any(secret in text for text in (dump, *outputs, *logs))
    ] == []
    assert "join" in dump
