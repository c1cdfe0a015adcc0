"""Bundle rollouts: the backup is updated first, and the primary once the backup is ready."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.bundle.view import Neighbours
from rmctl.controllers.rollout_jobs import policy_of
from rmctl.controllers.undo_rules import Change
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
    on = BundleStage.of(resiliencePolicy={}, **fields).up()
    return on.change(a_job_entry(command=["new"]))


def commands(on: BundleStage) -> dict[str, tuple[str, ...] | None]:
    return {job.spec.role: job.spec.command for job in on.jobs.values()}


NEW, OLD = ("new",), ("sleep", "1000")


def test_the_primary_is_updated_only_after_the_backup_is_ready() -> None:
    on = changed()
    on.run()
    assert commands(on) == {"backup": NEW, "primary": OLD}
    assert on.bundle.status.rollout.phase == "backup"
    assert on.said() == ("False", "RollingOut", "0 of 2 jobs run the new spec")
    assert (on.run().children, commands(on)) == ((), {"backup": NEW, "primary": OLD})
    on.seen().job("ch.backup.web")
    on.run()
    assert commands(on) == {"backup": NEW, "primary": NEW}
    assert on.bundle.status.rollout.phase == "primary"
    on.job("ch.primary.web").run()
    assert (on.bundle.status.rollout.phase, on.said()) == ("idle", ("True", "AllRunning", "2 of 2 jobs run"))


def test_available_does_not_flap_during_a_rollout() -> None:
    on = changed()
    for _ in range(3):
        on.run()
        assert on.said("Available") == ("True", "PrimaryRunning", "the primary copy runs")


def test_a_backup_that_is_not_ready_in_time_halts_the_rollout() -> None:
    on = changed(update={"readyTimeoutSeconds": 60})
    assert on.run().requeue_after == 60
    on.seen().job("ch.backup.web", "starting", (False, "Starting"))
    on.now += 60
    on.run()
    assert (on.bundle.status.rollout.phase, commands(on)["primary"]) == ("stopped", OLD)
    stalled = on.said("Stalled")
    assert stalled is not None
    assert stalled[:2] == ("True", "RolloutFailed")
    assert stalled[2].startswith("ch/backup/web: not ready with the new spec within 1m: said by its controller; 1 of 2")


def test_a_backup_that_fails_with_the_new_spec_halts_the_rollout() -> None:
    on = changed()
    on.run()
    on.seen().given_up("ch.backup.web", CEILING)
    on.run()
    assert (on.bundle.status.rollout.phase, commands(on)["primary"]) == ("stopped", OLD)
    assert on.bundle.status.state == "broken"
    on.seen().change(a_job_entry(command=["newer"]))
    on.run()
    assert (on.bundle.status.rollout.phase, on.bundle.status.state) == ("backup", "live")
    assert commands(on) == {"backup": ("newer",), "primary": OLD}


def test_the_all_at_once_strategy_updates_both_replicas_together() -> None:
    on = changed(update={"strategy": "allAtOnce"})
    on.run()
    assert (commands(on), on.bundle.status.rollout.phase) == ({"backup": NEW, "primary": NEW}, "all")


def test_a_primary_that_is_down_is_updated_before_the_serving_backup() -> None:
    on = changed()
    on.job("ch.primary.web", "backoff", (False, "CrashLooping")).run()
    assert commands(on) == {"backup": OLD, "primary": NEW}
    on.all().run()
    assert commands(on) == {"backup": NEW, "primary": NEW}


def test_a_change_that_needs_no_restart_updates_both_replicas_immediately() -> None:
    on = BundleStage.of(resiliencePolicy={}).up()
    on.change(a_job_entry(stopGraceSeconds=3)).run()
    assert {job.spec.stop_grace_seconds for job in on.jobs.values()} == {3}
    assert on.bundle.status.rollout.phase == "idle"


def test_a_bundle_restart_proceeds_one_replica_at_a_time() -> None:
    on = BundleStage.of(resiliencePolicy={}).up()
    on.change(restartedAt="2026-01-01T00:00:00Z").run()
    assert [on.jobs[name].spec.restarted_at for name in ("ch.backup.web", "ch.primary.web")] == [1767225600.0, None]


def test_an_unschedulable_backup_is_reported_with_advice() -> None:
    """The message is the same before and after the ready timeout."""
    on = changed(update={"readyTimeoutSeconds": 60})
    on.run()
    unfit = "no node fits: 1 node has 0 vcpu free, 1 needed"
    on.seen().job("ch.backup.web", "pending", (False, "NoFit"), unfit=unfit)
    on.run()
    advice = (
        "`rmctl why job/ch/backup/web` suggests a way out; under update.strategy allAtOnce the primary does not wait"
    )
    why = f"ch/backup/web has no place: {unfit}. {advice}"
    held = f"1 of 2 jobs run, 1 waits; the primary keeps its old spec until the backup is ready: {why}"
    assert on.said() == ("False", "NoFit", held)
    on.now += 60
    on.run()
    stalled = on.said("Stalled")
    assert stalled is not None
    assert stalled[2].startswith("ch/backup/web: not ready with the new spec within 1m")
    assert on.said() == ("False", "NoFit", held)


def test_a_deletion_blocked_by_an_unresponsive_node_suggests_a_remedy() -> None:
    on = BundleStage.of().up()
    on.bundle = replace(on.bundle, deletion_timestamp=on.now)
    cause = "stops on node-a, which is lost; waits for its return, or for `rmctl node lost node-a`"
    on.job("ch.primary.web", "stopping", (False, "Deleting"), blocker=Blocker(reason="Deleting", message=cause))
    on.jobs["ch.primary.web"] = replace(on.jobs["ch.primary.web"], deletion_timestamp=on.now)
    on.run()
    ready = on.said()
    assert ready is not None
    remedy = "ch/primary/web stops on node-a, which is lost; waits for its return, or for `rmctl node lost node-a`"
    assert ready[2] == f"is being deleted: 1 job left to stop; {remedy}"


def three(**update: Any) -> BundleStage:
    return BundleStage.of(a_job_entry(count=3), update=update).up()


def with_new_command(on: BundleStage) -> list[str]:
    return [job.spec.job_name for job in on.jobs.values() if job.spec.command == NEW]


def crash(on: BundleStage, name: str, cause: ExitCause = "exited") -> BundleStage:
    last = LastExit(at=on.now, code=1, ran_seconds=15, cause=cause)
    return on.job(name, "backoff", (False, "Recovering"), consecutive_failures=1, last_exit=last)


def test_a_crash_of_an_updated_job_stalls_the_bundle_with_advice() -> None:
    on = three().change(a_job_entry(count=3, command=["new"]))
    on.run()
    decision = crash(on.seen(), "ch.primary.web").run()
    problem = "ch/primary/web: exit 1 after 15s"
    advice = "Apply a fix, go back with `rmctl undo bundle/ch`, or continue anyway with `rmctl promote bundle/ch`"
    assert on.said("Stalled") == ("True", "RolloutFailed", f"{problem}; 2 of 3 jobs unchanged. {advice}")
    assert decision.events == (Event("RolloutFailed", problem, "Warning"),)


def test_a_stuck_job_halts_the_rollout_with_its_cause_but_without_its_remedy() -> None:
    on = three().change(a_job_entry(count=3, command=["new"]))
    on.run()
    stalled = condition("Stalled", True, "NoProgram", "not found. Check PATH on node-a. Install it")
    blocker = Blocker(reason="NoProgram", message="not found. Check PATH on node-a")
    on.seen().job("ch.primary.web", "pending", conditions=(stalled,), blocker=blocker)
    assert on.run().events == (Event("RolloutFailed", f"ch/primary/web: {blocker.message}", "Warning"),)


def test_node_loss_does_not_halt_the_rollout() -> None:
    on = three().change(a_job_entry(count=3, command=["new"]))
    on.run()
    crash(on.seen(), "ch.primary.web", "nodeLost").run()
    assert on.said("Stalled") is None


def test_a_crash_in_a_new_bundle_does_not_halt_but_one_in_a_new_entry_does() -> None:
    on = BundleStage.of()
    on.run()
    crash(on, "ch.primary.web").run()
    assert on.said("Stalled") is None
    on.change(a_job_entry(), a_job_entry("db")).run()
    crash(on.seen(), "ch.primary.db").run()
    assert on.bundle.status.rollout.halt == Halt(
        reason="Failed", job="ch.primary.db", message="ch/primary/db: exit 1 after 15s"
    )


def test_correcting_a_probe_ends_the_halt() -> None:
    on = three().change(a_job_entry(count=3, command=["new"], readiness={"tcp": 80}))
    on.run()
    crash(on.seen(), "ch.primary.web", "probeFailed").run()
    on.change(a_job_entry(count=3, command=["new"], readiness={"tcp": 8080})).run()
    assert (on.said("Stalled"), with_new_command(on)) == (None, ["web"])


def test_a_crash_does_not_count_while_a_referenced_job_holds_a_permit() -> None:
    uses_db = {"env": {"DB": "${job.db.address}"}}
    on = BundleStage.of(a_job_entry(**uses_db), a_job_entry("db")).up()
    on.job("ch.primary.db", node="node-a")
    on.neighbours = Neighbours({"ch": tuple(on.jobs.values())}, {"node-a": "10.0.0.1"})
    on.change(a_job_entry(command=["new"], **uses_db), a_job_entry("db")).run()
    on.job("ch.primary.db", disruption=Permit(cause="move", since=on.now, deadline=on.now + 600, instance="i"))
    on.neighbours = replace(on.neighbours, jobs={"ch": tuple(on.jobs.values())})
    crash(on, "ch.primary.web").run()
    assert (with_new_command(on), on.bundle.status.rollout.halt) == (["web"], None)


def test_reloaded_files_are_rolled_out_one_job_at_a_time() -> None:
    on = BundleStage.of(a_job_entry(count=3, files={"c": "one"}, reloadSignal="HUP")).up()
    on.change(a_job_entry(count=3, files={"c": "two"}, reloadSignal="HUP")).run()
    assert [job.spec.files["c"].digest == digest_of("two") for job in on.jobs.values()] == [True, False, False]


@pytest.mark.parametrize("fields", [{"runToCompletion": True}, {"schedule": {"cron": "0 * * * *"}}])
def test_a_rollout_does_not_wait_for_batch_or_cron_jobs(fields: dict[str, Any]) -> None:
    on = BundleStage.of(a_job_entry(count=2, **fields), update={"minReadySeconds": 30}).up()
    on.change(a_job_entry(count=2, command=["new"], **fields)).run()
    assert (with_new_command(on), on.bundle.status.rollout.phase) == (["web", "web-2"], "idle")


def test_a_job_that_is_waiting_for_a_permit_suspends_the_rollout() -> None:
    on = three().change(a_job_entry(count=3, command=["new"]))
    on.run()
    busy = Deferral(cause="update", reason="Busy", message="ch/primary/web-2 is moving")
    on.seen().job("ch.primary.web", "running", (False, "Busy"), deferred=busy, kept=True).run()
    assert on.bundle.status.rollout.suspended == Suspension(reason="Busy", since=on.now)


@pytest.mark.parametrize(
    ("update", "change", "expected"),
    [
        ({"canary": 1}, Change(), (0, 1)),
        ({"canary": 1}, Change(guarded=True), (30, 1)),
        ({"canary": 1, "onFailure": "undo"}, Change(), (30, 1)),
        ({"canary": 1, "onFailure": "undo"}, Change(undo=True), (0, 0)),
        ({"minReadySeconds": 0}, Change(guarded=True), (0, 0)),
    ],
)
def test_undo_settings_determine_the_rollout_policy_defaults(
    update: dict[str, Any], change: Change, expected: tuple[int, int]
) -> None:
    on = three(**update)
    spec = on.jobs["ch.primary.web"].spec
    policy = policy_of(on.bundle, change, [(spec, spec.model_copy(update={"command": NEW}))])
    assert (policy.min_ready_seconds, policy.canary) == expected


def test_a_restart_skips_the_canary_pause_but_does_not_promote_a_paused_rollout() -> None:
    on = three(canary=1).change(restartedAt="2026-01-01T00:00:00Z")
    for _ in range(4):
        on.run()
        on.all()
    assert on.said() == ("True", "AllRunning", "3 of 3 jobs run")
    on.change(a_job_entry(count=3, command=["new"])).run()
    on.all().change(restartedAt="2026-01-02T00:00:00Z").run()
    on.all().run()
    paused = "1 of 3 jobs run the new spec; paused after the canary on ch/primary/web: "
    paused += "`rmctl promote bundle/ch` continues"
    assert (with_new_command(on), on.said()) == (["web"], ("False", "RollingOut", paused))


def test_a_rollout_started_by_an_older_release_continues() -> None:
    on = three().change(a_job_entry(count=3, command=["new"]))
    on.run()
    stored = Rollout(phase="primary", total=3, since=on.now, target="0123456789abcdef")
    on.bundle = replace(on.bundle, status=on.bundle.status.model_copy(update={"rollout": stored}))
    on.seen().job("ch.primary.web", "starting", (False, "Starting")).run()
    assert with_new_command(on) == ["web"]
    on.job("ch.primary.web").run()
    assert with_new_command(on) == ["web", "web-2"]
