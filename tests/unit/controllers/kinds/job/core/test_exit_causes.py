"""An instance's exit cause takes precedence over its exit code in deciding what happens next."""

from __future__ import annotations

from typing import get_args

import pytest

from rmctl.controllers.kinds.job.core.restart_policy import RULES
from rmctl.resources.kinds.job import LastExit
from rmctl.resources.records.exits import ExitCause
from tests.support.job_situations import NEW, OLD, prepared
from tests.support.job_stage import START, JobStage, complete_start, crash, stage

DROP = {"onRuntimeFailure": "drop"}
NO_RESTARTS = {"maxRestartsPerHour": 0}


def outcome(harness: JobStage) -> tuple[object, ...]:
    """Return the phase, the exit cause, and the failed and lost restart counts."""
    status = harness.job.status
    assert status.last_exit is not None
    return status.phase, status.last_exit.cause, status.restarts.failed, status.restarts.lost


def test_every_cause_has_a_rule() -> None:
    assert RULES.keys() == set(get_args(ExitCause))


@pytest.mark.parametrize(
    ("cause", "phase", "failed", "lost"),
    [
        ("exited", "completed", 0, 0),
        ("probeFailed", "backoff", 1, 0),
        ("outOfMemory", "backoff", 1, 0),
        ("shimLost", "backoff", 1, 0),
        ("nodeLost", "starting", 0, 1),
        ("fenced", "starting", 0, 1),
        ("internalError", "backoff", 0, 0),
        ("nodeShutdown", "starting", 0, 0),
        ("engineRestarted", "starting", 0, 0),
        ("stopped", "starting", 0, 0),
    ],
)
def test_exit_code_0_completes_only_a_job_that_exited_on_its_own(cause, phase, failed, lost) -> None:
    assert outcome(stage().up().ended(code=0, cause=cause)) == (phase, cause, failed, lost)


@pytest.mark.parametrize(
    ("cause", "phase"),
    [
        ("probeFailed", "dropped"),
        ("nodeLost", "dropped"),
        ("fenced", "dropped"),
        ("internalError", "backoff"),
        ("nodeShutdown", "starting"),
        ("engineRestarted", "starting"),
    ],
)
def test_only_failures_and_losses_count_against_the_restart_limit(cause, phase) -> None:
    assert stage(requirements=NO_RESTARTS).up().ended(code=0, cause=cause).job.status.phase == phase


@pytest.mark.parametrize(
    ("cause", "phase"),
    [
        ("nodeShutdown", "dropped"),
        ("internalError", "dropped"),
        ("stopped", "dropped"),
        ("engineRestarted", "starting"),
    ],
)
def test_a_service_with_drop_is_restarted_only_after_an_engine_restart(cause, phase) -> None:
    assert stage(requirements=DROP).up().ended(code=0, cause=cause).job.status.phase == phase


def test_internal_errors_back_off_without_counting_as_failures() -> None:
    harness = stage(requirements=NO_RESTARTS).up()
    assert [crash(harness, code=None, cause="internalError") for _ in range(6)] == [5, 10, 20, 40, 60, 60]
    assert crash(harness, code=None, cause="internalError", ran=600) == 5
    harness.ended(code=None, cause="internalError", reason="internal error in rmctl's shim: KeyError")
    status = harness.job.status
    assert (status.consecutive_failures, status.restarts.last_hour, harness.condition("CrashLooping")) == (0, 0, None)
    assert harness.condition_tuple()[1] == "Recovering"
    assert harness.condition_tuple()[2].endswith("This does not count against its restart limit.")


@pytest.mark.parametrize(
    ("reason", "code", "cause"),
    [
        ("", 0, "exited"),
        ("it left 1 process in the background, which rmctl stopped", 0, "exited"),
        ("stopped as asked", 0, "stopped"),
        ("a newer instance took over", 0, "stopped"),
        ("this instance is no longer needed", 0, "stopped"),
        ("cut off from the server", 0, "fenced"),
        ("container engine restarted", 0, "engineRestarted"),
        ("node restarted", None, "nodeLost"),
        ("lost with its agent's memory", None, "nodeLost"),
        ("its shim was killed", None, "shimLost"),
        ("internal error in rmctl's shim: KeyError", None, "internalError"),
        ("not ready within 5 s: connection refused", 0, "probeFailed"),
        ("no longer alive: exit 1", 0, "probeFailed"),
        ("over its 64 MiB of memory", None, "outOfMemory"),
        ("out of memory (64 MiB)", 137, "outOfMemory"),
        ("killed, probably out of memory (64 MiB)", 137, "outOfMemory"),
        ("out of memory (64 MiB)", 0, "exited"),
    ],
)
def test_an_old_agents_exit_reason_is_mapped_to_a_cause(reason, code, cause) -> None:
    assert outcome(stage().up().ended(code=code, reason=reason))[1] == cause


@pytest.mark.parametrize(
    ("reason", "cause"), [("lost with a", "nodeLost"), ("lost with a, whose machine was taken away", "reclaimed")]
)
def test_a_status_stored_without_a_cause_gets_one(reason, cause) -> None:
    assert LastExit.model_validate({"at": START, "reason": reason}).cause == cause


def test_an_eviction_is_recorded_with_its_stop_and_keeps_its_cause() -> None:
    harness = stage(requirements=NO_RESTARTS).up().state("node-a", silent=True)
    harness.ending = {"node-a": harness.now}
    assert [effect.key for effect in harness.run().effects] == ["stop/1/1"]
    assert outcome(harness) == ("stopping", "evicted", 0, 0)
    harness.after(1).report("exited", OLD, code=0, cause="stopped").run()
    complete_start(harness)
    assert outcome(harness) == ("running", "evicted", 0, 0)
    assert (harness.job.status.node, harness.job.status.last_exit.code, harness.job.status.restarts.moved) == (
        "node-b",
        0,
        1,
    )


@pytest.mark.parametrize(("rule", "phase"), [("replace", "starting"), ("stop", "stopping"), ("hold", "stopping")])
def test_only_replace_leaves_a_terminating_machine_as_soon_as_it_disconnects(rule, phase) -> None:
    harness = stage(onDisconnect=rule).up().state("node-a", connected=False, terminating_since=START)
    harness.ending = {"node-a": START}
    harness.run()
    assert outcome(harness) == (phase, "evicted", 0, 0)


def test_an_instance_that_started_fenced_is_awaited_on_a_terminating_machine_after_a_switch_to_replace() -> None:
    harness = stage(onDisconnect="stop").up().spec(onDisconnect="replace")
    harness.state("node-a", connected=False, terminating_since=START).ending = {"node-a": START}
    harness.run()
    assert outcome(harness) == ("stopping", "evicted", 0, 0)
    harness.state("node-a", silent=True, lost=True).run()
    assert outcome(harness) == ("starting", "evicted", 0, 0)


def test_a_job_whose_machine_was_terminated_before_its_reconcile_was_evicted_not_lost() -> None:
    harness = stage(requirements=NO_RESTARTS).up().state("node-a", silent=True, lost=True, abandoned=True)
    harness.ending = {"node-a": harness.now}
    harness.run()
    assert outcome(harness) == ("starting", "evicted", 0, 0)


@pytest.mark.parametrize(("requirements", "phase"), [(DROP, "dropped"), (NO_RESTARTS, "starting")])
def test_a_lost_move_follows_the_failure_policy(requirements, phase) -> None:
    harness = prepared(stage(requirements=requirements).up().migrate())
    harness.report("exited", NEW, cause="nodeLost").report("exited", OLD, code=0, cause="stopped").run()
    assert outcome(harness) == (phase, "moveLost", 0, 0)
    assert ("start/1/3" in harness.effects) == (phase == "starting")
