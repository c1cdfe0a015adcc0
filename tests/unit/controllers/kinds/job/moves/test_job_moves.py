"""Reconciling a migrating job: commands, allocations and status messages in each phase."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.kinds.migration import MigrationController, MigrationView
from rmctl.controllers.runtime.decision import Facts
from rmctl.placement.node import Spare
from rmctl.resources.kinds.drain import DRAIN_LABEL
from rmctl.resources.kinds.job import Move, MoveStep
from rmctl.resources.kinds.migration import MigrationSpec, MigrationStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.validation import Invalid, parse
from tests.support.job_situations import NEW, OLD, prepared
from tests.support.job_stage import JobStage, stage


@pytest.fixture
def moving() -> JobStage:
    """A job running on node-a, with a pending migration."""
    return stage("node-a", "node-b").up().migrate()


def phases(env: JobStage) -> list[str]:
    assert env.job.status.move is not None
    return [step.name for step in env.job.status.move.steps]


@pytest.mark.req("F302", "F313")
def test_the_target_is_prepared_while_the_old_instance_serves(moving):
    moving.run()
    assert phases(moving) == ["pending", "placing", "preparing"]
    assert {key: claim.node for key, claim in moving.allocations.items()} == {OLD: "node-a", NEW: "node-b"}
    assert "stop/1/1" not in moving.effects
    assert moving.effects["prepare/1/2"].target == "node-b"
    assert moving.condition_tuple() == ("True", "Moving", "is running on node-a, and is moving to node-b")


def test_the_new_instance_begins_only_once_the_old_one_has_ended(moving):
    prepared(moving)
    assert phases(moving)[-1] == "stoppingSource"
    assert "stop/1/1" in moving.effects
    assert "begin/1/2" not in moving.effects
    assert moving.condition_tuple() == ("False", "Stopping", "is stopping on node-a and will then start on node-b")
    moving.report("exited", OLD, code=0).run()
    assert moving.effects["begin/1/2"].target == "node-b"
    moving.respond("begin/1/2", "applied").report("running", NEW).run()
    assert phases(moving)[-1] == "startingTarget"
    moving.report("ready", NEW).run()
    assert phases(moving)[-1] == "done"
    assert list(moving.allocations) == [NEW]
    moving.reconcile_migrations().run()
    status = moving.job.status
    assert (status.move, status.node, status.attempt, status.instance_key) == (None, "node-b", 2, "primary@3f9c1e2a")
    assert (status.restarts.last_hour, status.restarts.failed, status.restarts.moved) == (0, 0, 1)
    assert moving.slots == {}


@pytest.mark.parametrize(("code", "why"), [(0, "the job has completed"), (1, "the job has failed")])
def test_finished_job_is_not_moved_and_the_reason_is_reported(code, why):
    env = stage("node-a", "node-b", requirements={"maxRestartsPerHour": 0}).up().ended(code=code)
    env.migrate().run()
    assert why in [event.message.rpartition(": ")[2] for event in env.events]


@pytest.mark.req("F383")
def test_each_migration_phase_emits_one_event(moving):
    reported = []

    def reconcile_migration() -> None:
        decision = MigrationController().decide(moving.migrations[0], MigrationView(moving.job), Facts(moving.now))
        moving.migrations[0] = replace(moving.migrations[0], status=decision.status)
        reported.extend(event.payload.get("phase", event.type) for event in decision.events)

    moving.run()
    reconcile_migration()
    reconcile_migration()
    moving.respond("prepare/1/2", "applied").report("prepared", NEW).run()
    reconcile_migration()
    moving.report("exited", OLD, code=0).run()
    moving.respond("begin/1/2", "applied").report("running", NEW).run()
    moving.report("ready", NEW).run()
    reconcile_migration()
    assert reported == ["pending", "placing", "preparing", "stoppingSource", "startingTarget", "MigrationCompleted"]


@pytest.mark.req("F325")
def test_an_abort_before_the_point_of_no_return_leaves_the_old_instance_alone(moving):
    moving.run()
    migration = moving.migrations.pop()
    moving.respond("prepare/1/2", "applied").report("prepared", NEW)
    moving.migrate(abort={"reason": "changed my mind"}).run()
    assert migration.name == moving.migrations[0].name
    assert phases(moving)[-1] == "aborted"
    assert "stop/1/2" in moving.effects
    assert "stop/1/1" not in moving.effects
    moving.report("exited", NEW, reason="stopped").reconcile_migrations().run()
    assert list(moving.allocations) == [OLD]
    assert moving.job.status.move is None
    assert moving.condition_tuple() == ("True", "Running", "is running on node-a")


@pytest.mark.req("F326")
def test_abort_after_the_point_of_no_return_is_ignored(moving):
    prepared(moving)
    moving.migrations.clear()
    moving.migrate(abort={"reason": "too late"}).run()
    assert phases(moving)[-1] == "stoppingSource"


@pytest.mark.req("F321", "F322")
def test_move_is_aborted_if_the_target_is_not_prepared_in_time(moving):
    moving.run()
    moving.after(601).run()
    move = moving.job.status.move
    assert (move.phase, move.reason) == ("aborted", "the new instance was not prepared in time")
    assert moving.condition_tuple()[:2] == ("True", "Running")


@pytest.mark.req("F323", "FA31")
def test_losing_both_instances_starts_a_new_one_without_counting_a_restart(moving):
    prepared(moving)
    moving.report("exited", NEW, reason="node restarted").report("exited", OLD, code=0).run()
    assert phases(moving)[-1] == "lost"
    status = moving.job.status
    assert (status.attempt, status.restarts.last_hour) == (3, 0)
    assert moving.effects["start/1/3"].kind == "StartJob"


@pytest.mark.req("F331", "F332", "FA33")
def test_rejected_target_aborts_the_move_and_keeps_the_job_running(moving):
    moving.run()
    moving.respond("prepare/1/2", "rejected", code="JOB_REJECTED_INVALID_SPEC", error="runAs: unknown").run()
    assert phases(moving)[-1] == "aborted"
    assert moving.job.status.move.reason == "the new instance ended: node-b rejected the start: runAs: unknown"
    assert moving.job.status.terminal is None
    assert moving.condition_tuple()[:2] == ("True", "Running")


def test_a_move_whose_prepare_command_was_cancelled_reports_why_it_was_cancelled(moving):
    moving.run()
    moving.migrations.clear()
    moving.respond("prepare/1/2", "rejected", code="cancelled", error="no longer wanted")
    moving.migrate(abort={"reason": "changed my mind"}).run()
    assert (moving.job.status.move.phase, moving.job.status.move.reason) == ("aborted", "changed my mind")


def test_old_instance_exiting_before_the_point_of_no_return_counts_as_a_failure(moving):
    moving.run()
    moving.respond("prepare/1/2", "applied").report("prepared", NEW).report(
        "exited", OLD, code=1, ran_seconds=3.0
    ).run()
    assert phases(moving)[-1] == "aborted"
    assert moving.job.status.restarts.failed == 1
    assert "stop/1/2" in moving.effects


@pytest.mark.req("F315")
def test_with_overlap_the_old_instance_stops_once_the_new_one_is_ready():
    env = stage("node-a", "node-b").up().migrate(strategy="overlap")
    env.run()
    assert phases(env) == ["pending", "placing", "preparing", "startingTarget"]
    env.respond("start/1/2", "applied").report("running", NEW).run()
    assert "stop/1/1" not in env.effects
    env.report("ready", NEW).run()
    assert phases(env)[-1] == "stoppingSource"
    assert "stop/1/1" in env.effects
    assert env.condition_tuple() == (
        "True",
        "Moving",
        "is running on node-b, and the old instance on node-a is stopping",
    )
    env.report("exited", OLD, code=0).run()
    assert phases(env)[-1] == "done"
    assert list(env.allocations) == [NEW]


@pytest.mark.req("F316", "F317", "F318", "F319")
def test_handover_relays_payloads_between_the_instances():
    env = stage("node-a", "node-b").up().migrate(strategy="handover")
    env.run()
    assert env.effects["start/1/2"].request["takesOver"] is True
    env.respond("start/1/2", "applied").report("running", NEW).run()
    assert phases(env)[-1] == "awaitingTarget"
    env.report("ready", NEW, handover="warm").run()
    assert env.effects["pause/1"].request["payload"] == "warm"
    assert "apply/1" not in env.effects
    env.respond("pause/1", "applied", ref="41").run()
    assert (env.effects["apply/1"].request["payload"], env.effects["apply/1"].target) == ("41", "node-b")
    assert "stop/1/1" not in env.effects
    env.respond("apply/1", "applied").run()
    assert "stop/1/1" in env.effects


@pytest.mark.req("FA30")
def test_a_paused_instance_resumes_once_the_target_has_ended():
    env = stage("node-a", "node-b").up().migrate(strategy="handover")
    env.run()
    env.respond("start/1/2", "applied").report("ready", NEW, handover="warm").run()
    env.respond("pause/1", "applied", ref="41").run()
    env.after(31).run()
    assert phases(env)[-1] == "aborted"
    assert "resume/1" not in env.effects
    assert env.effects["apply/1"].code == "cancelled"
    env.report("exited", NEW, reason="stopped").reconcile_migrations().run()
    assert env.effects["resume/1"].target == "node-a"
    assert env.job.status.move is not None
    env.respond("resume/1", "applied").run()
    assert env.job.status.move is None


@pytest.mark.req("F307")
def test_second_migration_is_rejected(moving):
    moving.run()
    moving.after(1).migrate("b81d07c4").run()
    moving.reconcile_migrations()
    first, second = moving.migrations
    assert (first.status.phase, second.status.phase) == ("preparing", "aborted")
    assert second.status.reason == "AlreadyMoving: migration/3f9c1e2a is already moving this job"


def test_a_job_is_prepared_while_the_other_replica_moves_and_stops_after_it(moving):
    prepared(moving.peer(permit="move"))
    assert phases(moving)[-1] == "preparing"
    assert moving.job.status.move.reason == "is waiting: ch/backup/web is moving and must be ready again first"
    assert (moving.job.status.disruption, moving.slots, moving.condition_tuple()[0]) == (None, {}, "True")
    moving.after(700).run()
    assert phases(moving)[-1] == "preparing", "the timeout is suspended"
    moving.peer().run()
    assert phases(moving)[-1] == "stoppingSource"
    assert (moving.job.status.disruption.cause, moving.slots["u-1"].taken) == ("move", True)


def test_a_job_is_prepared_while_the_pool_has_no_free_slot_and_holds_no_permit(moving):
    moving.slots["b"] = MoveSlot("b", Ref("job", "x.primary.web", "default"), "x", "primary", "local", taken=True)
    prepared(moving)
    assert (phases(moving)[-1], moving.job.status.disruption, moving.slots["u-1"].taken) == ("preparing", None, False)
    del moving.slots["b"]
    moving.run()
    assert phases(moving)[-1] == "stoppingSource"


def test_overlapping_move_takes_a_slot_only_after_its_target_has_booted():
    env = stage("node-a", "node-b").up().migrate(strategy="overlap")
    env.state("node-b", machine="m5.large of aws").run()
    assert (phases(env)[-1], env.slots, env.job.status.disruption) == ("preparing", {}, None)
    env.state("node-b", machine="").run()
    assert (phases(env)[-1], env.effects["start/1/2"].target) == ("startingTarget", "node-b")


def test_waiting_move_abandons_a_draining_target():
    env = stage("node-a", "node-b").up().migrate().peer(permit="move")
    prepared(env).node("node-c").fleet.put_node(replace(env.fleet.node("node-b"), no_schedule=("draining",)))
    env.run()
    assert (env.job.status.move.target_node, env.effects["stop/1/2"].target) == ("node-c", "node-b")


def test_move_reports_why_its_target_cannot_be_prepared(moving):
    moving.run()
    moving.respond("prepare/1/2", "pending", error="secret s has no key k").run()
    assert moving.job.status.move.reason == "cannot start on node-b yet: secret s has no key k"


@pytest.mark.req("F369")
def test_rejected_target_is_reported_like_any_rejected_start(moving):
    moving.run()
    moving.respond("prepare/1/2", "rejected", code="NO_PROGRAM", error="no such program").run()
    rejections = [event.message for event in moving.events if event.type == "JobRejected"]
    assert (phases(moving)[-1], rejections) == ("aborted", ["node-b: NO_PROGRAM: no such program"])


def test_spec_change_aborts_the_move_and_restarts_the_job(moving):
    moving.run()
    moving.spec(command=["other"]).run()
    assert phases(moving)[-1] == "aborted"
    assert "stop/1/1" in moving.effects
    assert moving.job.status.run_generation == 2


def test_spec_change_after_the_point_of_no_return_is_deferred_until_the_move_ends():
    env = stage("node-a", "node-b").up().migrate(strategy="overlap")
    env.run()
    env.respond("start/1/2", "applied").report("ready", NEW).run()
    env.spec(command=["other"]).run()
    assert phases(env)[-1] == "stoppingSource"
    assert env.condition_tuple() == (
        "False",
        "Stopping",
        "is running on node-b with its old spec: it will restart after its move",
    )
    env.report("exited", OLD, code=0).run()
    assert phases(env)[-1] == "done"
    assert "stop/1/2" in env.effects
    assert env.job.status.run_generation == 2


LAST_READY = "it is the last ready job, and ch/backup/web is not ready; use --force to proceed with downtime"


def test_move_waits_for_the_other_replica(moving):
    moving.peer(ready=False).run()
    assert "job/ch/backup/web" in moving.job.status.wait.on
    assert moving.job.status.move.reason == f"is waiting: {LAST_READY}"
    moving.after(60).run()
    assert (phases(moving), list(moving.allocations)) == (["pending"], [OLD])
    moving.peer().run()
    assert phases(moving)[-1] == "preparing"


def test_a_job_is_not_interrupted_while_its_other_replica_is_down(moving):
    """The move is aborted at the placement timeout, so that it cannot happen unexpectedly much later."""
    moving.peer(ready=False, phase="dropped").run()
    assert moving.job.status.move.reason == f"is waiting: {LAST_READY}"
    moving.after(29).run()
    assert phases(moving) == ["pending"]
    moving.after(1).run()
    assert (phases(moving)[-1], moving.job.status.move.reason) == ("aborted", LAST_READY)
    assert not moving.effects.keys() & {"stop/1/1", "prepare/1/2"}


def test_a_move_releases_its_target_if_the_other_replica_fails_before_the_old_instance_stops(moving):
    moving.run()
    moving.peer(ready=False).respond("prepare/1/2", "applied").report("prepared", NEW).run()
    assert phases(moving) == ["pending"]
    assert moving.effects.keys() & {"stop/1/1", "stop/1/2"} == {"stop/1/2"}
    moving.report("exited", NEW).run()
    assert list(moving.allocations) == [OLD]


def test_a_move_holds_no_target_while_the_job_that_it_waits_for_is_unschedulable(moving):
    moving.peer(ready=False, phase="pending", permit="eviction").run()
    assert (phases(moving), moving.job.status.deferred.reason) == (["pending"], "Busy")


@pytest.mark.parametrize(
    ("spec", "urgent"),
    [
        ({"force": True, "reason": "the disk fails"}, False),
        ({"strategy": "overlap"}, False),
        ({}, True),
    ],
    ids=["forced", "without a gap", "its instance is reclaimed"],
)
def test_forced_overlapping_or_urgent_move_proceeds_while_the_other_replica_is_down(spec, urgent):
    env = stage("node-a", "node-b").up().migrate(**spec)
    env.urgent = frozenset({"node-a"} if urgent else ())
    env.peer(ready=False).run()
    if "prepare/1/2" in env.effects:
        prepared(env)
    assert phases(env)[-1] in ("stoppingSource", "startingTarget")


def test_a_forced_move_needs_a_reason():
    with pytest.raises(Invalid, match="force: requires a reason"):
        parse(MigrationSpec, {"job": "ch/primary/web", "force": True}, path="spec")


@pytest.mark.req("F303")
def test_move_to_an_unschedulable_pinned_target_is_aborted():
    env = stage("node-a", "node-b", requirements={"requiredCapacity": 3}).up()
    env.fleet.put_node(replace(env.fleet.node("node-b"), no_schedule=("cordoned",)))
    env.migrate(targetNodeId="node-b").run()
    assert phases(env) == ["pending", "placing"]
    assert "node-b is cordoned" in env.job.status.move.reason
    env.after(31).run()
    assert phases(env)[-1] == "aborted"


def test_a_move_that_has_not_begun_ends_with_its_drain(moving):
    moving.migrations[0] = replace(moving.migrations[0], labels={DRAIN_LABEL: "d-1"})
    moving.abandoned = frozenset({moving.migrations[0].name})
    moving.run()
    assert (moving.job.status.move.phase, moving.job.status.move.reason) == ("aborted", "the drain of node-a has ended")


def test_next_move_waits_until_an_aborted_move_is_cleaned_up(moving):
    moving.run()
    first = moving.migrations.pop()
    moving.respond("prepare/1/2", "applied").report("prepared", NEW)
    moving.migrate(abort={"reason": "changed my mind"}).run()
    moving.reconcile_migrations().migrate(name="0a0b0c0d").run()
    assert (moving.job.status.move.migration, moving.job.status.move.refused) == (first.name, ())
    moving.report("exited", NEW, reason="stopped").run()
    assert moving.job.status.move.migration == "0a0b0c0d"


def test_move_is_recorded_in_the_jobs_events(moving):
    prepared(moving)
    moving.report("exited", OLD, code=0).run()
    moving.respond("begin/1/2", "applied").report("ready", NEW).run()
    assert "moved from node-a to node-b by migration/3f9c1e2a" in [event.message for event in moving.events]


@pytest.mark.req("FA19")
def test_co_located_jobs_move_together():
    env = stage("node-a", "node-b", coLocateWith=["log"])
    env.sibling("ch.primary.log", on="node-a", coLocateWith=["web"], requirements={"requiredCapacity": 3})
    env.up().migrate()
    env.siblings[0] = replace(env.siblings[0], node="node-a")
    env.run()
    assert env.job.status.move.reason.startswith("is waiting for a node: must share a node with ch/primary/log")
    env.siblings[0] = replace(env.siblings[0], is_moving=True)
    env.run()
    assert phases(env)[-1] == "preparing"
    env.respond("prepare/1/2", "applied").report("prepared", NEW).run()
    assert phases(env)[-1] == "preparing"
    assert "stop/1/1" not in env.effects
    env.siblings[0] = replace(env.siblings[0], move=a_move("stopThenStart", "preparing"))
    env.run()
    assert phases(env)[-1] == "stoppingSource"


def a_move(strategy: str, phase: str, *, ready: bool = True) -> Move:
    """The move of a co-located job."""
    step = MoveStep(name=phase, started_at=0.0)
    return Move(migration="other", number=1, strategy=strategy, steps=(step,), source_node="node-a", ready=ready)


def grouped(strategy: str) -> JobStage:
    """A job that moves together with `log`."""
    env = stage("node-a", "node-b", coLocateWith=["log"])
    env.sibling("ch.primary.log", on="node-a", coLocateWith=["web"])
    env.up().migrate(strategy=strategy)
    env.siblings[0] = replace(env.siblings[0], node="node-a", is_moving=True)
    env.run()
    return env


def test_handover_waits_until_co_located_jobs_are_ready():
    env = grouped("handover")
    env.respond("start/1/2", "applied").report("ready", NEW, handover="warm").run()
    assert phases(env)[-1] == "awaitingTarget"
    assert "pause/1" not in env.effects
    env.siblings[0] = replace(env.siblings[0], move=a_move("overlap", "startingTarget"))
    env.run()
    assert phases(env)[-1] == "cutover"
    assert "pause/1" in env.effects


def test_move_waits_for_the_handover_of_a_co_located_job():
    env = grouped("overlap")
    env.siblings[0] = replace(env.siblings[0], move=a_move("handover", "cutover"))
    env.respond("start/1/2", "applied").report("ready", NEW).run()
    assert phases(env)[-1] == "startingTarget"
    env.siblings[0] = replace(env.siblings[0], node="node-b")
    env.run()
    assert phases(env)[-1] == "stoppingSource"


@pytest.mark.parametrize("peer_fields", [{"node": "node-b"}, {"move": a_move("handover", "cutover")}])
def test_move_cannot_be_aborted_once_a_co_located_job_is_leaving(peer_fields):
    env = grouped("overlap")
    env.siblings[0] = replace(env.siblings[0], move=a_move("handover", "awaitingTarget"))
    env.respond("start/1/2", "applied").report("ready", NEW).run()
    env.siblings[0] = replace(env.siblings[0], **peer_fields)
    env.migrations.clear()
    env.migrate(abort={"reason": "too late"}).run()
    assert phases(env)[-1] != "aborted"


def test_move_is_aborted_if_a_co_located_job_stays():
    env = grouped("handover")
    env.respond("start/1/2", "applied").report("ready", NEW, handover="warm").run()
    env.siblings[0] = replace(env.siblings[0], is_moving=False)
    env.run()
    assert phases(env)[-1] == "aborted"


@pytest.mark.req("FA19")
def test_target_must_fit_the_whole_group():
    env = stage("node-a", "node-b", coLocateWith=["log"])
    env.node("node-a", vcpu=6)
    env.sibling("ch.primary.log", on="node-a", coLocateWith=["web"], requirements={"requiredCapacity": 4})
    env.up().migrate()
    env.siblings[0] = replace(env.siblings[0], node="node-a", is_moving=True)
    env.run()
    assert "4 vCPU free, 5 needed" in env.job.status.move.reason


def test_move_completes_and_reports_a_new_instance_that_is_not_ready_in_time(moving):
    prepared(moving)
    moving.report("exited", OLD, code=0).run()
    moving.respond("begin/1/2", "applied").report("running", NEW).after(121).run()
    move = moving.job.status.move
    assert (move.phase, move.reason) == ("done", "it is not ready there yet")
    assert move.target_unready


@pytest.mark.parametrize(("phase", "expected"), [("done", True), ("aborted", None)])
def test_an_unready_target_is_recognized_in_a_status_of_an_earlier_release(phase, expected):
    stored = {"strategy": "stopThenStart", "reason": "it is not ready there yet"}
    steps = [{"name": phase, "startedAt": "2026-01-01T00:00:00Z"}]
    assert Move.model_validate({**stored, "migration": "m", "number": 1, "steps": steps}).target_unready is expected
    assert MigrationStatus.model_validate({**stored, "phase": phase}).target_unready is expected


def test_unschedulable_pinned_target_does_not_block_a_drain():
    env = stage("node-a", "node-b", "node-c", requirements={"requiredCapacity": 3}).up()
    env.fleet.put_node(replace(env.fleet.node("node-b"), no_schedule=("cordoned",)))
    env.migrate(targetNodeId="node-b").run()
    assert phases(env)[-1] == "placing"
    env.fleet.put_node(replace(env.fleet.node("node-a"), no_schedule=("draining",)))
    env.run()
    assert env.job.status.move.target_node == "node-c"


@pytest.mark.req("F336", "F337")
def test_second_move_starts_from_the_target_of_the_first(moving):
    prepared(moving)
    moving.report("exited", OLD, code=0).run()
    moving.respond("begin/1/2", "applied").report("ready", NEW).run()
    moving.reconcile_migrations().run()
    moving.after(60).migrate("b81d07c4").run()
    move = moving.job.status.move
    assert (move.number, move.source, move.source_node, move.target_node) == (2, NEW, "node-b", "node-a")
    assert moving.effects["prepare/1/3"].request["instanceKey"] == "primary@b81d07c4"


@pytest.mark.req("FA32")
def test_ready_new_instance_takes_over_from_a_crashed_old_one():
    env = stage("node-a", "node-b").up().migrate(strategy="overlap")
    env.run()
    env.respond("start/1/2", "applied").report("ready", NEW).report("exited", OLD, code=1, ran_seconds=9.0).run()
    status = env.job.status
    assert (phases(env)[-1], status.node, status.restarts.failed) == ("done", "node-b", 0)
    assert list(env.allocations) == [NEW]


@pytest.mark.req("F222", "F304", "F311", "F312", "FA34")
def test_only_an_exclusive_reservation_keeps_a_spare_from_a_moving_job():
    for spare, override, placed in (
        (Spare(("other",), exclusive=True), False, False),
        (Spare(("other",), exclusive=True), True, True),
        (Spare(("other",)), False, True),
    ):
        env = stage("node-a", onLaunch="avoidSpare").up()
        env.node("spare", spare=spare)
        env.migrate(overrideReservation=override).run()
        assert (env.job.status.move.target_node == "spare") is placed


@pytest.mark.req("FA29")
@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        ("stopThenStart", "pending placing preparing stoppingSource startingTarget done"),
        ("overlap", "pending placing preparing startingTarget stoppingSource done"),
        ("handover", "pending placing preparing startingTarget awaitingTarget cutover stoppingSource done"),
    ],
)
def test_the_phases_of_each_strategy(strategy, expected):
    env = stage("node-a", "node-b").up().migrate(strategy=strategy)
    env.run()
    key = "prepare/1/2" if strategy == "stopThenStart" else "start/1/2"
    env.respond(key, "applied").report("prepared" if strategy == "stopThenStart" else "running", NEW).run()
    if strategy == "handover":
        env.report("ready", NEW, handover="warm").run()
        env.respond("pause/1", "applied", ref="41").run()
        env.respond("apply/1", "applied")
    elif strategy == "overlap":
        env.report("ready", NEW)
    env.run()
    env.report("exited", OLD, code=0).run()
    if strategy == "stopThenStart":
        env.respond("begin/1/2", "applied").report("ready", NEW).run()
    assert phases(env) == expected.split()


@pytest.mark.req("F308")
def test_job_status_shows_the_current_and_target_nodes(moving):
    """The status describes the old instance until its stop command is sent, and the new instance after that."""
    places = []
    for step in (moving.run, lambda: prepared(moving)):
        step()
        status = moving.job.status
        places.append((status.node, status.instance_id, status.instance_key, status.migration, status.move.target_node))
    assert places == [
        ("node-a", OLD, "primary", "3f9c1e2a", "node-b"),
        ("node-b", NEW, "primary@3f9c1e2a", "3f9c1e2a", "node-b"),
    ]


@pytest.mark.req("F320")
@pytest.mark.parametrize(
    ("strategy", "outcome"),
    [
        ("stopThenStart", ("done", "")),
        ("overlap", ("done", "")),
        ("handover", ("aborted", "the new instance did not connect to its socket and offer to take over in time")),
    ],
)
def test_only_a_handover_needs_the_jobs_cooperation(strategy, outcome):
    env = stage("node-a", "node-b").up().migrate(strategy=strategy)
    env.run()
    if strategy == "stopThenStart":
        prepared(env).report("exited", OLD, code=0).run()
        env.respond("begin/1/2", "applied")
    else:
        env.respond("start/1/2", "applied")
    env.report("ready", NEW).run()
    if strategy == "overlap":
        env.report("exited", OLD, code=0).run()
    env.after(600).run()
    assert env.job.status.move is not None
    assert (env.job.status.move.phase, env.job.status.move.reason) == outcome


@pytest.mark.req("F301")
def test_unknown_strategy_is_rejected():
    with pytest.raises(Invalid, match=r"strategy: .*stopThenStart.*overlap.*handover"):
        parse(MigrationSpec, {"job": "a/primary/b", "strategy": "fast"})
