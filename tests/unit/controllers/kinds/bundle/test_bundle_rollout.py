"""Bundle rollouts: the backup is updated first, and the primary once the backup is ready."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.bundle.view import Peers
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin, policy_of
from rmctl.resources.canonical_json import digest_of
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import Rollout
from rmctl.resources.kinds.job import Blocker, Deferral, LastExit, Permit
from rmctl.resources.kinds.rollout import Halt, Suspension
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import ExitCause
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import CEILING, BundleStage


def changed(**fields: Any) -> BundleStage:
    stage = BundleStage.of(resiliencePolicy={}, **fields).up()
    return stage.change(a_job_entry(command=["new"]))


def commands(stage: BundleStage) -> dict[str, tuple[str, ...] | None]:
    return {job.spec.role: job.spec.command for job in stage.jobs.values()}


NEW, OLD = ("new",), ("sleep", "1000")


def test_the_primary_is_updated_only_after_the_backup_is_ready() -> None:
    stage = changed()
    stage.run()
    assert commands(stage) == {"backup": NEW, "primary": OLD}
    assert stage.bundle.status.rollout.phase == "backup"
    assert stage.condition_tuple() == ("False", "RollingOut", "0 of 2 jobs updated")
    assert (stage.run().children, commands(stage)) == ((), {"backup": NEW, "primary": OLD})
    stage.mark_observed().job("ch.backup.web")
    stage.run()
    assert commands(stage) == {"backup": NEW, "primary": NEW}
    assert stage.bundle.status.rollout.phase == "primary"
    stage.job("ch.primary.web").run()
    assert (stage.bundle.status.rollout.phase, stage.condition_tuple()) == (
        "idle",
        ("True", "AllRunning", "2 of 2 jobs running"),
    )


def test_available_does_not_flap_during_a_rollout() -> None:
    stage = changed()
    for _ in range(3):
        stage.run()
        assert stage.condition_tuple("Available") == ("True", "PrimaryRunning", "the primary replica is running")


def test_a_backup_that_is_not_ready_in_time_halts_the_rollout() -> None:
    stage = changed(update={"readyTimeoutSeconds": 60})
    assert stage.run().requeue_after == 60
    stage.mark_observed().job("ch.backup.web", "starting", (False, "Starting"))
    stage.now += 60
    stage.run()
    assert (stage.bundle.status.rollout.phase, commands(stage)["primary"]) == ("stopped", OLD)
    stalled = stage.condition_tuple("Stalled")
    assert stalled is not None
    assert stalled[:2] == ("True", "RolloutFailed")
    assert stalled[2].startswith(
        "ch/backup/web: not ready with the new spec within 1m: reported by its controller; 1 of 2"
    )


def test_a_backup_that_fails_with_the_new_spec_halts_the_rollout() -> None:
    stage = changed()
    stage.run()
    stage.mark_observed().mark_failed("ch.backup.web", CEILING)
    stage.run()
    assert (stage.bundle.status.rollout.phase, commands(stage)["primary"]) == ("stopped", OLD)
    assert stage.bundle.status.state == "broken"
    stage.mark_observed().change(a_job_entry(command=["newer"]))
    stage.run()
    assert (stage.bundle.status.rollout.phase, stage.bundle.status.state) == ("backup", "live")
    assert commands(stage) == {"backup": ("newer",), "primary": OLD}


def test_the_all_at_once_strategy_updates_both_replicas_together() -> None:
    stage = changed(update={"strategy": "allAtOnce"})
    stage.run()
    assert (commands(stage), stage.bundle.status.rollout.phase) == ({"backup": NEW, "primary": NEW}, "all")


def test_a_primary_that_is_down_is_updated_before_the_serving_backup() -> None:
    stage = changed()
    stage.job("ch.primary.web", "backoff", (False, "CrashLooping")).run()
    assert commands(stage) == {"backup": OLD, "primary": NEW}
    stage.all().run()
    assert commands(stage) == {"backup": NEW, "primary": NEW}


def test_a_change_that_needs_no_restart_updates_both_replicas_immediately() -> None:
    stage = BundleStage.of(resiliencePolicy={}).up()
    stage.change(a_job_entry(stopGraceSeconds=3)).run()
    assert {job.spec.stop_grace_seconds for job in stage.jobs.values()} == {3}
    assert stage.bundle.status.rollout.phase == "idle"


def test_a_bundle_restart_proceeds_one_replica_at_a_time() -> None:
    stage = BundleStage.of(resiliencePolicy={}).up()
    stage.change(restartedAt="2026-01-01T00:00:00Z").run()
    assert [stage.jobs[name].spec.restarted_at for name in ("ch.backup.web", "ch.primary.web")] == [1767225600.0, None]


def test_an_unschedulable_backup_is_reported_with_advice() -> None:
    """The advice is the same before and after the ready timeout."""
    stage = changed(update={"readyTimeoutSeconds": 60})
    stage.run()
    unfit = "no node fits: 1 node has 0 vCPU free, 1 needed"
    stage.mark_observed().job("ch.backup.web", "pending", (False, "NoFit"), unfit=unfit)
    stage.run()
    advice = "`rmctl why job/ch/backup/web` suggests a fix; with update.strategy allAtOnce, the primary does not wait"
    why = f"ch/backup/web is unschedulable: {unfit}. {advice}"
    held = f"1 of 2 jobs running, 1 waiting; the primary keeps its old spec until the backup is ready: {why}"
    assert stage.condition_tuple() == ("False", "NoFit", held)
    stage.now += 60
    stage.run()
    stalled = stage.condition_tuple("Stalled")
    assert stalled is not None
    assert stalled[2].startswith("ch/backup/web: not ready with the new spec within 1m")
    halt = stage.bundle.status.rollout.halt.message
    assert stage.condition_tuple() == ("False", "RolloutFailed", f"has halted: {halt}; 1 of 2 jobs unchanged; {held}")


def test_a_deletion_blocked_by_an_unresponsive_node_suggests_a_remedy() -> None:
    stage = BundleStage.of().up()
    stage.bundle = replace(stage.bundle, deletion_timestamp=stage.now)
    cause = "stopping on node-a, which is lost; waiting for it to return, or for `rmctl node lost node-a`"
    stage.job("ch.primary.web", "stopping", (False, "Deleting"), blocker=Blocker(reason="Deleting", message=cause))
    stage.jobs["ch.primary.web"] = replace(stage.jobs["ch.primary.web"], deletion_timestamp=stage.now)
    stage.run()
    ready = stage.condition_tuple()
    assert ready is not None
    remedy = (
        "ch/primary/web stopping on node-a, which is lost; waiting for it to return, or for `rmctl node lost node-a`"
    )
    assert ready[2] == f"is being deleted: 1 job left to stop; {remedy}"


def three_members(**update: Any) -> BundleStage:
    return BundleStage.of(a_job_entry(count=3), update=update).up()


def with_new_command(stage: BundleStage) -> list[str]:
    return [job.spec.job_name for job in stage.jobs.values() if job.spec.command == NEW]


def crash(stage: BundleStage, name: str, cause: ExitCause = "exited") -> BundleStage:
    last = LastExit(at=stage.now, code=1, ran_seconds=15, cause=cause)
    return stage.job(name, "backoff", (False, "Recovering"), consecutive_failures=1, last_exit=last)


def test_a_crash_of_an_updated_job_stalls_the_bundle_with_advice() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    decision = crash(stage.mark_observed(), "ch.primary.web").run()
    problem = "ch/primary/web: exit 1 after 15s"
    advice = "Apply a fix, roll back with `rmctl undo bundle/ch`, or continue anyway with `rmctl promote bundle/ch`"
    assert stage.condition_tuple("Stalled") == ("True", "RolloutFailed", f"{problem}; 2 of 3 jobs unchanged. {advice}")
    assert decision.events == (Event("RolloutFailed", problem, "Warning"),)


def test_a_stuck_job_halts_the_rollout_with_its_cause_but_without_its_remedy() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    stalled = condition("Stalled", True, "NoProgram", "not found. Check PATH on node-a. Install it")
    blocker = Blocker(reason="NoProgram", message="not found. Check PATH on node-a")
    stage.mark_observed().job("ch.primary.web", "pending", conditions=(stalled,), blocker=blocker)
    assert stage.run().events == (Event("RolloutFailed", f"ch/primary/web: {blocker.message}", "Warning"),)


def test_node_loss_does_not_halt_the_rollout() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    crash(stage.mark_observed(), "ch.primary.web", "nodeLost").run()
    assert stage.condition_tuple("Stalled") is None


def test_a_crash_in_a_new_bundle_does_not_halt_but_one_in_a_new_entry_does() -> None:
    stage = BundleStage.of()
    stage.run()
    crash(stage, "ch.primary.web").run()
    assert stage.condition_tuple("Stalled") is None
    stage.change(a_job_entry(), a_job_entry("db")).run()
    crash(stage.mark_observed(), "ch.primary.db").run()
    assert stage.bundle.status.rollout.halt == Halt(
        reason="Failed", job="ch.primary.db", message="ch/primary/db: exit 1 after 15s", group="db"
    )


def test_correcting_a_probe_ends_the_halt() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"], readiness={"tcp": 80}))
    stage.run()
    crash(stage.mark_observed(), "ch.primary.web", "probeFailed").run()
    stage.change(a_job_entry(count=3, command=["new"], readiness={"tcp": 8080})).run()
    assert (stage.condition_tuple("Stalled"), with_new_command(stage)) == (None, ["web"])


def test_a_crash_does_not_count_while_a_referenced_job_holds_a_permit() -> None:
    uses_db = {"env": {"DB": "${job.db.address}"}}
    stage = BundleStage.of(a_job_entry(**uses_db), a_job_entry("db")).up()
    stage.job("ch.primary.db", node="node-a")
    stage.neighbours = Peers({"ch": tuple(stage.jobs.values())}, {"node-a": "10.0.0.1"})
    stage.change(a_job_entry(command=["new"], **uses_db), a_job_entry("db")).run()
    stage.job("ch.primary.db", disruption=Permit(cause="move", since=stage.now, deadline=stage.now + 600, instance="i"))
    stage.neighbours = replace(stage.neighbours, jobs={"ch": tuple(stage.jobs.values())})
    crash(stage, "ch.primary.web").run()
    assert (with_new_command(stage), stage.bundle.status.rollout.halt) == (["web"], None)


def test_reloaded_files_are_rolled_out_one_job_at_a_time() -> None:
    stage = BundleStage.of(a_job_entry(count=3, files={"c": "one"}, reloadSignal="HUP")).up()
    stage.change(a_job_entry(count=3, files={"c": "two"}, reloadSignal="HUP")).run()
    assert [job.spec.files["c"].digest == digest_of("two") for job in stage.jobs.values()] == [True, False, False]


@pytest.mark.parametrize("fields", [{"runToCompletion": True}, {"schedule": {"cron": "0 * * * *"}}])
def test_a_rollout_does_not_wait_for_batch_or_cron_jobs(fields: dict[str, Any]) -> None:
    stage = BundleStage.of(a_job_entry(count=2, **fields), update={"minReadySeconds": 30}).up()
    stage.change(a_job_entry(count=2, command=["new"], **fields)).run()
    assert (with_new_command(stage), stage.bundle.status.rollout.phase) == (["web", "web-2"], "idle")


def test_a_job_that_is_waiting_for_a_permit_suspends_the_rollout() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    busy = Deferral(cause="update", reason="Busy", message="ch/primary/web-2 is moving")
    stage.mark_observed().job("ch.primary.web", "running", (False, "Busy"), deferred=busy, kept=True).run()
    assert stage.bundle.status.rollout.suspended == Suspension(reason="Busy", since=stage.now)


@pytest.mark.parametrize(
    ("update", "change", "expected"),
    [
        ({"canary": 1}, RolloutOrigin(), (5, 1)),
        ({"canary": 1}, RolloutOrigin(guarded=True), (30, 1)),
        ({"canary": 1, "onFailure": "undo"}, RolloutOrigin(), (30, 1)),
        ({"canary": 1, "onFailure": "undo"}, RolloutOrigin(undo=True), (0, 0)),
        ({"minReadySeconds": 0}, RolloutOrigin(guarded=True), (0, 0)),
    ],
)
def test_undo_settings_determine_the_rollout_policy_defaults(
    update: dict[str, Any], change: RolloutOrigin, expected: tuple[int, int]
) -> None:
    stage = three_members(**update)
    spec = stage.jobs["ch.primary.web"].spec
    policy = policy_of(stage.bundle, change, [(spec, spec.model_copy(update={"command": NEW}))])
    assert (policy.min_ready_seconds, policy.canary) == expected


def test_a_restart_skips_the_canary_pause_but_does_not_promote_a_paused_rollout() -> None:
    stage = three_members(canary=1).change(restartedAt="2026-01-01T00:00:00Z")
    for _ in range(4):
        stage.run()
        stage.all()
    assert stage.condition_tuple() == ("True", "AllRunning", "3 of 3 jobs running")
    stage.change(a_job_entry(count=3, command=["new"])).run()
    stage.all().change(restartedAt="2026-01-02T00:00:00Z").run()
    stage.all().run()
    paused = "1 of 3 jobs updated; paused after the canary on ch/primary/web: "
    paused += "run `rmctl promote bundle/ch` to continue"
    assert (with_new_command(stage), stage.condition_tuple()) == (["web"], ("False", "RollingOut", paused))


def test_a_rollout_started_by_an_older_release_continues() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    stored = Rollout(phase="primary", total=3, since=stage.now, target="0123456789abcdef")
    stage.bundle = replace(stage.bundle, status=stage.bundle.status.model_copy(update={"rollout": stored}))
    stage.mark_observed().job("ch.primary.web", "starting", (False, "Starting")).run()
    assert with_new_command(stage) == ["web"]
    stage.job("ch.primary.web").run()
    assert with_new_command(stage) == ["web", "web-2"]
