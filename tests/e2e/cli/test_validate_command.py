"""Feedback before a bundle is stored: validation errors, and warnings about jobs that would be unschedulable."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cli_runs import CliResult
from tests.support.fleet import Fleet, a_fleet


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("node-v", "--capacity", "2", "--capability", "ssd")
        yield fleet


def a_bundle(*entries: dict[str, Any], pool: str = "default", name: str = "valid") -> str:
    """Builds a bundle with one job per entry. Each entry overrides that job's requirements."""
    jobs = []
    for number, entry in enumerate(entries):
        requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare", **entry}
        jobs.append({"jobName": f"j{number}", "command": ["sleep", "1000"], "requirements": requirements})
    spec = {"pool": pool, "jobs": jobs}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec})


def planned(fleet: Fleet, bundle: str) -> tuple[int, dict[str, Any]]:
    """Returns the exit code and the bundle's plan item."""
    result = fleet.rmctl("plan", "-f", "-", "-o", "json", stdin=bundle)
    (item,) = json.loads(result.out)["items"]
    return result.code, item


def stored(fleet: Fleet) -> str:
    return fleet.rmctl("get", "bundles,jobs", "-o", "name").out


@pytest.mark.req("F347", "F348")
def test_all_errors_are_reported_together_and_nothing_is_stored(fleet: Fleet) -> None:
    bad = json.loads(a_bundle({}, pool="nowhere"))
    bad["spec"]["jobs"][0]["template"] = "video"
    applied = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(bad))
    assert (applied.code, applied.out, stored(fleet)) == (2, "", "")
    errors = [line.rpartition(": ")[2] for line in applied.err.splitlines() if line.startswith("rmctl: error: ")]
    assert errors == ['pool "nowhere" not found', 'template "video" not found']


@pytest.mark.req("F347", "F349")
def test_a_job_that_does_not_fit_causes_a_warning_but_is_accepted(fleet: Fleet) -> None:
    code, item = planned(fleet, a_bundle({}, {"requiredCapacity": 8}))
    assert code == 6
    assert item["warnings"] == [
        "job/valid/primary/j1 would be unschedulable: no node fits: 1 node has 1.5 vCPU free, 8 needed"
    ]
    assert (stored(fleet), fleet.rmctl("apply", "-f", "-", stdin=a_bundle({"requiredCapacity": 8})).code) == ("", 0)
    assert fleet.rmctl("delete", "bundle/valid").code == 0


def test_a_bundle_that_fits_has_no_warning(fleet: Fleet) -> None:
    code, item = planned(fleet, a_bundle({}))
    assert (code, item["warnings"]) == (0, [])


def placement_metrics(fleet: Fleet) -> list[str]:
    return [line for line in fleet.rmctl("metrics").out.splitlines() if line.startswith(("rm_placements", "rm_jobs"))]


@pytest.mark.req("F344", "F358", "F359", "FA50")
def test_admission_considers_all_bundles_in_an_apply_together(fleet: Fleet) -> None:
    """Each bundle would fit on its own."""
    first, second = (a_bundle({"requiredCapacity": 1.5}, name=name) for name in ("one", "two"))
    before = placement_metrics(fleet)
    for args, code in ((("plan",), 6), (("apply", "--dry-run=server"), 0)):
        both = fleet.rmctl(*args, "-f", "-", "-o", "json", stdin=f"{first}\n---\n{second}")
        reason = "no node fits: 1 node has 0.5 vCPU free, 1.5 needed"
        pending = {"kind": "bundle", "name": "two", "project": "default", "job": "two/primary/j0", "replicaIndex": 0}
        assert both.code == code
        assert json.loads(both.out)["admission"] == {
            "kind": "noCapacity",
            "unplaceable": [{**pending, "jobName": "j0", "reason": reason}],
        }
        for bundle in (first, second):
            alone = fleet.rmctl(*args, "-f", "-", "-o", "json", stdin=bundle)
            assert (alone.code, json.loads(alone.out)["admission"]) == (0, {"kind": "ok", "unplaceable": []})
    assert both.err == f"rmctl: warning: job/two/primary/j0 would be unschedulable: {reason}\n"
    assert (placement_metrics(fleet), stored(fleet)) == (before, "")


@pytest.mark.req("F360")
@pytest.mark.parametrize("args", [("plan",), ("apply", "--dry-run=server")])
def test_placement_is_skipped_if_any_document_is_invalid(fleet: Fleet, args: tuple[str, ...]) -> None:
    both = f"{a_bundle({'requiredCapacity': 8}, name='big')}\n---\n{a_bundle({}, pool='nowhere')}"
    result = fleet.rmctl(*args, "-f", "-", "-o", "json", stdin=both)
    assert (result.code, "admission" in result.out, "would be unschedulable" in result.err) == (2, False, False)
    assert 'pool "nowhere" not found' in result.err


@pytest.mark.req("F354")
def test_a_capability_that_no_node_has_is_named_in_a_warning(fleet: Fleet) -> None:
    _, item = planned(fleet, a_bundle({"requiredCapabilities": ["nvenc", "ssd"]}))
    assert item["warnings"][1:] == ["job/valid/primary/j0: no node in its pool has nvenc"]


def place(fleet: Fleet, *args: str) -> CliResult:
    return fleet.rmctl("place", "-f", "-", *args, stdin=a_bundle({}, {"requiredCapacity": 8}))


@pytest.mark.req("F361")
def test_place_traces_one_job_without_side_effects(fleet: Fleet) -> None:
    before = fleet.rmctl("get", "node/node-v", "-o", "jsonpath={.metadata.resourceVersion}").out
    fitting = place(fleet, "valid/primary/j0")
    assert fitting.code == 0
    assert "node-v  chosen" in fitting.out
    assert "j1" not in fitting.out
    oversized = place(fleet, "valid/j1")
    assert oversized.code == 6
    assert "node-v  refused  has 1.5 vCPU free, 8 needed" in oversized.out
    assert fleet.rmctl("get", "node/node-v", "-o", "jsonpath={.metadata.resourceVersion}").out == before
    assert stored(fleet) == ""


def test_a_job_that_is_not_in_the_file_is_not_traced(fleet: Fleet) -> None:
    result = place(fleet, "valid/j7")
    expected = "rmctl: error: job/valid/primary/j7 is not in these files"
    assert (result.code, result.out, result.err.splitlines()[0]) == (2, "", expected)
