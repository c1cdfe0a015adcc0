"""Stopping a job proves nothing about its version, so it lifts neither a halt nor a canary pause."""

from __future__ import annotations

import pytest

from rmctl.controllers.workloads.rollout.batches import Policy
from rmctl.resources.instants import rfc3339
from tests.fixtures.array_fleets import fleet_running_three_members  # noqa: F401
from tests.support.builders import a_job_entry
from tests.support.bundle_writes import V2, apply, patch, serving, set_ready
from tests.support.rollout_stage import RolloutStage

pytestmark = pytest.mark.slow
MEMBERS = ["web", "web-2", "web-3"]


def time_out(fleet, count=3):
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(count=count, **V2), update={"readyTimeoutSeconds": 10})
    fleet.advance(60, step=20)
    assert rollout(fleet).halt.reason == "TimedOut"


def rollout(fleet):
    return fleet.get("bundle/w").status.rollout


def stop(fleet, names, *, now=True):
    for name in names:
        fields = {"restartedAt": rfc3339(fleet.clock.time)} if now else {}
        patch(fleet, f"job/w/primary/{name}", active=False, **fields)


def start(fleet, names):
    for name in names:
        patch(fleet, f"job/w/primary/{name}", active=True)


def updated(fleet):
    return [job.spec.job_name for job in fleet.list("job") if job.spec.env == V2["env"]]


@pytest.mark.parametrize("now", [True, False])
def test_a_halt_outlasts_a_stop_of_every_job_and_ends_when_its_job_is_ready(fleet, now):
    time_out(fleet)
    stop(fleet, MEMBERS, now=now)
    assert rollout(fleet).halt is not None
    start(fleet, MEMBERS)
    assert (updated(fleet), rollout(fleet).halt.reason) == (["web"], "TimedOut")
    fleet.becomes_ready = True
    for name in MEMBERS:
        set_ready(fleet, f"job/w/primary/{name}")
    assert (updated(fleet), rollout(fleet).is_active) == (MEMBERS, False)


@pytest.mark.parametrize("count", [3, 1], ids=["outdated", "surplus"])
def test_stopping_the_job_that_halted_a_rollout_stops_no_other(fleet, count):
    time_out(fleet, count)
    stop(fleet, ["web"])
    fleet.advance(60, step=20)
    assert (updated(fleet), serving(fleet)) == (["web"], MEMBERS[1:])


def test_stopping_an_updated_job_before_it_is_ready_stops_no_other(fleet):
    fleet.becomes_ready = False
    apply(fleet, a_job_entry(count=3, **V2))
    stop(fleet, ["web"])
    fleet.advance(60, step=20)
    assert (updated(fleet), serving(fleet), rollout(fleet).halt.reason) == (["web"], MEMBERS[1:], "Stuck")
    fleet.becomes_ready = True
    start(fleet, ["web"])
    fleet.advance(60, step=20)
    assert (updated(fleet), rollout(fleet).is_active) == (MEMBERS, False)


def test_a_fix_reaches_the_stopped_jobs_of_a_halted_rollout(fleet):
    time_out(fleet)
    stop(fleet, MEMBERS)
    apply(fleet, a_job_entry(count=3, env={"V": "3"}))
    assert ([job.spec.env for job in fleet.list("job")], rollout(fleet).halt) == ([{"V": "3"}] * 3, None)


@pytest.mark.parametrize(
    ("names", "now"),
    [(MEMBERS, True), (MEMBERS[:1], True), (MEMBERS[1:], True), (MEMBERS, False)],
    ids=["all", "canary", "others", "still running"],
)
def test_a_canary_pause_outlasts_a_stop(fleet, names, now):
    apply(fleet, a_job_entry(count=3, **V2), update={"canary": 1})
    fleet.advance(5)
    stop(fleet, names, now=now)
    assert (updated(fleet), rollout(fleet).is_paused) == (["web"], True)
    start(fleet, names)
    assert (updated(fleet), rollout(fleet).is_paused, serving(fleet)) == (["web"], True, MEMBERS)


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_stuck_job_that_is_stopped_holds_the_rollout_until_a_promotion(is_retried):
    stage = RolloutStage.of("a b c", Policy()).change()
    stage.run()
    stage.set("a", stuck="no image").run()
    if is_retried:
        stage.set("a", stuck="").run()
    assert stage.set("a", stuck="", state="ready", exempt=True, stopped=True).run() == ()
    assert stage.set("a", state="busy", gated=True, exempt=False, stopped=False).down("b").run() == ()
    assert stage.progress.halt.reason == "Stuck"
    assert stage.set("a", state="ready", exempt=True, stopped=True).promote().run() == ("b",)
