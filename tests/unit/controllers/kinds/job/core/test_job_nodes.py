"""What happens to a job when its node stops responding, is lost, or returns."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Release, Reserve
from tests.support.job_stage import JobStage, complete_start, crash, stage


def silent(env: JobStage, name: str = "node-a") -> JobStage:
    return env.state(name, silent=True, connected=False, silent_since=env.now)


def lost(env: JobStage, name: str = "node-a", *, abandoned: bool = False) -> JobStage:
    silent(env, name)
    return env.state(name, lost=True, lost_at=env.now, abandoned=abandoned)


def test_silent_node_only_sets_readiness_to_unknown() -> None:
    env = silent(stage().up())
    decision = env.run()
    assert env.condition_tuple() == (
        "Unknown",
        "NodeSilent",
        "is running on node-a, which has not responded since 13:46:40Z",
    )
    assert (decision.ledger_changes, decision.effects, env.job.status.phase) == ((), (), "running")


@pytest.mark.req("F277", "F419", "FA7")
def test_job_on_a_lost_node_is_rescheduled_immediately() -> None:
    env = lost(stage().up())
    decision = env.run()
    assert [type(c) for c in decision.ledger_changes] == [Release, Reserve]
    status = env.job.status
    assert (status.node, status.attempt, status.restarts.lost, status.restarts.failed) == ("node-b", 2, 1, 0)
    assert status.restarts.at == (env.now,)
    assert [e.message for e in decision.events] == [
        "lost with node-a",
        "assigned to node-b (out of 2 nodes), tier local",
    ]


def test_backoff_after_node_loss_reports_the_loss_not_the_previous_exit() -> None:
    env = stage("node-a", "node-b").up()
    crash(env)
    env.settle()
    env.after(5).run()
    env.up()
    where = env.job.status.node
    lost(env.after(7), where, abandoned=True).settle()
    ready = env.condition_tuple()
    assert ready is not None
    assert ready[2].startswith(f"is restarting: lost with {where} after 7s, next start at ")
    assert env.job.status.last_exit is not None
    assert (env.job.status.last_exit.node, env.job.status.last_exit.signal) == (where, None)


def test_stale_instance_is_stopped_when_a_lost_node_returns() -> None:
    env = lost(stage().up())
    env.run()
    complete_start(env)
    assert env.settle().effects == ()
    env.state("node-a", silent=False, lost=False, connected=True)
    decision = env.run()
    assert [(e.kind, e.key, e.target) for e in decision.effects] == [("StopJob", "stop/1/1", "node-a")]
    assert (env.condition_tuple(), env.settle().effects) == (("True", "Running", "is running on node-b"), ())


def test_job_that_fits_nowhere_else_resumes_when_its_lost_node_returns() -> None:
    env = lost(stage("node-a").up())
    decision = env.run()
    assert (decision.ledger_changes, env.job.status.attempt, env.job.status.phase) == ((), 1, "pending")
    assert (env.job.status.node, env.job.status.instance_id) == (None, "u-1.1.1")
    assert env.condition_tuple() == ("False", "NoFit", "is waiting for a node: no node fits: 1 node is unreachable")
    assert [e.type for e in decision.events] == ["JobUpdated", "PlacementFailed"]
    assert [e.type for e in env.after(30).run().events] == ["PlacementFailed"]
    env.state("node-a", silent=False, lost=False, connected=True).run()
    assert env.condition_tuple() == ("True", "Running", "is running on node-a")
    assert (env.job.status.attempt, env.job.status.restarts.lost, env.job.status.waiting_since) == (1, 0, None)


def test_job_stops_waiting_for_its_lost_node_when_another_node_fits() -> None:
    env = lost(stage("node-a").up())
    env.run()
    env.node("node-b").after(10).run()
    assert (env.job.status.node, env.job.status.attempt, env.job.status.restarts.lost) == ("node-b", 2, 1)


def test_on_disconnect_stop_treats_the_instance_on_a_lost_node_as_ended() -> None:
    env = lost(stage("node-a", onDisconnect="stop").up())
    env.run()
    assert (env.job.status.attempt, env.allocations) == (2, {})


def test_on_disconnect_hold_waits_for_the_node_or_an_operator() -> None:
    env = lost(stage(onDisconnect="hold").up())
    decision = env.settle()
    assert (decision.ledger_changes, env.job.status.attempt) == ((), 1)
    assert env.condition_tuple() == (
        "Unknown",
        "NodeSilent",
        "is running on node-a, which is lost; waiting for it to return, or for `rmctl node lost node-a`",
    )
    assert env.job.blocker_for("NodeSilent") == "is lost; waiting for it to return, or for `rmctl node lost node-a`"
    env.state("node-a", abandoned=True).run()
    assert (env.job.status.node, env.job.status.restarts.lost, env.job.status.blocker) == ("node-b", 1, None)


@pytest.mark.req("F128", "FA6")
def test_a_drop_job_lost_with_its_node_is_dropped() -> None:
    env = lost(stage(requirements={"onRuntimeFailure": "drop"}).up())
    env.run()
    assert env.job.status.terminal == "Dropped: lost with node-a; onRuntimeFailure is drop"


def test_pending_start_on_a_lost_node_is_cancelled() -> None:
    env = stage()
    env.run()
    lost(env)
    decision = env.run()
    assert decision.cancel == ("start/1/1",)
    assert (env.job.status.node, env.job.status.attempt) == ("node-b", 2)


@pytest.mark.req("F135")
def test_second_node_loss_in_quick_succession_backs_off() -> None:
    env = lost(stage("node-a", "node-b", "node-c").up())
    env.run()
    decision = lost(complete_start(env).after(2), "node-b").run()
    assert (env.job.status.node, decision.requeue_after) == ("node-b", 3)
    env.after(3).run()
    assert env.job.status.node == "node-c"


def test_new_run_generation_resets_the_attempt_number() -> None:
    env = stage().up()
    crash(env)
    env.spec(command=["other"]).run()
    env.report("exited", "u-1.1.2")
    assert [e.key for e in env.run().effects] == ["start/2/1"]


def test_failing_job_also_backs_off_after_node_loss() -> None:
    env = stage().up()
    crash(env)
    decision = lost(env, "node-b").run()
    assert (env.job.status.node, decision.requeue_after) == ("node-b", 5)
    env.after(5).run()
    assert env.job.status.node == "node-a"


def test_no_instance_starts_while_a_stale_one_is_running_on_a_connected_node() -> None:
    env = lost(stage().up())
    env.run()
    complete_start(env).ended()
    env.state("node-a", silent=False, lost=False, connected=True)
    decision = env.after(5).run()
    assert (env.job.status.phase, [e.key for e in decision.effects], env.allocations) == ("stopping", ["stop/1/1"], {})
    env.report("exited", "u-1.1.1", signal=15)
    assert [e.key for e in env.run().effects] == ["start/1/3"]


def test_returning_stale_instance_does_not_restart_a_completed_job() -> None:
    env = lost(stage().up())
    env.run()
    complete_start(env).ended(code=0)
    env.state("node-a", silent=False, lost=False, connected=True)
    assert [e.key for e in env.run().effects] == ["stop/1/1"]
    assert (env.job.status.phase, env.condition_tuple()) == (
        "completed",
        ("True", "Completed", "completed: exit 0 after 2.5s"),
    )


def test_rejected_stop_is_retried_after_a_delay() -> None:
    env = stage().up()
    env.spec(command=["other"]).run()
    env.respond("stop/1/1", "rejected", error="busy")
    assert env.settle().requeue_after == 5
    assert [e.key for e in env.after(5).run().effects] == ["stop/1/1/2"]


def test_deletion_waits_for_a_silent_node_but_not_a_lost_one() -> None:
    env = stage().up()
    env.job = replace(env.job, deletion_timestamp=env.now)
    silent(env).settle()
    remedy = "waiting until it is declared lost, or for `rmctl node lost node-a`"
    assert env.condition_tuple() == (
        "False",
        "Deleting",
        f"is being deleted: stopping on node-a, which is not responding; {remedy}",
    )
    assert env.job.blocker_for("Deleting") == f"stopping on node-a, which is not responding; {remedy}"
    lost(env).run()
    env.respond("stop/1/1", "rejected").run()
    assert (env.gone, env.allocations) == (True, {})


def test_unanswered_stop_on_a_lost_node_does_not_block_deletion() -> None:
    """The node went silent with the stop in flight. Once it is lost, both the instance and the stop are abandoned."""
    env = stage().up()
    env.job = replace(env.job, deletion_timestamp=env.now)
    env.run()
    assert silent(env).settle().cancel == ()
    assert lost(env).run().cancel == ("stop/1/1",)
    assert not env.gone  # it has to stop the instance if the node returns before the command has been withdrawn
    env.respond("stop/1/1", "rejected").run()
    assert env.gone


def test_deleting_a_held_job_on_a_lost_node_suggests_a_remedy() -> None:
    env = stage(onDisconnect="hold").up()
    env.job = replace(env.job, deletion_timestamp=env.now)
    lost(env).settle()
    assert env.condition_tuple() == (
        "False",
        "Deleting",
        (
            "is being deleted: stopping on node-a, which is lost; waiting for it to return, "
            "or for `rmctl node lost node-a`"
        ),
    )


def under_stop(env: JobStage) -> JobStage:
    """Switch to `onDisconnect: stop` while an instance started under `replace` is still running."""
    return env.spec(onDisconnect="stop")


def test_unfenced_instance_is_not_replaced_after_switching_to_stop() -> None:
    env = lost(under_stop(stage().up()))
    decision = env.settle()
    assert (decision.ledger_changes, env.job.status.attempt) == ((), 1)
    assert env.condition_tuple() == (
        "Unknown",
        "NodeSilent",
        (
            "is running on node-a, which is lost; it was started before onDisconnect was set to stop, "
            "so its node will not "
            "stop it; waiting for it to return, or for `rmctl node lost node-a`"
        ),
    )
    env.state("node-a", abandoned=True).run()
    assert (env.job.status.node, env.job.status.restarts.lost, env.job.status.blocker) == ("node-b", 1, None)


def test_new_run_waits_for_an_unfenced_old_instance() -> None:
    env = lost(under_stop(stage().up()).spec(command=["other"]))
    env.settle()
    assert env.condition_tuple() == (
        "Unknown",
        "NodeSilent",
        (
            "is running on node-a, which is lost; it was started before onDisconnect was set to stop, "
            "so its node will "
            "not stop it; waiting for it to return, or for `rmctl node lost node-a`"
        ),
    )
    env.state("node-a", abandoned=True)
    assert [e.key for e in env.run().effects] == ["start/3/1"]


def test_fence_set_at_start_applies_after_the_policy_changes() -> None:
    env = lost(stage(onDisconnect="stop").up().spec(onDisconnect="replace"))
    env.run()
    assert (env.job.status.node, env.job.status.attempt) == ("node-b", 2)


@pytest.mark.parametrize("rule", ["stop", "hold"])
def test_abandoned_instance_blocks_a_start_after_switching_from_replace(rule: str) -> None:
    env = lost(stage("node-a", "node-b", "node-c").up())
    env.run()
    complete_start(env).spec(onDisconnect=rule).ended()
    decision = env.after(5).run()
    assert (decision.effects, env.job.status.phase, env.job.status.wait.on) == ((), "stopping", ("node/node-a",))
    assert env.condition_tuple() is not None
    env.state("node-a", silent=False, lost=False, connected=True)
    assert [e.key for e in env.run().effects] == ["stop/1/1"]
    env.report("exited", "u-1.1.1", signal=15)
    assert [e.key for e in env.run().effects] == ["start/1/3"]


def test_indeterminate_start_blocks_a_new_start_under_stop() -> None:
    env = stage("node-a", "node-b", "node-c")
    env.run()
    env.respond("start/1/1", "indeterminate")
    lost(env).after(60).run()
    env.respond("start/1/1", "rejected", code="cancelled")
    complete_start(env).spec(onDisconnect="stop").ended()
    assert (env.after(5).run().effects, env.job.status.phase) == ((), "stopping")
    env.state("node-a", silent=False, lost=False, connected=True, heard_at=env.now)
    assert [e.key for e in env.after(30).run().effects] == ["start/1/3"]


def test_node_without_a_heartbeat_since_server_start_is_a_last_resort() -> None:
    def placed(vcpu: int) -> str | None:
        env = JobStage(unconnected=frozenset({"node-a"})).node("node-a").node("node-b", vcpu=vcpu)
        env.run()
        return env.job.status.node

    assert (placed(vcpu=4), placed(vcpu=0)) == ("node-b", "node-a")


@pytest.mark.req("F386")
def test_job_waits_for_the_first_agent_after_server_start() -> None:
    env = JobStage(agents_expected=True).node("node-a")
    env.run()
    assert (env.job.status.wait.reason, env.job.status.wait.on) == ("Agents", ("pool/local",))
    assert (env.job.status.phase, env.job.status.node) == ("pending", None)
    env.agents_expected = False
    env.run()
    assert env.job.status.node == "node-a"
