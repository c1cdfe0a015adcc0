"""A rollout updates last the jobs that would have to wait: protected jobs, and those on a silent node."""

from __future__ import annotations

import pytest

from rmctl.resources.conditions import find
from tests.fixtures.traffic_fleets import one_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import protect, silence

BUNDLE = "bundle/site"


def site(version, count=3, **update):
    entry = a_job_entry("web", count=count, env={"VERSION": version}, requirements={"requiredCapacity": 0.1})
    return a_bundle(entry, update=update)


def versions(fleet):
    """The version of each job's latest start, in the order of the jobs' names."""
    latest = {start.job: start.spec.env["VERSION"] for agent in fleet.agents.values() for start in agent.starts}
    return [latest[job] for job in sorted(latest)]


@pytest.mark.parametrize("update", [{"canary": 1}, {"minReadySeconds": 600}])
def test_only_the_first_batch_is_updated_when_the_node_returns(fleet, update):
    fleet.apply(BUNDLE, site("old", **update))
    silence(fleet, "a")
    fleet.apply(BUNDLE, site("new", **update))
    fleet.unheard.clear()
    fleet.advance(15, step=5)
    assert versions(fleet) == ["new", "old", "old"]


def test_the_jobs_on_other_nodes_go_first(fleet):
    fleet.apply(BUNDLE, site("old", count=1, canary=1))
    fleet.join("b")
    fleet.join("c")
    fleet.apply(BUNDLE, site("old", count=3, canary=1))
    silence(fleet, "a")
    fleet.apply(BUNDLE, site("new", count=3, canary=1))
    fleet.advance(5)
    assert (versions(fleet), fleet.get(BUNDLE).status.rollout.is_paused) == (["old", "new", "old"], True)


def test_the_last_ready_job_is_not_updated_while_its_peer_is_silent(fleet):
    fleet.apply(BUNDLE, site("old", count=1))
    fleet.join("b")
    fleet.apply(BUNDLE, site("old", count=2))
    silence(fleet, "a")
    fleet.apply(BUNDLE, site("new", count=2))
    fleet.advance(10, step=5)
    assert versions(fleet) == ["old", "old"]
    fleet.unheard.clear()
    fleet.advance(15, step=5)
    assert versions(fleet) == ["new", "new"]


@pytest.mark.parametrize("protected", [["web"], ["web", "web-2"]])
def test_protected_jobs_do_not_hold_up_their_peers(fleet, protected):
    jobs = [f"job/site.primary.{name}" for name in protected]
    fleet.apply(BUNDLE, site("old"))
    for job in jobs:
        protect(fleet, job)
    for version in ("new", "newer"):
        fleet.apply(BUNDLE, site(version))
        fleet.advance(15, step=5)
        assert versions(fleet) == ["old"] * len(jobs) + [version] * (3 - len(jobs))
    assert find(fleet.get(BUNDLE).status.conditions, "Ready").reason == "Protected"
    for job in jobs:
        protect(fleet, job, None)
    fleet.advance(15, step=5)
    assert versions(fleet) == ["newer"] * 3


def test_a_silent_node_does_not_hide_the_rollout(fleet):
    fleet.apply(BUNDLE, site("old"))
    silence(fleet, "a")
    before = find(fleet.get(BUNDLE).status.conditions, "Ready").message
    fleet.apply(BUNDLE, site("new"))
    ready = find(fleet.get(BUNDLE).status.conditions, "Ready")
    assert (ready.reason, ready.message) == ("NodeSilent", f"{before}; 0 of 3 jobs updated")
