"""A job whose update is still waiting when an undo or a fix arrives never applies the version that was replaced."""

from __future__ import annotations

import pytest

from tests.fixtures.controller_fleets import api_user, one_node_fleet  # noqa: F401
from tests.support.canary_bundle import BUNDLE, WEB, entry, site
from tests.support.disruptions import protect, variants

pytestmark = pytest.mark.slow


def history(fleet, job):
    return [start.files[0].text for start in fleet.agents["a"].starts if start.job.endswith(job)]


@pytest.mark.parametrize(("remedy", "expected"), [("undo", ["good"]), ("fix", ["good", "fixed"])])
def test_the_last_ready_job_skips_the_version_that_failed(fleet, user, remedy, expected):
    def version(name):
        return site(entry(name, 2), update={"minReadySeconds": 10})

    user.apply(BUNDLE, version("good"))
    fleet.advance(12, step=6)
    fleet.becomes_ready = False
    fleet.exit(WEB, 1)
    user.apply(BUNDLE, site(entry("bad", 2), update={"maxUnavailable": 2}))
    fleet.exit(WEB, 1)
    assert fleet.get(f"{WEB}-2").status.deferred.reason == "LastReady"
    fleet.becomes_ready = True
    if remedy == "undo":
        user.undo(BUNDLE, to=1)
    else:
        user.apply(BUNDLE, version("fixed"))
    fleet.advance(30, step=5)
    assert (history(fleet, "web-2"), fleet.condition(BUNDLE)[0]) == (expected, "AllRunning")


@variants("change", "restart", "reload")
def test_the_end_of_a_protection_does_not_apply_an_earlier_version(fleet, user, change):
    fields = {"reloadSignal": "HUP"} if change == "reload" else {}
    user.apply(BUNDLE, site(entry("good", 2, **fields), update={}))
    protect(fleet, "job/ca.primary.web-2")
    user.apply(BUNDLE, site(entry("bad", 2, **fields), update={}))
    fleet.advance(30, step=10)
    user.apply(BUNDLE, site(entry("fixed", 2, **fields)))
    fleet.advance(30, step=10)
    protect(fleet, "job/ca.primary.web-2", None)
    fleet.advance(10, step=5)
    job, bundle = fleet.get(f"{WEB}-2"), fleet.get(BUNDLE)
    assert (history(fleet, "web-2"), job.status.files_generation < 2) == (["good"], True)
    assert (job.status.deferred.reason, bundle.status.rollout.is_paused) == ("WaitingForJob", True)
    assert "promote" in fleet.condition(BUNDLE)[1]
    user.promote(BUNDLE)
    fleet.advance(30, step=10)
    assert fleet.condition(BUNDLE)[0] == "AllRunning"


@pytest.mark.parametrize(
    ("remedy", "expected"), [("undo", ["good"]), ("fix", ["good", "fixed"]), ("promote", ["good", "bad"])]
)
@pytest.mark.parametrize("fault", ["Failed", "TimedOut"])
def test_a_halt_holds_a_job_that_was_waiting_to_restart(fleet, user, fault, remedy, expected):
    def version(name):
        return site(entry(name, 3), update={"maxUnavailable": 3, "readyTimeoutSeconds": 20})

    user.apply(BUNDLE, version("good"))
    protect(fleet, "job/ca.primary.web-2")
    protect(fleet, "job/ca.primary.web-3")
    fleet.becomes_ready = False
    user.apply(BUNDLE, version("bad"))
    if fault == "Failed":
        fleet.exit(WEB, 1)
    fleet.advance(30, step=10)
    assert fleet.get(BUNDLE).status.rollout.halt.reason == fault
    fleet.becomes_ready = True
    protect(fleet, "job/ca.primary.web-2", None)
    protect(fleet, "job/ca.primary.web-3", None)
    assert (history(fleet, "web-2"), history(fleet, "web-3")) == (["good"], ["good"])
    assert "halted" in fleet.get(f"{WEB}-2").status.deferred.message
    if remedy == "undo":
        user.undo(BUNDLE)
    elif remedy == "fix":
        user.apply(BUNDLE, version("fixed"))
    else:
        user.promote(BUNDLE)
    fleet.advance(10, step=5)
    assert history(fleet, "web-2") == expected


def test_a_job_that_a_halt_is_holding_notices_that_it_has_become_the_last_ready_one(fleet, user):
    update = {"maxUnavailable": 2, "minReadySeconds": 60, "onFailure": "halt"}
    user.apply(BUNDLE, site(entry("good", 2), update=update))
    protect(fleet, "job/ca.primary.web-2")
    user.apply(BUNDLE, site(entry("bad", 2), update=update))
    fleet.exit(WEB, 1)
    fleet.advance(10)
    protect(fleet, "job/ca.primary.web-2", None)
    assert "halted" in fleet.get(f"{WEB}-2").status.deferred.message
    fleet.becomes_ready = False
    fleet.exit(WEB, 1)
    fleet.advance(2)
    assert (fleet.get(f"{WEB}-2").status.deferred.reason, history(fleet, "web-2")) == ("LastReady", ["good"])
