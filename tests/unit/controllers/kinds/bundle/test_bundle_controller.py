"""The bundle controller: creating jobs, propagating changes and aggregating status."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.runtime.decision import Apply, Delete
from rmctl.controllers.workloads.expansion.bundle_jobs import JOBS_FINALIZER
from rmctl.resources.conditions import condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec, Restarts
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import Ref
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import CEILING, NOW, BundleStage


@pytest.mark.req("F53", "F55", "F378")
def test_jobs_are_created_once() -> None:
    stage = BundleStage.of(resiliencePolicy={})
    decision = stage.run()
    assert stage.written(decision) == ["ch.primary.web", "ch.backup.web"]
    child = decision.children[0]
    assert isinstance(child, Apply)
    assert child.finalizers == ("rmctl/instance",)
    assert child.spec["historyGeneration"] == 1
    assert "active" not in child.spec
    assert decision.finalizers == (JOBS_FINALIZER,)
    assert [e.type for e in decision.events] == ["BundleUpdated"]
    assert stage.condition_tuple() == ("False", "Starting", "0 of 2 jobs running")
    decision = stage.run()
    assert (decision.children, decision.finalizers, decision.events) == ((), None, ())


def test_a_bundle_is_ready_when_all_its_jobs_are() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b"), resiliencePolicy={}).up()
    status = stage.bundle.status
    assert stage.condition_tuple() == ("True", "AllRunning", "4 of 4 jobs running")
    assert stage.condition_tuple("Available") == ("True", "PrimaryRunning", "the primary replica is running")
    assert stage.condition_tuple("Stalled") is None
    assert (status.state, status.replica_count, status.jobs.total, status.jobs.running) == ("live", 2, 4, 4)
    assert (status.rollout.phase, status.rollout.updated, status.rollout.total) == ("idle", 4, 4)


def test_the_ready_message_includes_zones_and_restarts() -> None:
    stage = BundleStage.of(resiliencePolicy={}).up()
    stage.job("ch.primary.web", zone="zone-b", restarts=Restarts(last_hour=2)).job("ch.backup.web", zone="zone-c").run()
    assert stage.condition_tuple() == (
        "True",
        "AllRunning",
        "2 of 2 jobs running; 2 restarts in the last hour; primary zone-b, backup zone-c",
    )


@pytest.mark.parametrize(
    ("phase", "ready", "expected"),
    [
        ("starting", (False, "Starting"), ("False", "Starting", "0 of 1 job running")),
        ("pending", (False, "NoFit"), ("False", "NoFit", "0 of 1 job running, 1 waiting")),
        ("backoff", (False, "Recovering"), ("False", "Recovering", "0 of 1 job running")),
        ("running", (False, "NotReady"), ("False", "JobNotReady", "0 of 1 job running")),
        ("backoff", (False, "CrashLooping"), ("False", "CrashLooping", "0 of 1 job running")),
        ("running", (None, "NodeSilent"), ("Unknown", "NodeSilent", "0 of 1 job running")),
        ("dormant", (True, "Dormant"), ("True", "Dormant", "is stopped: run `rmctl start ch` to start it")),
        ("completed", (True, "Completed"), ("True", "Completed", "job completed")),
    ],
)
def test_the_worst_job_state_determines_the_ready_reason(
    phase: str, ready: tuple[bool | None, str], expected: tuple[str, str, str]
) -> None:
    stage = BundleStage.of()
    stage.run()
    stage.job("ch.primary.web", phase, ready).run()
    assert stage.condition_tuple() == expected


def test_the_ready_message_warns_one_exit_before_the_restart_limit() -> None:
    stage = BundleStage.of()
    stage.run()
    restarts = Restarts(last_hour=5, ceiling=6)
    stage.job("ch.primary.web", "backoff", (False, "CrashLooping"), restarts=restarts, owes_restart=True).run()
    assert stage.condition_tuple() == (
        "False",
        "CrashLooping",
        "0 of 1 job running; one more exit will break the bundle",
    )


@pytest.mark.parametrize(
    ("primary", "backup", "expected"),
    [
        (("running", (True, "Running")), ("backoff", (False, "Recovering")), ("True", "PrimaryRunning")),
        (("backoff", (False, "Recovering")), ("running", (True, "Running")), ("True", "BackupRunning")),
        (("backoff", (False, "Recovering")), ("pending", (False, "NoFit")), ("False", "NoCopyRunning")),
        (("running", (None, "NodeSilent")), ("pending", (False, "NoFit")), ("Unknown", "NoCopyRunning")),
        (("dormant", (True, "Dormant")), ("dormant", (True, "Dormant")), None),
    ],
)
def test_available_requires_one_complete_replica(primary: Any, backup: Any, expected: tuple[str, str] | None) -> None:
    stage = BundleStage.of(resiliencePolicy={})
    stage.run()
    stage.job("ch.primary.web", *primary).job("ch.backup.web", *backup).run()
    available = stage.condition_tuple("Available")
    assert (None if available is None else available[:2]) == expected


def test_a_non_essential_job_does_not_affect_availability() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b", requirements={"essential": False}))
    stage.run()
    stage.job("ch.primary.a").job("ch.primary.b", "backoff", (False, "Recovering")).run()
    assert stage.condition_tuple("Available") == ("True", "PrimaryRunning", "the primary replica is running")


@pytest.mark.req("F139", "F142", "F143", "F379")
def test_an_essential_job_over_its_restart_limit_breaks_the_bundle_and_stops_placement() -> None:
    stage = BundleStage.of(resiliencePolicy={}).up()
    stage.mark_failed("ch.primary.web", CEILING)
    decision = stage.run()
    assert [(e.type, e.severity, e.message) for e in decision.events] == [
        ("BundleBroken", "Warning", f"ch/primary/web: {CEILING}"),
        ("Switched", "Warning", "the backup replica is active in term 2: ch/primary/web is not ready"),
    ]
    broken = stage.bundle.status.broken
    assert broken is not None
    assert (stage.bundle.status.state, broken.job, broken.since) == ("broken", "ch/primary/web", NOW)
    assert {name: job.spec.placing_stopped for name, job in stage.jobs.items()} == {
        "ch.primary.web": True,
        "ch.backup.web": True,
    }
    message = CEILING.partition(": ")[2]
    assert stage.condition_tuple() == ("False", "Broken", f"is broken because ch/primary/web failed: {message}")
    advice = "Fix the cause, then run `rmctl restart bundle/ch --failed`"
    assert stage.condition_tuple("Stalled") == ("True", "RestartCeiling", f"ch/primary/web: {message}. {advice}")
    assert stage.condition_tuple("Available") == ("True", "BackupRunning", "the backup replica is running")


def test_a_bundle_stays_broken_regardless_of_reconcile_order() -> None:
    """The jobs observe the change one at a time, and the broken state must not flap in the meantime."""
    stage = BundleStage.of(resiliencePolicy={}).up()
    stage.mark_failed("ch.primary.web", CEILING)
    stage.run()
    assert (stage.run().children, stage.bundle.status.state) == ((), "broken")
    stage.mark_observed()
    stage.now += 5
    decision = stage.run()
    assert (decision.children, decision.events) == ((), ())
    assert stage.bundle.status.broken is not None
    assert stage.bundle.status.broken.since == NOW


@pytest.mark.req("F140", "F141", "F379")
@pytest.mark.parametrize(
    ("terminal", "reason"),
    [("Dropped: exit 1; onRuntimeFailure is drop", "JobDropped"), ("InvalidSpec: no such user", "InvalidSpec")],
)
def test_other_terminal_failures_of_an_essential_job_break_the_bundle(terminal: str, reason: str) -> None:
    stage = BundleStage.of().up().mark_failed("ch.primary.web", terminal)
    assert [event.type for event in stage.run().events] == ["BundleBroken"]
    assert stage.bundle.status.state == "broken"
    stalled = stage.condition_tuple("Stalled")
    assert stalled is not None
    assert stalled[1] == reason


def test_a_missing_program_stalls_the_bundle_without_breaking_it() -> None:
    stage = BundleStage.of().up()
    stalled = (condition("Ready", False, "NoProgram", "m"), condition("Stalled", True, "NoProgram", "no tool"))
    stage.job("ch.primary.web", "pending", conditions=stalled)
    stage.run()
    assert (stage.bundle.status.state, stage.bundle.status.broken) == ("live", None)
    assert stage.condition_tuple("Stalled") == ("True", "NoProgram", "ch/primary/web: no tool")


def test_a_restart_clears_a_missing_program_stall_until_the_job_reports_again() -> None:
    stage = BundleStage.of().up()
    stage.job("ch.primary.web", "pending", conditions=(condition("Stalled", True, "NoProgram", "no tool"),))
    stage.run()
    stage.change(restartedAt="2026-01-02T03:04:05Z").run()
    assert stage.condition_tuple("Stalled") is None
    stage.mark_observed().run()
    assert stage.condition_tuple("Stalled") == ("True", "NoProgram", "ch/primary/web: no tool")


@pytest.mark.parametrize("restarted_at", [None, rfc3339(NOW - 60)])
def test_the_status_keeps_the_latest_restart_time_when_the_spec_is_reverted(restarted_at: str | None) -> None:
    stage = BundleStage.of().up()
    stage.change(restartedAt=rfc3339(NOW)).run()
    stage.change(restartedAt=restarted_at).run()
    assert stage.bundle.status.restarted_at == NOW


@pytest.mark.req("F144", "FA12")
def test_a_failed_non_essential_job_does_not_break_the_bundle() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b", requirements={"essential": False})).up()
    stage.mark_failed("ch.primary.b", CEILING)
    decision = stage.run()
    assert (stage.bundle.status.state, decision.children) == ("live", ())
    assert stage.condition_tuple() == (
        "False",
        "JobDropped",
        "1 of 2 jobs running, 1 failed; ch/primary/b will not be restarted",
    )
    stalled = stage.condition_tuple("Stalled")
    assert stalled is not None
    assert stalled[:2] == ("True", "JobDropped")


@pytest.mark.req("F56", "F77", "F78")
def test_a_spec_change_clears_the_broken_state_and_every_jobs_restart_history() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b")).up()
    stage.mark_failed("ch.primary.a", CEILING)
    stage.run()
    stage.mark_observed().change(priority=1)
    decision = stage.run()
    assert (stage.bundle.status.state, stage.bundle.status.broken) == ("live", None)
    assert stage.written(decision) == ["ch.primary.a", "ch.primary.b"]
    for job in stage.jobs.values():
        assert (job.spec.placing_stopped, job.spec.history_generation) == (False, 2)


def test_jobs_removed_from_the_spec_are_deleted() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b")).up()
    stage.change(a_job_entry("a"))
    decision = stage.run()
    assert Delete(Ref("job", "ch.primary.b", "default")) in decision.children
    assert stage.bundle.status.jobs.total == 1
    assert stage.run().children == ()


@pytest.mark.req("F76")
def test_adding_a_resilience_policy_creates_the_backup_and_removing_it_deletes_it() -> None:
    stage = BundleStage.of().up()
    stage.change(resiliencePolicy={}).run()
    assert sorted(stage.jobs) == ["ch.backup.web", "ch.primary.web"]
    assert stage.bundle.status.replica_count == 2
    document = {key: value for key, value in stage.bundle.document.items() if key != "resiliencePolicy"}
    spec = BundleSpec.model_validate(document)
    stage.bundle = replace(stage.bundle, document=document, spec=spec, generation=3)
    assert Delete(Ref("job", "ch.backup.web", "default")) in stage.run().children


@pytest.mark.req("F61")
def test_starting_a_job_in_one_replica_leaves_the_other_dormant() -> None:
    stage = BundleStage.of(a_job_entry(startMode="manual"), resiliencePolicy={})
    stage.run()
    stage.all("dormant", (True, "Dormant")).run()
    job = stage.jobs["ch.primary.web"]
    document = {**job.document, "active": True}
    stage.jobs["ch.primary.web"] = replace(job, document=document, spec=JobSpec.model_validate(document), generation=2)
    assert (stage.run().children, stage.condition_tuple()) == (
        (),
        ("False", "Starting", "0 of 2 jobs running, 2 dormant"),
    )
    assert [stage.jobs[f"ch.{role}.web"].spec.active for role in ("primary", "backup")] == [True, False]


def test_job_fields_set_by_stop_and_restart_are_preserved() -> None:
    stage = BundleStage.of().up()
    job = stage.jobs["ch.primary.web"]
    document = {**job.document, "active": False, "restartedAt": "2026-01-01T00:00:00Z"}
    stage.jobs["ch.primary.web"] = replace(job, document=document, spec=JobSpec.model_validate(document), generation=2)
    stage.job("ch.primary.web")
    assert stage.run().children == ()
    stage.change(priority=2).run()
    spec = stage.jobs["ch.primary.web"].spec
    assert (spec.active, spec.restarted_at, spec.priority) == (False, 1767225600.0, 2)


def test_a_bundle_restart_skips_jobs_that_were_restarted_more_recently() -> None:
    stage = BundleStage.of(a_job_entry("a"), a_job_entry("b")).up()
    later = "2026-02-01T00:00:00Z"
    job = stage.jobs["ch.primary.b"]
    document = {**job.document, "restartedAt": later}
    stage.jobs["ch.primary.b"] = replace(job, document=document, spec=JobSpec.model_validate(document))
    stage.change(restartedAt="2026-01-01T00:00:00Z").run()
    assert [stage.jobs[f"ch.primary.{n}"].document["restartedAt"] for n in "ab"] == ["2026-01-01T00:00:00Z", later]


def test_a_deleted_template_stalls_the_bundle_and_leaves_its_jobs_running() -> None:
    entry = {"jobName": "web", "requirements": a_job_entry()["requirements"]}
    stage = BundleStage.of(entry)
    stage.templates["web"] = TemplateSpec.model_validate({"command": ["serve"]})
    stage.up()
    stage.templates.clear()
    decision = stage.run()
    assert decision.children == ()
    problem = 'spec.jobs[0].command: required (not provided by template "web", which does not exist)'
    assert stage.condition_tuple() == ("False", "RollingOut", f"cannot be expanded into jobs: {problem}")
    assert stage.condition_tuple("Stalled") == ("True", "InvalidSpec", problem)
    assert stage.condition_tuple("Available") == ("True", "PrimaryRunning", "the primary replica is running")


def test_a_template_change_updates_the_jobs_that_use_it() -> None:
    entry = {"jobName": "web", "requirements": a_job_entry()["requirements"]}
    stage = BundleStage.of(entry)
    stage.templates["web"] = TemplateSpec.model_validate({"command": ["serve"]})
    stage.up()
    stage.templates["web"] = TemplateSpec.model_validate({"command": ["serve", "more"]})
    assert stage.written(stage.run()) == ["ch.primary.web"]
