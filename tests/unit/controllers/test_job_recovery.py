"""Job recovery after an instance exits, a start is rejected, or a node stops responding."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.changes import Release, Reserve
from rmctl.placement import Spare
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import NO_PROGRAM
from tests.support.job_stage import START, Stage, a_job, a_pool_resource, begun, crash, stage

REFUSAL = "JOB_REJECTED_NO_CAPACITY"


def test_failure_is_counted_and_the_allocation_is_held_until_the_next_start() -> None:
    on = stage().up()
    on.told("exited", code=3, ran_seconds=2.5)
    decision = on.run()
    status = on.job.status
    assert (status.phase, status.attempt, status.node, status.next_start_at) == ("backoff", 2, "node-a", START + 5)
    assert (decision.claims, decision.requeue_after) == ((), 5)
    assert (status.restarts.failed, status.restarts.last_hour, status.restarts.ceiling) == (1, 0, 6)
    assert on.said() == (
        "False",
        "Recovering",
        "is restarting: exit 3 after 2.5s, next start at 13:46:45Z. 0 of 6 restarts used.",
    )
    assert on.said("Unschedulable") == ("False", "Placed", "node-a, capacity kept for the next start")
    assert [(e.type, e.severity, e.message) for e in decision.events] == [("JobUpdated", "Warning", "exit 3")]
    assert status.last_exit is not None
    assert (status.last_exit.code, status.last_exit.node, status.last_exit.attempt) == (3, "node-a", 1)


@pytest.mark.req("F124", "F125", "FA15")
def test_first_recovery_uses_another_node_and_swaps_allocations_in_one_decision() -> None:
    on = stage().up().ended()
    decision = on.after(5).run()
    release, reserve = decision.claims
    assert release == Release("u-1.1.1")
    assert isinstance(reserve, Reserve)
    assert (reserve.allocation.id, reserve.allocation.node) == ("u-1.1.2", "node-b")
    assert [e.key for e in decision.effects] == ["start/1/2"]
    assert (on.job.status.restarts.last_hour, on.job.status.excluded_node) == (1, None)


@pytest.mark.req("F157")
def test_job_restarts_on_the_same_node_if_no_other_fits() -> None:
    """On a full fleet, the next instance needs the capacity of the dead one."""
    on = Stage(a_job(requirements={"requiredCapacity": 4})).node("node-a").up().ended()
    on.after(5).run()
    assert on.job.status.node == "node-a"


def test_later_recoveries_may_use_the_node_again() -> None:
    on = stage().up()
    crash(on)
    assert on.job.status.node == "node-b"
    crash(on)
    assert on.job.status.node == "node-a"


@pytest.mark.req("F135", "F136")
def test_backoff_grows_while_a_job_keeps_failing() -> None:
    on = stage(requirements={"maxRestartsPerHour": 50}).up()
    assert [crash(on) for _ in range(7)] == [5, 10, 20, 40, 60, 60, 60]


@pytest.mark.req("F135")
def test_backoff_resets_after_ten_minutes_of_running() -> None:
    on = stage(requirements={"maxRestartsPerHour": 50}).up()
    assert [crash(on), crash(on), crash(on, ran=600.0), crash(on)] == [5, 10, 5, 10]


def test_two_consecutive_failures_are_a_crash_loop() -> None:
    on = stage().up()
    crash(on)
    assert on.condition("CrashLooping") is None
    on.ended(code=1)
    assert on.said("CrashLooping") == ("True", "RepeatedExit", "2 failures in a row, the last: exit 1")
    assert on.said() == (
        "False",
        "CrashLooping",
        "keeps crashing: exit 1 after 2.5s, next start at 13:46:55Z. 1 of 6 restarts used.",
    )
    on.after(10).run()
    begun(on)
    assert on.said("CrashLooping") == ("False", "Running", "2 failures in a row, the last: exit 1")


@pytest.mark.req("F129", "F131", "F139", "FA9")
def test_job_fails_permanently_when_it_exceeds_the_restart_limit() -> None:
    on = stage(requirements={"maxRestartsPerHour": 2}).up()
    crash(on)
    on.ended()
    looping = "keeps crashing: exit 1 after 2.5s, next start at 13:46:55Z. 1 of 2 restarts used"
    assert on.said() == ("False", "CrashLooping", f"{looping}: one more exit breaks bundle/ch.")
    on.after(10).run()
    begun(on)
    on.told("exited", code=1, ran_seconds=2.5)
    decision = on.run()
    message = "exit 1; all 2 restarts of the last hour are used (13:46:45Z, 13:46:55Z)"
    assert on.job.status.terminal == f"RestartCeiling: {message}"
    assert (on.job.status.phase, on.allocations) == ("dropped", {})
    assert on.said() == ("False", "Dropped", f"is given up: {message}")
    assert on.said("Stalled") == (
        "True",
        "RestartCeiling",
        f"{message}. Fix the cause, then re-apply the bundle or run `rmctl restart bundle/ch`",
    )
    assert [e.type for e in decision.events] == ["JobUpdated"]


@pytest.mark.req("F148")
def test_permanently_failed_job_is_not_restarted() -> None:
    on = stage(requirements={"maxRestartsPerHour": 0}).up().ended()
    on.settle()
    on.after(100)
    decision = on.settle()
    assert (decision.effects, decision.claims, on.job.status.phase) == ((), (), "dropped")


@pytest.mark.req("F144", "FA10", "F370")
def test_non_essential_job_is_dropped_at_its_restart_limit() -> None:
    on = stage(requirements={"maxRestartsPerHour": 0, "essential": False}).up()
    on.told("exited", code=1)
    assert [(e.type, e.message) for e in on.run().events] == [
        ("JobUpdated", "exit 1"),
        ("JobDropped", "exit 1; its restart limit is 0"),
    ]


@pytest.mark.req("F132")
def test_restart_older_than_an_hour_does_not_count() -> None:
    on = stage(requirements={"maxRestartsPerHour": 1}).up()
    crash(on)
    on.after(3601)
    assert crash(on, ran=3600.0) == 5
    assert (on.job.status.restarts.last_hour, on.job.status.restarts.failed) == (1, 2)


def test_hourly_restart_count_expires_automatically() -> None:
    on = stage().up()
    crash(on)
    decision = on.settle()
    assert decision.requeue_after is not None
    on.after(decision.requeue_after).settle()
    assert (on.job.status.restarts.last_hour, on.settle().requeue_after) == (0, None)


@pytest.mark.req("F73", "F130")
@pytest.mark.parametrize(
    ("own", "policy", "flat", "ceiling"), [(1, 2, 3, 1), (None, 2, 3, 2), (None, None, 3, 3), (None, None, None, 6)]
)
def test_most_specific_restart_limit_applies(
    own: int | None, policy: int | None, flat: int | None, ceiling: int
) -> None:
    on = stage(requirements={} if own is None else {"maxRestartsPerHour": own})
    fields = {} if flat is None else {"maxRestartsPerHour": flat}
    policies = {} if policy is None else {"failurePolicies": {"avoidSpare": {"maxRestartsPerHour": policy}}}
    on.pool = a_pool_resource(**fields, **policies)
    on.run()
    assert on.job.status.restarts.ceiling == ceiling


@pytest.mark.req("F126", "F138", "F370")
def test_a_drop_job_is_never_placed_again_and_never_counted() -> None:
    on = stage(requirements={"onRuntimeFailure": "drop"}).up()
    on.told("exited", code=1)
    decision = on.run()
    assert on.job.status.terminal == "Dropped: exit 1; onRuntimeFailure is drop"
    assert (on.job.status.restarts.failed, on.job.status.restarts.ceiling, on.allocations) == (0, None, {})
    assert [e.type for e in decision.events] == ["JobUpdated", "JobDropped"]


@pytest.mark.req("F145", "F146", "FA10", "F370", "F422")
def test_invalid_spec_rejection_is_terminal_and_reports_the_agents_error() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "rejected", code="JOB_REJECTED_INVALID_SPEC", error="workingDir is a file")
    decision = on.run()
    assert (on.job.status.terminal, on.job.status.phase) == ("InvalidSpec: workingDir is a file", "dropped")
    assert decision.claims == (Release("u-1.1.1"),)
    assert [e.type for e in decision.events] == ["JobRejected", "JobDropped"]
    assert on.settle().effects == ()
    stalled = on.said("Stalled")
    assert stalled is not None
    assert stalled[:2] == ("True", "InvalidSpec")


@pytest.mark.req("FA14", "F369")
def test_other_rejections_are_retried_elsewhere_after_five_seconds_and_not_counted() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "rejected", code=REFUSAL, error="0.5 of 2 vcpu free")
    decision = on.run()
    assert (decision.claims, decision.requeue_after) == ((Release("u-1.1.1"),), 5)
    assert on.said() == (
        "False",
        "Starting",
        "is placed again: node-a refused the start: 0.5 of 2 vcpu free, next start at 13:46:45Z",
    )
    (event,) = decision.events
    assert (event.type, event.message) == ("JobRejected", f"node-a: {REFUSAL}: 0.5 of 2 vcpu free")
    assert event.payload == {"node": "node-a", "code": REFUSAL}
    on.after(5).run()
    assert (on.job.status.node, on.job.status.attempt, on.job.status.restarts.at) == ("node-b", 2, ())


def test_only_node_is_retried_after_a_rejection() -> None:
    on = stage("node-a")
    on.run()
    on.answer("start/1/1", "rejected", code=REFUSAL, error="no room").run()
    decision = on.after(5).run()
    assert on.said("Unschedulable") == (
        "True",
        "NoFit",
        "no node fits: 1 node is excluded: refused the start: no room",
    )
    assert decision.requeue_after == 5
    on.after(5).run()
    assert on.job.status.node == "node-a"


@pytest.mark.req("F78", "F77")
def test_bundle_change_resets_restart_history_without_restarting_the_job() -> None:
    on = stage(requirements={"maxRestartsPerHour": 1}).up()
    crash(on)
    on.spec(historyGeneration=2).settle()
    assert (on.job.status.restarts.at, on.job.status.restarts.failed) == ((), 1)
    assert on.said() == ("True", "Running", "runs on node-b")


@pytest.mark.req("F77")
def test_bundle_change_clears_a_terminal_failure() -> None:
    on = stage(requirements={"maxRestartsPerHour": 0}).up().ended()
    on.spec(historyGeneration=2).run()
    assert (on.job.status.terminal, on.job.status.phase) == (None, "starting")


def test_restart_clears_a_terminal_failure_and_starts_a_new_run() -> None:
    on = stage(requirements={"maxRestartsPerHour": 0}).up().ended()
    on.spec(restartedAt="1970-01-12T13:50:00Z")
    assert [e.key for e in on.run().effects] == ["start/2/1"]


@pytest.mark.req("F143", "F147", "FA11")
def test_broken_bundle_stops_placement_but_keeps_running_jobs() -> None:
    on = stage().up()
    on.spec(placingStopped=True)
    assert (on.settle().effects, on.said()) == ((), ("True", "Running", "runs on node-a"))
    on.ended()
    assert (on.job.status.phase, on.allocations) == ("pending", {})
    assert on.said() == ("False", "Broken", "is not placed: bundle/ch is broken. `rmctl why bundle/ch` names the cause")
    assert on.settle().requeue_after is None


@pytest.mark.req("F148", "F422")
def test_broken_bundle_cancels_a_pending_restart() -> None:
    on = stage().up().ended()
    on.spec(placingStopped=True).settle()
    assert (on.job.status.next_start_at, on.allocations) == (None, {})
    on.after(60).settle()
    assert on.said() == ("False", "Broken", "is not placed: bundle/ch is broken. `rmctl why bundle/ch` names the cause")


def test_rejected_start_enqueues_the_node() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "rejected", code=REFUSAL, error="no room")
    assert Ref("node", "node-a") in on.run().wake


@pytest.mark.req("F134")
def test_recovery_on_a_spare_keeps_the_restart_history() -> None:
    """The history is kept because the spare was not launched for this job."""
    on = stage("node-a", requirements={"onRuntimeFailure": "preferSpare"}).up()
    on.ended()
    restarts = on.job.status.restarts
    on.node("node-s", spare=Spare()).after(5).run()
    begun(on)
    assert on.job.status.node == "node-s"
    assert on.job.status.restarts.at == (on.now,)
    assert on.job.status.restarts.failed == restarts.failed == 1


@pytest.mark.req("F137")
def test_backoff_of_one_job_does_not_delay_another() -> None:
    """The two jobs share a fleet and a bundle, but back off independently."""
    first = stage().up()
    second = Stage(a_job(name="ch.primary.side", uid="u-2", jobName="side"), fleet=first.fleet, nodes=first.nodes)
    second.sibling("ch.primary.web", on=None)
    second.up()
    for _ in range(3):
        crash(first)
    first.ended()
    assert first.job.status.next_start_at == first.now + 40
    second.now = first.now
    second.ended()
    assert second.job.status.next_start_at == second.now + 5
    second.after(5).run()
    assert (second.job.status.phase, first.job.status.phase) == ("starting", "backoff")


MISSING = "tool: No such file or directory"


def lacks_program(on: Stage) -> str:
    """Reject the pending start with NO_PROGRAM, advance to the next placement, and return the rejecting node."""
    status = on.job.status
    assert status.node is not None
    on.answer(f"start/{status.run_generation}/{status.attempt}", "rejected", code=NO_PROGRAM, error=MISSING)
    on.run()
    on.after(5).run()
    return status.node


@pytest.mark.req("FA14")
def test_service_returns_to_its_node_if_the_next_node_lacks_its_executable() -> None:
    on = stage().up()
    home = on.job.status.node
    on.ended()
    on.after(5).run()
    assert lacks_program(on) != home
    begun(on)
    assert (on.job.status.node, on.said()) == (home, ("True", "Running", f"runs on {home}"))
    assert (on.job.status.restarts.failed, on.job.status.terminal) == (1, None)


@pytest.mark.req("FA14")
def test_executable_missing_on_every_node_stalls_the_job_and_is_retried_after_five_minutes() -> None:
    on = stage()
    on.run()
    assert {lacks_program(on), lacks_program(on)} == {"node-a", "node-b"}
    problem = f"{MISSING} on node-a, node-b. Install what is missing on one of them; "
    problem += "`rmctl restart ch/primary/web` tries again at once"
    assert on.said("Stalled") == ("True", "NoProgram", problem)
    assert on.said() == ("False", "NoProgram", f"cannot start: {problem}")
    assert on.job.blocker_for("NoProgram") == f"{MISSING} on node-a, node-b"
    assert on.cited[-1].message == "noProgram"
    on.after(280).run()
    assert on.job.status.phase == "pending"
    on.after(20).run()
    begun(on)
    assert (on.job.status.phase, on.said("Stalled"), on.job.status.restarts.failed) == ("running", None, 0)


def test_job_waits_for_a_full_node_that_has_its_executable() -> None:
    on = stage().sibling("ch.primary.big", on="node-b", requirements={"requiredCapacity": 4})
    on.run()
    assert lacks_program(on) == "node-a"
    assert (on.condition("Stalled"), on.job.status.phase) == (None, "pending")
    ready = on.said()
    assert ready is not None
    assert (ready[1], MISSING in ready[2]) == ("NoFit", True)


def test_clock_jump_neither_expires_restarts_nor_delays_a_start() -> None:
    """The clock jumps a day ahead and then back. Each jump triggers one reconcile."""
    day = 86_400
    on = stage(requirements={"maxRestartsPerHour": 2}).up()
    crash(on)
    for jump in (day, -day):
        on.clock_set_at = on.now + jump
        on.after(jump).run()
        assert len(on.job.status.restarts.at) == 1
        if jump > 0:
            on.ended()
    assert on.job.status.next_start_at is not None
    assert on.job.status.next_start_at - on.now <= 60
    on.after(60).run()
    begun(on).ended()
    assert (on.job.status.terminal or "").startswith("RestartCeiling")


def test_restarts_expire_an_hour_after_a_clock_jump() -> None:
    on = stage().up()
    crash(on)
    on.clock_set_at = on.now + 86_400
    on.after(86_400).run()
    on.after(3601).run()
    assert on.job.status.restarts.at == ()
