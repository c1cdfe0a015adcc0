"""Handovers: the status while the output is paused, failures after the position is stored, and updates."""

from __future__ import annotations

import pytest

from rmctl.resources import conditions
from rmctl.resources.names import job_display_name
from rmctl.resources.records.effect import NOT_CONNECTED
from tests.support.controllers_bundle import BundleStage
from tests.support.job_stage import JobStage, stage

OLD, NEW = "u-1.1.1", "u-1.1.2"
PAUSED = "is running on node-a, but its output is paused until "


def pausing(cause: str = "migration", **spec: object) -> JobStage:
    """A job on node-a whose new instance on node-b has offered to take over."""
    env = stage(migrationStrategy="handover", **spec).up()
    (env.migrate() if cause == "migration" else env.spec(env={"VERSION": "2"})).run()
    env.respond("start/1/2", "applied").report("ready", NEW, handover="warm").run()
    return env


def paused(cause: str = "migration", **spec: object) -> JobStage:
    env = pausing(cause, **spec)
    env.respond("pause/1", "applied", ref="41").run()
    return env


def phase(env: JobStage) -> str:
    assert env.job.status.move is not None
    return env.job.status.move.phase


def stopped(env: JobStage) -> list[str]:
    return [effect.request["instance"] for effect in env.effects.values() if effect.kind == "StopJob"]


either_cause = pytest.mark.parametrize("cause", ["migration", "update"])


@either_cause
def test_the_job_is_not_ready_from_the_pause_command_until_the_takeover(cause):
    env = pausing(cause)
    expected = ("False", "OutputPaused", f"{PAUSED}the new instance on node-b takes over")
    assert (env.condition_tuple(), env.job.status.kept) == (expected, False)
    env.respond("pause/1", "applied", ref="41").run()
    assert env.condition_tuple() == expected
    env.respond("apply/1", "applied").run()
    assert env.condition_tuple()[0] == "True"


@either_cause
def test_an_aborted_handover_says_what_would_release_the_output(cause):
    env = paused(cause, onDisconnect="hold").state("node-b", connected=False, silent=True)
    env.after(31).run()
    message = (
        f"{PAUSED}node-b returns, because the new instance there may have taken over. "
        "If that machine is down for good, run `rmctl node lost node-b`"
    )
    assert (phase(env), env.condition_tuple()) == ("aborted", ("False", "OutputPaused", message))
    env.state("node-b", lost=True).reconcile_migrations().run()
    assert env.condition_tuple("Stalled") == ("True", "OutputPaused", message)
    env.state("node-b", connected=True, silent=False, lost=False).run()
    assert env.condition_tuple() == ("False", "OutputPaused", f"{PAUSED}the new instance on node-b has stopped")
    env.report("exited", NEW, cause="stopped").run()
    assert env.condition_tuple() == ("False", "OutputPaused", f"{PAUSED}the agent on node-a resumes it")
    env.respond("resume/1", "applied").run()
    assert env.condition_tuple()[1] == ("Running" if cause == "migration" else "ReplacementFailed")
    assert OLD not in stopped(env)


@either_cause
@pytest.mark.parametrize("on_disconnect", ["stop", "hold"])
def test_an_abort_before_the_position_is_sent_resumes_without_the_new_instance(cause, on_disconnect):
    env = pausing(cause, onDisconnect=on_disconnect).state("node-b", connected=False, silent=True)
    env.after(31).run()
    assert (phase(env), env.condition_tuple()[2]) == ("aborted", f"{PAUSED}the agent on node-a resumes it")
    env.respond("pause/1", "applied", ref="41").respond("resume/1", "applied").run()
    assert env.condition_tuple()[1] == ("Running" if cause == "migration" else "ReplacementFailed")
    assert "apply/1" not in env.effects


def test_a_pause_that_ends_with_the_loss_of_the_node_says_so_and_is_not_stalled():
    env = paused().state("node-b", connected=False, silent=True)
    env.after(31).run()
    assert env.condition_tuple()[2].startswith(f"{PAUSED}node-b returns or is declared lost,")
    env.state("node-b", lost=True).run()
    assert ("resume/1" in env.effects, env.condition("Stalled")) == (True, None)


def test_an_instance_that_became_ready_during_the_move_is_paused_with_a_permit():
    env = stage(migrationStrategy="handover").up().report("ready", ready=False).migrate()
    env.run()
    assert env.job.status.disruption is None
    env.report("ready", OLD, ready=True).respond("start/1/2", "applied").report("ready", NEW, handover="warm").run()
    assert (phase(env), env.job.status.disruption.instance) == ("cutover", OLD)


@pytest.mark.parametrize(("strategy", "disruptive"), [("handover", "cutover"), ("overlap", "stoppingSource")])
def test_an_instance_that_became_ready_during_the_move_waits_for_the_other_replica(strategy, disruptive):
    env = stage(migrationStrategy=strategy).up().report("ready", ready=False).migrate()
    env.run()
    env.report("ready", OLD, ready=True).peer(permit="update")
    env.respond("start/1/2", "applied").report("ready", NEW, handover="warm" if strategy == "handover" else None)
    env.after(3600).run()
    assert (env.job.status.disruption, env.job.status.deferred.reason) == (None, "Busy")
    assert (stopped(env), "pause/1" in env.effects) == ([], False)
    env.peer().run()
    assert (phase(env), env.job.status.deferred) == (disruptive, None)


def test_a_rejected_pause_leaves_the_job_ready():
    env = pausing()
    env.respond("pause/1", "rejected", code="HANDOVER_NO_ANSWER", error="it did not pause").run()
    assert (phase(env), env.condition_tuple()[:2]) == ("aborted", ("True", "Running"))


@either_cause
@pytest.mark.parametrize("end", ["crash", "node loss"])
def test_the_move_goes_forward_if_the_old_instance_ends_after_its_position_is_stored(cause, end):
    env = pausing(cause).respond("pause/1", "applied", ref="41")
    if end == "crash":
        env.report("exited", OLD, code=None, signal=9).run()
    else:
        env.state("node-a", connected=False, silent=True, lost=True).run()
    assert (phase(env), env.effects["apply/1"].request["payload"]) == ("stoppingSource", "41")
    assert env.condition_tuple()[:2] == ("False", "OutputPaused")
    env.respond("apply/1", "applied").run()
    status = env.job.status
    assert (phase(env), status.instance_id, status.restarts.failed, stopped(env)) == ("done", NEW, 0, [])
    assert env.condition_tuple() == ("True", "Running", "is running on node-b")


@either_cause
def test_the_permit_is_kept_until_the_new_instance_has_taken_over_from_a_dead_one(cause):
    env = paused(cause)
    env.report("exited", OLD, code=1).run()
    assert env.job.status.disruption is not None
    env.respond("apply/1", "applied").run()
    assert env.job.status.disruption is None


def test_the_job_restarts_if_the_new_instance_never_takes_over_from_a_dead_one():
    env = paused()
    env.report("exited", OLD, code=1).run()
    env.after(60).run()
    assert (phase(env), env.job.status.move.reason) == ("lost", "the new instance did not take over in time")
    assert stopped(env) == [NEW]


@pytest.mark.parametrize("request_", ["abort", "new spec", "restart"])
def test_nothing_interrupts_a_handover_once_its_position_is_stored(request_):
    env = paused().reconcile_migrations()
    assert conditions.find(env.migrations[0].status.conditions, "Abortable").reason == "PastPointOfNoReturn"
    if request_ == "abort":
        env.migrations.clear()
        env.migrate(abort={"reason": "too late"})
    else:
        env.spec(**({"env": {"VERSION": "2"}} if request_ == "new spec" else {"restartedAt": "2026-01-01T00:00:00Z"}))
    env.run()
    assert (phase(env), stopped(env), env.effects["apply/1"].state) == ("cutover", [], "pending")
    env.respond("apply/1", "applied").run()
    assert stopped(env) == [OLD]


def test_a_position_that_is_read_after_the_deadline_is_still_handed_over():
    env = pausing().respond("pause/1", "applied", ref="41")
    env.after(35).run()
    assert (phase(env), "apply/1" in env.effects) == ("cutover", True)


def test_a_migration_whose_old_instance_died_does_not_claim_that_the_job_stayed():
    env = pausing()
    env.report("exited", OLD, code=1).run()
    status = env.reconcile_migrations().migrations[0].status
    assert (status.source_ended, conditions.find(status.conditions, "Stalled").message) == (
        True,
        "was aborted: the old instance ended first; the job is no longer running on node-a",
    )


def test_an_update_hands_the_position_to_an_instance_with_the_new_spec():
    env = stage(migrationStrategy="handover").up()
    env.spec(env={"VERSION": "2"}).run()
    request = env.effects["start/1/2"].request
    assert (request["takesOver"], request["spec"]["env"]) == (True, {"VERSION": "2"})
    assert env.job.status.deferred.message == "waiting for the new instance to take over"
    env = paused("update")
    assert (env.effects["apply/1"].request["payload"], stopped(env)) == ("41", [])
    env.respond("apply/1", "applied").run()
    env.report("exited", OLD, code=0).settle()
    assert (env.job.status.move, env.condition_tuple()) == (None, ("True", "Running", "is running on node-b"))


def test_an_update_keeps_its_move_while_the_old_node_is_silent():
    env = paused("update")
    env.state("node-a", connected=False, silent=True).run()
    env.respond("apply/1", "applied").run()
    assert (env.job.status.instance_id, stopped(env)) == (NEW, [OLD])


def test_an_update_stops_first_with_a_warning_if_no_other_node_fits():
    env = stage("node-a", migrationStrategy="handover").up()
    env.spec(env={"VERSION": "2"}).run()
    assert (stopped(env), [event.message for event in env.events if event.severity == "Warning"]) == (
        [OLD],
        ["is restarting without a handover, so its output will pause and its position will be lost"],
    )


def test_an_update_replaces_an_instance_that_has_never_used_its_socket():
    env = pausing("update")
    env.respond("pause/1", "rejected", code=NOT_CONNECTED, error="it has not connected").run()
    assert (sorted(stopped(env)), env.job.status.run_generation) == ([OLD, NEW], 2)


def test_an_update_is_not_retried_if_the_old_instance_does_not_pause():
    env = pausing("update")
    env.respond("pause/1", "rejected", code="HANDOVER_NO_ANSWER", error="it did not pause").run()
    env.report("exited", NEW, cause="stopped").run()
    env.respond("resume/1", "applied").settle()
    message = "it did not pause. To update it without its position, run `rmctl restart ch/primary/web`"
    assert (env.condition_tuple("Stalled"), stopped(env)) == (("True", "ReplacementFailed", message), [NEW])
    env.spec(restartedAt="2026-01-01T00:00:00Z").run()
    assert OLD in stopped(env)


def test_a_bundle_names_its_paused_job():
    env = BundleStage.of().up()
    (name,) = env.jobs
    env.job(name, ready=(False, "OutputPaused"), message=f"{PAUSED}node-b returns").run()
    message = f"0 of 1 job running; {job_display_name(name)} {PAUSED}node-b returns"
    assert env.condition_tuple() == ("False", "OutputPaused", message)
