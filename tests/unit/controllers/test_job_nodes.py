"""What happens to a job when its node stops responding, is lost, or returns."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Release, Reserve
from tests.support.job_stage import Stage, begun, crash, stage


def silent(on: Stage, name: str = "node-a") -> Stage:
    return on.state(name, silent=True, connected=False, silent_since=on.now)


def lost(on: Stage, name: str = "node-a") -> Stage:
    silent(on, name)
    return on.state(name, lost=True)


def test_silent_node_only_sets_readiness_to_unknown() -> None:
    on = silent(stage().up())
    decision = on.run()
    assert on.said() == ("Unknown", "NodeSilent", "runs on node-a, which has been silent since 13:46:40Z")
    assert (decision.claims, decision.effects, on.job.status.phase) == ((), (), "running")


@pytest.mark.req("F277", "F419", "FA7")
def test_job_on_a_lost_node_is_rescheduled_immediately() -> None:
    on = lost(stage().up())
    decision = on.run()
    assert [type(c) for c in decision.claims] == [Release, Reserve]
    status = on.job.status
    assert (status.node, status.attempt, status.restarts.lost, status.restarts.failed) == ("node-b", 2, 1, 0)
    assert status.restarts.at == (on.now,)
    assert [e.message for e in decision.events] == ["lost with node-a", "node-b of 2 nodes, tier local"]


def test_backoff_after_node_loss_reports_the_loss_not_the_previous_exit() -> None:
    on = stage("node-a", "node-b").up()
    crash(on)
    on.settle()
    on.after(5).run()
    on.up()
    where = on.job.status.node
    lost(on.after(7), where).settle()
    ready = on.said()
    assert ready is not None
    assert ready[2].startswith(f"is restarting: lost with {where} after 7s, next start at ")
    assert on.job.status.last_exit is not None
    assert (on.job.status.last_exit.node, on.job.status.last_exit.signal) == (where, None)


def test_stale_instance_is_stopped_when_a_lost_node_returns() -> None:
    on = lost(stage().up())
    on.run()
    begun(on)
    assert on.settle().effects == ()
    on.state("node-a", silent=False, lost=False, connected=True)
    decision = on.run()
    assert [(e.kind, e.key, e.target) for e in decision.effects] == [("StopJob", "stop/1/1", "node-a")]
    assert (on.said(), on.settle().effects) == (("True", "Running", "runs on node-b"), ())


def test_job_that_fits_nowhere_else_resumes_when_its_lost_node_returns() -> None:
    on = lost(stage("node-a").up())
    decision = on.run()
    assert (decision.claims, on.job.status.attempt, on.job.status.phase) == ((), 1, "pending")
    assert (on.job.status.node, on.job.status.instance_id) == (None, "u-1.1.1")
    assert on.said() == ("False", "NoFit", "waits for a place: no node fits: 1 node is unreachable")
    assert [e.type for e in decision.events] == ["JobUpdated", "PlacementFailed"]
    assert [e.type for e in on.after(30).run().events] == ["PlacementFailed"]
    on.state("node-a", silent=False, lost=False, connected=True).run()
    assert on.said() == ("True", "Running", "runs on node-a")
    assert (on.job.status.attempt, on.job.status.restarts.lost, on.job.status.waiting_since) == (1, 0, None)


def test_job_stops_waiting_for_its_lost_node_when_another_node_fits() -> None:
    on = lost(stage("node-a").up())
    on.run()
    on.node("node-b").after(10).run()
    assert (on.job.status.node, on.job.status.attempt, on.job.status.restarts.lost) == ("node-b", 2, 1)


def test_on_disconnect_stop_treats_the_instance_on_a_lost_node_as_ended() -> None:
    on = lost(stage("node-a", onDisconnect="stop").up())
    on.run()
    assert (on.job.status.attempt, on.allocations) == (2, {})


def test_on_disconnect_hold_waits_for_the_node_or_an_operator() -> None:
    on = lost(stage(onDisconnect="hold").up())
    decision = on.settle()
    assert (decision.claims, on.job.status.attempt) == ((), 1)
    assert on.said() == (
        "Unknown",
        "NodeSilent",
        "runs on node-a, which is lost; waits for its return, or for `rmctl node lost node-a`",
    )
    assert on.job.blocker_for("NodeSilent") == "is lost; waits for its return, or for `rmctl node lost node-a`"
    on.state("node-a", given_up=True).run()
    assert (on.job.status.node, on.job.status.restarts.lost, on.job.status.blocker) == ("node-b", 1, None)


@pytest.mark.req("F128", "FA6")
def test_a_drop_job_lost_with_its_node_is_dropped() -> None:
    on = lost(stage(requirements={"onRuntimeFailure": "drop"}).up())
    on.run()
    assert on.job.status.terminal == "Dropped: lost with node-a; onRuntimeFailure is drop"


def test_pending_start_on_a_lost_node_is_cancelled() -> None:
    on = stage()
    on.run()
    lost(on)
    decision = on.run()
    assert decision.cancel == ("start/1/1",)
    assert (on.job.status.node, on.job.status.attempt) == ("node-b", 2)


@pytest.mark.req("F135")
def test_second_node_loss_in_quick_succession_backs_off() -> None:
    on = lost(stage("node-a", "node-b", "node-c").up())
    on.run()
    lost(begun(on).after(2), "node-b").run()
    assert (on.job.status.phase, on.job.status.next_start_at) == ("backoff", on.now + 3)
    on.after(3).run()
    assert on.job.status.node == "node-c"


def test_new_run_generation_resets_the_attempt_number() -> None:
    on = stage().up()
    crash(on)
    on.spec(command=["other"]).run()
    on.told("exited", "u-1.1.2")
    assert [e.key for e in on.run().effects] == ["start/2/1"]


def test_failing_job_also_backs_off_after_node_loss() -> None:
    on = stage().up()
    crash(on)
    lost(on, "node-b").run()
    assert (on.job.status.phase, on.job.status.next_start_at) == ("backoff", on.now + 5)
    assert on.allocations == {}


def test_no_instance_starts_while_a_stale_one_is_running_on_a_connected_node() -> None:
    on = lost(stage().up())
    on.run()
    begun(on).ended()
    on.state("node-a", silent=False, lost=False, connected=True)
    decision = on.after(5).run()
    assert (on.job.status.phase, [e.key for e in decision.effects], on.allocations) == ("stopping", ["stop/1/1"], {})
    on.told("exited", "u-1.1.1", signal=15)
    assert [e.key for e in on.run().effects] == ["start/1/3"]


def test_returning_stale_instance_does_not_restart_a_completed_job() -> None:
    on = lost(stage().up())
    on.run()
    begun(on).ended(code=0)
    on.state("node-a", silent=False, lost=False, connected=True)
    assert [e.key for e in on.run().effects] == ["stop/1/1"]
    assert (on.job.status.phase, on.said()) == ("completed", ("True", "Completed", "completed: exit 0 after 2.5s"))


def test_rejected_stop_is_retried_after_a_delay() -> None:
    on = stage().up()
    on.spec(command=["other"]).run()
    on.answer("stop/1/1", "rejected", error="busy")
    assert on.settle().requeue_after == 5
    assert [e.key for e in on.after(5).run().effects] == ["stop/1/1/2"]


def test_deletion_waits_for_a_silent_node_but_not_a_lost_one() -> None:
    on = stage().up()
    on.job = replace(on.job, deletion_timestamp=on.now)
    silent(on).settle()
    remedy = "waits until the node counts as lost, or for `rmctl node lost node-a`"
    assert on.said() == ("False", "Deleting", f"is being deleted: stops on node-a, which is silent; {remedy}")
    assert on.job.blocker_for("Deleting") == f"stops on node-a, which is silent; {remedy}"
    lost(on).run()
    assert (on.gone, on.allocations) == (True, {})


def test_unanswered_stop_on_a_lost_node_does_not_block_deletion() -> None:
    """The node went silent with the stop in flight. Once it is lost, both the instance and the stop are abandoned."""
    on = stage().up()
    on.job = replace(on.job, deletion_timestamp=on.now)
    on.run()
    assert silent(on).settle().cancel == ()
    assert lost(on).run().cancel == ("stop/1/1",)
    assert on.gone


def test_deleting_a_held_job_on_a_lost_node_suggests_a_remedy() -> None:
    on = stage(onDisconnect="hold").up()
    on.job = replace(on.job, deletion_timestamp=on.now)
    lost(on).settle()
    assert on.said() == (
        "False",
        "Deleting",
        "is being deleted: stops on node-a, which is lost; waits for its return, or for `rmctl node lost node-a`",
    )


def under_stop(on: Stage) -> Stage:
    """Switch to `onDisconnect: stop` while an instance started under `replace` is still running."""
    return on.spec(onDisconnect="stop")


def test_unfenced_instance_is_not_replaced_after_switching_to_stop() -> None:
    on = lost(under_stop(stage().up()))
    decision = on.settle()
    assert (decision.claims, on.job.status.attempt) == ((), 1)
    assert on.said() == (
        "Unknown",
        "NodeSilent",
        (
            "runs on node-a, which is lost; it was started before onDisconnect became stop, so its node does not "
            "stop it; waits for its return, or for `rmctl node lost node-a`"
        ),
    )
    on.state("node-a", given_up=True).run()
    assert (on.job.status.node, on.job.status.restarts.lost, on.job.status.blocker) == ("node-b", 1, None)


def test_new_run_waits_for_an_unfenced_old_instance() -> None:
    on = lost(under_stop(stage().up()).spec(command=["other"]))
    on.settle()
    assert on.said() == (
        "Unknown",
        "NodeSilent",
        (
            "is stopping on node-a, which is lost; it was started before onDisconnect became stop, so its node does "
            "not stop it; waits for its return, or for `rmctl node lost node-a`"
        ),
    )
    on.state("node-a", given_up=True)
    assert [e.key for e in on.run().effects] == ["start/3/1"]


def test_fence_set_at_start_applies_after_the_policy_changes() -> None:
    on = lost(stage(onDisconnect="stop").up().spec(onDisconnect="replace"))
    on.run()
    assert (on.job.status.node, on.job.status.attempt) == ("node-b", 2)


@pytest.mark.parametrize("rule", ["stop", "hold"])
def test_abandoned_instance_blocks_a_start_after_switching_from_replace(rule: str) -> None:
    on = lost(stage("node-a", "node-b", "node-c").up())
    on.run()
    begun(on).spec(onDisconnect=rule).ended()
    decision = on.after(5).run()
    assert (decision.effects, on.job.status.phase, decision.requeue_after) == ((), "stopping", 30)
    assert on.said() is not None
    on.state("node-a", silent=False, lost=False, connected=True)
    assert [e.key for e in on.run().effects] == ["stop/1/1"]
    on.told("exited", "u-1.1.1", signal=15)
    assert [e.key for e in on.run().effects] == ["start/1/3"]


def test_indeterminate_start_blocks_a_new_start_under_stop() -> None:
    on = stage("node-a", "node-b", "node-c")
    on.run()
    on.answer("start/1/1", "indeterminate")
    lost(on).after(60).run()
    on.answer("start/1/1", "rejected", code="cancelled")
    begun(on).spec(onDisconnect="stop").ended()
    assert (on.after(5).run().effects, on.job.status.phase) == ((), "stopping")
    on.state("node-a", silent=False, lost=False, connected=True, heard_at=on.now)
    assert [e.key for e in on.after(30).run().effects] == ["start/1/3"]


def test_node_without_a_heartbeat_since_server_start_is_a_last_resort() -> None:
    def placed(vcpu: int) -> str | None:
        on = Stage(unheard=frozenset({"node-a"})).node("node-a").node("node-b", vcpu=vcpu)
        on.run()
        return on.job.status.node

    assert (placed(vcpu=4), placed(vcpu=0)) == ("node-b", "node-a")


@pytest.mark.req("F386")
def test_job_waits_for_the_first_agent_after_server_start() -> None:
    on = Stage(agents_expected=True).node("node-a")
    assert on.run().requeue_after == pytest.approx(1)
    assert (on.job.status.phase, on.job.status.node) == ("pending", None)
    on.agents_expected = False
    on.run()
    assert on.job.status.node == "node-a"
