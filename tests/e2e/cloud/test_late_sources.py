"""`afterRestartLimit: retry` on instances that take two minutes to boot, for encoders whose source is late or moves."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.status.health import health_of
from rmctl.store import resources
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ElasticFleet, a_tier, ref_of
from tests.support.improving import POOL

BUNDLE, PRIMARY, RECORD = "bundle/a", "job/a/primary/web", "job/a/primary/record"
RETRY = {"requiredCapacity": 2, "onRuntimeFailure": "preferSpare", "afterRestartLimit": "retry"}
BACKUP = {"resiliencePolicy": {"sameNode": "forbid"}}
SPARES = {"pool": "local", "targetCount": 1, "shape": {"instanceType": "m5.large", "region": "eu-central-1"}}
RELEASED_STATUS = Path(__file__).parents[2] / "data" / "dropped-event-0.6.0.json"
"""The status of an event's encoder that was never ready, as 0.6.0 stored it at the restart limit."""
STEP_SECONDS = 60
BACK_SECONDS = 300 + 2 * STEP_SECONDS
REPLACEMENT_SECONDS = 120 + 2 * STEP_SECONDS
"""Noticing that an instance is gone, and booting another."""


@dataclass
class Studio:
    """Its encoders become ready if they read from `source`, and exit otherwise."""

    fleet: ElasticFleet
    source: str | None = None

    def apply(self, *others: Any, url: str = "first", entry: Any = None, **fields: Any) -> tuple[str, ...]:
        encoder = a_job_entry(requirements=RETRY, restartOn="always", env={"URL": url}) | (entry or {})
        return ApiUser(self.fleet).apply(BUNDLE, a_bundle(encoder, *others, **fields)).warnings

    def run(self, seconds: int) -> None:
        for _ in range(seconds // STEP_SECONDS):
            for agent in list(self.fleet.agents.values()):
                for start in list(agent.starts):
                    row = agent.instances[start.instance]
                    if row.alive and start.spec.env.get("URL", self.source) != self.source:
                        agent.report(row.id, state="exited", code=1, cause="exited", ran_seconds=1.0)
                    elif row.state == "running":
                        agent.report(row.id, state="ready", ready_at=self.fleet.clock.time)
            self.fleet.advance(STEP_SECONDS, step=STEP_SECONDS)

    def after(self, seconds: int) -> str:
        return rfc3339(int(self.fleet.clock.time) + seconds)

    @property
    def is_on_air(self) -> bool:
        return self.fleet.is_running() and {job.spec.env["URL"] for job in self.fleet.list("job")} == {self.source}

    @property
    def launches(self) -> int:
        return len(self.fleet.cloud.instances)


@pytest.fixture
def studio(fleet: ElasticFleet) -> Studio:
    fleet.boot_seconds = 120
    fleet.becomes_ready = False
    fleet.apply(POOL, {"tiers": [a_tier(idleSeconds=120)]})
    return Studio(fleet)


def test_an_event_whose_feed_is_late_airs_on_its_first_instances(studio: Studio) -> None:
    fleet = studio.fleet
    fleet.apply("spare-pool/local", SPARES)
    studio.run(180)
    times = {"startDateTime": studio.after(240), "endDateTime": studio.after(7200)}
    assert studio.apply(**times, **BACKUP, deleteAfterSeconds=60) == ()
    studio.run(1800)
    health = health_of(fleet.get(BUNDLE))
    assert (health.reason, health.stalled) == ("Broken", True)
    assert "exit 1" in health.message
    assert "tried again" in health.message
    studio.source = "first"
    studio.run(BACK_SECONDS)
    assert studio.is_on_air
    assert studio.launches == 3


def test_an_event_that_never_airs_ends_on_time_and_returns_its_instance(studio: Studio) -> None:
    fleet = studio.fleet
    studio.apply(endDateTime=studio.after(1200), deleteAfterSeconds=600)
    studio.run(1140)
    assert (len(fleet.cloud.live_instances), fleet.get(BUNDLE).status.delete_at) == (1, None)
    studio.run(300)
    assert not fleet.cloud.live_instances
    assert fleet.get(BUNDLE).status.delete_at == fleet.get(PRIMARY).spec.end_date_time + 600
    assert final_limit(fleet).startswith("final, because it has reached its endDateTime")


def test_an_event_with_delete_after_seconds_returns_after_an_outage(studio: Studio) -> None:
    studio.source = "first"
    studio.apply(endDateTime=studio.after(7200), deleteAfterSeconds=60)
    studio.run(300)
    studio.source = None
    studio.run(900)
    studio.source = "first"
    studio.run(BACK_SECONDS)
    assert studio.fleet.condition(PRIMARY)[0] == "Running"
    assert studio.launches == 1


def test_a_job_that_awaits_the_end_of_an_event_starts_only_at_its_end_time(studio: Studio) -> None:
    upload = "job/a/primary/upload"
    studio.apply(a_job_entry("upload", after={"web": "ended"}), entry={"endDateTime": studio.after(900)})
    studio.run(840)
    assert studio.fleet.condition(upload)[0] == "WaitingForJob"
    studio.run(180)
    assert studio.fleet.condition(upload)[0] == "Running"


@pytest.mark.parametrize("fields", [pytest.param({}, marks=pytest.mark.night), BACKUP], ids=["alone", "with a backup"])
def test_a_channel_that_is_edited_during_an_outage_returns_with_its_source(studio: Studio, fields: Any) -> None:
    studio.source = "first"
    studio.apply(**fields)
    studio.run(300)
    launches = studio.launches
    studio.source = None
    studio.run(720)
    studio.apply(url="second", **fields)
    studio.run(1200)
    studio.source = "second"
    studio.run(BACK_SECONDS + 120)
    assert studio.is_on_air
    assert studio.launches == launches


def test_an_edited_channel_gets_an_instance_if_it_has_lost_its_own(studio: Studio) -> None:
    fleet = studio.fleet
    studio.source = "first"
    studio.apply()
    studio.run(300)
    studio.source = None
    studio.apply(url="second")
    studio.run(600)
    fleet.cloud.end(fleet.cloud.live_instances[0].id, "RECLAIMED")
    fleet.audit.settle()
    studio.source = "second"
    studio.run(BACK_SECONDS + REPLACEMENT_SECONDS)
    assert studio.is_on_air
    assert studio.launches == 2


def test_stopping_a_failed_job_returns_the_instance_that_it_holds(studio: Studio) -> None:
    fleet = studio.fleet
    studio.apply(endDateTime=studio.after(7200))
    studio.run(660)
    (node,) = fleet.agents
    assert fleet.condition(PRIMARY, "Unschedulable") == ("Placed", f"{node}, capacity held for the next start")
    fleet.apply(PRIMARY, {"active": False})
    studio.run(240)
    assert not fleet.cloud.live_instances


@pytest.mark.parametrize("loss", ["terminated", "drained"])
def test_a_version_that_was_never_ready_replaces_its_lost_instance_but_takes_no_spare(
    studio: Studio, loss: str
) -> None:
    fleet = studio.fleet
    studio.apply(endDateTime=studio.after(7200))
    studio.run(720)
    (first,) = fleet.agents
    fleet.apply("spare-pool/local", SPARES)
    if loss == "drained":
        fleet.apply(f"drain/{first}", {"node": first})
    else:
        fleet.cloud.end(fleet.agents[first].machine.id, "RECLAIMED")
        fleet.audit.settle()
    studio.source = "first"
    studio.run(BACK_SECONDS + REPLACEMENT_SECONDS)
    assert studio.is_on_air
    assert fleet.get(f"node/{fleet.get(PRIMARY).status.node}").spec.spare is None
    assert (studio.launches, len(fleet.cloud.live_instances)) == (3, 2)


def final_limit(fleet: ElasticFleet) -> str:
    return next(section.rows[0] for section in fleet.why(PRIMARY).sections if section.id == "final-limit")


@pytest.mark.parametrize(
    "cause",
    [
        "no version of it was ever ready for a minute",
        "its bundle sets deleteAfterSeconds",
        "another job awaits it as `ended`",
        "it is singleUse",
    ],
)
def test_apply_and_the_status_name_the_exception_to_retry(studio: Studio, cause: str) -> None:
    entry: Any = {"requirements": RETRY | {"maxRestartsPerHour": 0}}
    if "singleUse" in cause:
        entry |= {"singleUse": True, "exclusive": True, "endDateTime": studio.after(7200)}
    followups = [a_job_entry("upload", after={"web": "ended"})] if "ended" in cause else []
    fields = {"deleteAfterSeconds": 3600} if "delete" in cause else {}
    (warning,) = studio.apply(*followups, entry=entry, startDateTime=studio.after(60), **fields)
    assert warning.startswith("spec.jobs[0].requirements.afterRestartLimit: `retry` does not apply")
    assert cause in warning
    assert ("set endDateTime" in warning) == ("singleUse" not in cause)
    studio.run(300)
    for name in (PRIMARY, BUNDLE):
        message = studio.fleet.condition(name)[1]
        assert f"`retry` does not apply, because {cause}" in message
        assert ("set endDateTime" in message) == ("singleUse" not in cause)
    assert studio.fleet.get(PRIMARY).status.retry is None


def test_apply_names_the_exception_if_a_template_sets_retry(studio: Studio) -> None:
    ApiUser(studio.fleet).apply("template/web", {"requirements": RETRY})
    bundle = a_bundle({"jobName": "web", "command": ["encode"]}, deleteAfterSeconds=60)
    (warning,) = ApiUser(studio.fleet).apply(BUNDLE, bundle).warnings
    assert "`retry` does not apply, because its bundle sets deleteAfterSeconds" in warning


def reach_time_limit(fleet: ElasticFleet, job: str) -> None:
    status = fleet.get(job).status
    fleet.agents[status.node].report(status.instance_id, state="exited", code=143, cause="timeLimit", ran_seconds=600.0)
    fleet.advance(1)


@pytest.mark.parametrize("case", ["alone", "with a backup", "in a broken bundle"])
def test_the_suggested_restart_tries_every_waiting_job_now(studio: Studio, case: str) -> None:
    fleet = studio.fleet
    others = (
        [a_job_entry("record", timeLimitSeconds=3600, requirements={"essential": True})] if "broken" in case else []
    )
    studio.apply(*others, endDateTime=studio.after(7200), **(BACKUP if "backup" in case else {}))
    studio.run(660)
    if others:
        reach_time_limit(fleet, RECORD)
    assert fleet.condition(PRIMARY, "Stalled")[1].endswith("to try now, run `rmctl restart bundle/a --failed`")
    assert fleet.get(PRIMARY).status.retry.at > fleet.clock.time + 10
    ApiUser(fleet).apply(BUNDLE, fleet.get(BUNDLE).document | {"retriedAt": studio.after(0)})
    fleet.advance(3)
    assert {job.status.phase for job in fleet.list("job")} == {"running"}


@pytest.mark.parametrize("essential", [True, False])
def test_a_time_limit_ends_the_retries_only_if_its_job_states_essential(studio: Studio, essential: bool) -> None:
    studio.source = "first"
    requirements = {"requiredCapacity": 1} | ({"essential": True} if essential else {})
    assert studio.apply(a_job_entry("record", timeLimitSeconds=600, requirements=requirements)) == ()
    studio.run(600)
    reach_time_limit(studio.fleet, RECORD)
    studio.fleet.exit(PRIMARY, 1)
    studio.run(120)
    assert studio.fleet.condition(PRIMARY)[0] == ("Broken" if essential else "Running")


@pytest.mark.parametrize("goal", ["ended", "completed"])
@pytest.mark.parametrize("ends", ["bundle", "both entries", "encoder"])
def test_apply_warns_of_a_job_that_ends_with_the_job_that_it_awaits(studio: Studio, goal: str, ends: str) -> None:
    studio.source = "first"
    end = {"endDateTime": studio.after(600)}
    upload = a_job_entry("upload", after={"web": goal}, **(end if ends == "both entries" else {}))
    warnings = studio.apply(upload, **end) if ends == "bundle" else studio.apply(upload, entry=end)
    problem = (
        'spec.jobs[1].after.web: this job never starts if "web" runs until its endDateTime,'
        " because it has ended by then"
    )
    expected = {
        "bundle": (f'{problem}; move endDateTime from the bundle to "web", and to any other job that should end then',),
        "both entries": (f"{problem}; remove or postpone spec.jobs[1].endDateTime",),
        "encoder": (),
    }
    assert warnings == expected[ends]
    studio.run(900)
    assert studio.fleet.get("job/a/primary/upload").status.ever_ran == (not warnings)


def test_apply_does_not_warn_of_a_job_that_can_start_before_its_end(studio: Studio) -> None:
    upload = a_job_entry("upload", after={"web": "ended", "setup": "completed"})
    entry = {"endDateTime": studio.after(600), "after": {"setup": "ended"}}
    assert studio.apply(upload, a_job_entry("setup"), entry=entry, endDateTime=studio.after(3600)) == ()


def test_an_upgrade_revives_no_job_that_has_failed_for_good(studio: Studio) -> None:
    fleet = studio.fleet
    studio.apply(endDateTime=studio.after(7200), deleteAfterSeconds=3600)
    studio.run(720)
    released = JobStatus.model_validate_json(RELEASED_STATUS.read_text())
    fleet.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref_of(PRIMARY)), released))
    fleet.restart_server()
    studio.source = "first"
    studio.run(900)
    assert "will not be restarted" in fleet.condition(PRIMARY)[1]
    assert (studio.launches, len(fleet.cloud.live_instances)) == (1, 0)
    assert final_limit(fleet).startswith("final, because it was dropped before `retry` applied to it")
