"""The job lifecycle from first placement to deletion, one reconcile at a time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Release, Reserve
from rmctl.controllers.kinds.job.controller import JobController
from rmctl.controllers.runtime.decision import Facts
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.placement.plugins.interface import Plugin
from rmctl.resources.kinds.job import Blocker, JobStatus, Wait
from rmctl.resources.names import Ref
from tests.support.job_stage import START, JobStage, a_job, a_pool_resource, complete_start


def stage(**spec: object) -> JobStage:
    return JobStage(a_job(**spec)).node("node-a").node("node-b")


def test_allocation_and_start_command_are_one_decision() -> None:
    env = stage()
    decision = env.run()
    claim = decision.ledger_changes[0]
    assert isinstance(claim, Reserve)
    start = decision.effects[0]
    assert (len(decision.ledger_changes), claim.allocation.id, claim.allocation.node) == (1, "u-1.1.1", "node-a")
    assert (start.kind, start.key, start.provider, start.target) == ("StartJob", "start/1/1", "agents", "node-a")
    assert (start.request["instance"], start.request["attempt"]) == ("u-1.1.1", 1)
    assert start.request["spec"]["command"] == ["run"]
    assert (env.job.status.phase, env.job.status.node, env.job.status.attempt) == ("starting", "node-a", 1)
    assert env.condition_tuple() == ("False", "Starting", "is starting on node-a")
    assert env.condition_tuple("Unschedulable") == ("False", "Placed", "node-a")
    assert [e.type for e in decision.events] == ["PlacementDecision"]
    assert decision.events[0].message == "assigned to node-a (out of 2 nodes), tier local"


@pytest.mark.req("F380")
def test_status_references_the_latest_placement_event() -> None:
    env = stage()
    env.run()
    assert [event.type for event in env.cited] == ["PlacementDecision"]
    assert env.job.status.decision == "1"
    complete_start(env)
    assert env.job.status.decision == "1"
    env = JobStage(a_job(requirements={"requiredCapacity": 40})).node("node-a")
    env.run()
    assert ([event.type for event in env.cited], env.job.status.decision) == (["PlacementFailed"], "1")


@pytest.mark.req("F176")
def test_placement_event_includes_the_ranking() -> None:
    payload = stage().run().events[0].payload
    assert (payload["outcome"], payload["node"], payload["nodes"]) == ("placed", "node-a", 2)
    assert [entry["node"] for entry in payload["ranked"]] == ["node-a", "node-b"]


def test_readiness_comes_only_from_the_agents_report() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "applied").run()
    assert env.condition_tuple() == ("False", "Starting", "is starting on node-a")
    env.report("running", pid=77).run()
    assert env.condition_tuple() == ("False", "Starting", "is running on node-a but is not ready yet")
    assert (env.job.status.phase, env.job.status.pid, env.job.status.ever_ran) == ("running", 77, True)
    env.report("ready").run()
    assert env.condition_tuple() == ("True", "Running", "is running on node-a")
    assert env.job.status.address == "at-node-a"
    env.report("ready", ready=False, not_ready_detail="tcp 8101 refuses").run()
    assert env.condition_tuple() == ("False", "NotReady", "is running on node-a but is not ready: tcp 8101 refuses")
    assert env.settle().requeue_after is None


def test_becoming_ready_emits_one_event() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "applied").report("running").after(2).report("ready")
    decision = env.run()
    assert [(e.type, e.message) for e in decision.events] == [("JobUpdated", "became ready after 2s")]
    assert env.run().events == ()


def test_becoming_ready_emits_one_event_despite_timestamp_rounding() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "applied").report("running").after(2).report("ready", ready_at=env.now + 0.0004).run()
    env.job = replace(env.job, status=JobStatus.model_validate(env.job.status.model_dump(mode="json")))
    assert env.run().events == ()


def test_node_is_excluded_after_an_allocation_conflict() -> None:
    env = stage()
    decision = env.decide(**{"node-a": "node-a does not have enough free vcpu"})
    claim = decision.ledger_changes[0]
    assert isinstance(claim, Reserve)
    assert claim.allocation.node == "node-b"


@pytest.mark.req("F381")
def test_unschedulable_job_reports_the_placers_message() -> None:
    env = stage(requirements={"requiredCapacity": 6})
    decision = env.run()
    sentence = "no node fits: 2 nodes have 4 vCPU free, 6 needed"
    assert env.condition_tuple() == ("False", "NoFit", f"is waiting for a node: {sentence}")
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", sentence)
    assert (env.job.status.phase, env.job.status.node, env.job.status.waiting_since) == ("pending", None, START)
    assert [(e.type, e.severity, e.message) for e in decision.events] == [
        ("PlacementFailed", "Warning", "is unschedulable: no node in its pool fits")
    ]
    assert decision.events[0].payload["code"] == "noCapacityInAnyPool"
    assert decision.requeue_after == 30


def test_plugin_rejection_is_not_reported_as_insufficient_capacity() -> None:
    env = stage()
    night = Scheduling((Plugin("hours", admit=lambda request: "only at night"),))
    decision = JobController().decide(env.job, replace(env.view(), scheduling=night), Facts(now=START))
    events = [(event.message, event.payload["sentence"]) for event in decision.events]
    assert events == [("is unschedulable: a placement plugin rejected it", "hours: only at night")]


@pytest.mark.req("FA53")
def test_each_failed_placement_is_counted_once() -> None:
    env = stage(requirements={"requiredCapacity": 6})
    env.run()
    env.settle()
    assert env.job.status.plans == 1
    env.after(30).run()
    assert (env.job.status.plans, env.job.status.waiting_since) == (2, START)


def test_placement_clears_the_waiting_state() -> None:
    env = stage(requirements={"requiredCapacity": 6})
    env.run()
    env.node("node-c", vcpu=8).after(5).run()
    status = env.job.status
    assert (status.node, status.plans, status.waiting_since) == ("node-c", 0, None)
    assert env.condition_tuple("Unschedulable") == ("False", "Placed", "node-c")


def test_job_with_a_missing_pool_is_unschedulable() -> None:
    env = JobStage(pool=None)
    decision = env.run()
    problem = "pool local does not exist; create it, or specify a different pool in the bundle"
    assert env.condition_tuple("Unschedulable") == ("True", "NoPool", problem)
    assert env.condition_tuple() == ("False", "NoFit", f"is waiting for a node: {problem}")
    assert (env.job.status.wait, decision.requeue_after) == (Wait(reason="Pool", on=("pool/local",)), None)


@pytest.mark.req("F59", "F60")
def test_a_manual_job_is_dormant_until_it_is_started() -> None:
    env = stage(startMode="manual")
    decision = env.run()
    assert (env.job.status.phase, decision.ledger_changes, decision.requeue_after) == ("dormant", (), None)
    assert env.condition_tuple() == ("True", "Dormant", "is stopped: run `rmctl start ch/primary/web` to start it")
    env.spec(active=True).run()
    assert env.job.status.node == "node-a"


@pytest.mark.req("F62", "F63", "F64")
def test_deactivated_job_keeps_running_but_is_not_restarted() -> None:
    env = stage().up()
    env.spec(active=False).settle()
    assert (env.condition_tuple(), len(env.allocations)) == (("True", "Running", "is running on node-a"), 1)
    env.ended()
    assert (env.job.status.phase, env.allocations) == ("dormant", {})
    assert env.condition_tuple() == ("True", "Dormant", "is stopped: run `rmctl start ch/primary/web` to start it")


@pytest.mark.req("F24", "F25")
def test_scheduled_job_is_not_placed_before_the_lead_time() -> None:
    tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "placementLeadMs": 60000}]
    env = stage(startDateTime="1970-01-12T13:56:40Z")
    env.pool = a_pool_resource(tiers=tiers)
    decision = env.run()
    assert (env.job.status.phase, decision.requeue_after) == ("scheduled", 540)
    assert env.condition_tuple() == ("False", "Scheduled", "is scheduled to start at 1970-01-12T13:56:40Z")
    decision = env.after(540).run()
    assert (env.job.status.node, decision.effects, decision.requeue_after) == ("node-a", (), 60)
    assert env.condition_tuple() == (
        "False",
        "Scheduled",
        "is assigned to node-a and will start at 1970-01-12T13:56:40Z",
    )
    decision = env.after(60).run()
    assert [e.key for e in decision.effects] == ["start/1/1"]


def test_stopping_a_job_before_its_start_time_releases_its_allocation() -> None:
    tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "placementLeadMs": 60000}]
    env = stage(startDateTime="1970-01-12T13:56:40Z").after(540)
    env.pool = a_pool_resource(tiers=tiers)
    env.run()
    env.spec(active=False).settle()
    assert (env.job.status.phase, env.allocations) == ("dormant", {})


def test_exit_0_completes_the_job_and_releases_its_allocation() -> None:
    env = stage().up()
    env.report("exited", code=0, ran_seconds=90)
    decision = env.run()
    assert decision.ledger_changes == (Release("u-1.1.1"),)
    assert env.condition_tuple() == ("True", "Completed", "completed: exit 0 after 1m30s")
    assert (env.job.status.restarts.failed, env.settle().requeue_after) == (0, None)


def test_exit_0_is_a_failure_with_restart_on_always() -> None:
    env = stage(restartOn="always").up()
    env.ended(code=0)
    assert (env.job.status.phase, env.job.status.restarts.failed) == ("backoff", 1)


def test_a_changed_command_ends_the_old_instance_before_the_next_is_placed() -> None:
    env = stage().up()
    env.spec(command=["other"])
    decision = env.run()
    assert [(e.kind, e.key, e.target) for e in decision.effects] == [("StopJob", "stop/1/1", "node-a")]
    assert (env.job.status.phase, env.job.status.run_generation, env.job.status.attempt) == ("stopping", 2, 1)
    assert (env.condition_tuple(), decision.ledger_changes) == (
        ("False", "Stopping", "is stopping on node-a and will then restart"),
        (),
    )
    assert env.settle().effects == ()
    env.respond("stop/1/1", "applied").report("stopping", "u-1.1.1").settle()
    env.report("exited", "u-1.1.1", signal=15, ran_seconds=60)
    decision = env.run()
    assert [type(c) for c in decision.ledger_changes] == [Release, Reserve]
    assert [e.key for e in decision.effects] == ["start/2/1"]
    assert (env.job.status.restarts.failed, env.job.status.restarts.at) == (0, ())


@pytest.mark.parametrize(
    "change",
    [{"stopGraceSeconds": 5}, {"historyGeneration": 9}, {"priority": 3}, {"readiness": {"tcp": 1}}, {"pool": "other"}],
)
def test_change_that_does_not_affect_the_process_does_not_restart_it(change: dict[str, object]) -> None:
    env = stage().up()
    env.spec(**change)
    assert (env.settle().effects, env.job.status.run_generation) == ((), 1)


def test_spec_change_cancels_an_undelivered_start() -> None:
    env = stage()
    env.run()
    env.spec(command=["other"])
    decision = env.run()
    assert (decision.cancel, decision.effects, decision.requeue_after) == (("start/1/1",), (), 0)
    decision = env.run()
    assert [e.key for e in decision.effects] == ["start/2/1"]
    assert [e.type for e in decision.events] == ["PlacementDecision"]


def test_an_empty_pool_is_a_blocker_but_a_full_one_is_not() -> None:
    empty, full = JobStage(a_job()), stage(requirements={"requiredCapacity": 40})
    empty.run()
    full.run()
    assert empty.job.status.blocker == Blocker(reason="NoNodes", message="the pool has no nodes")
    assert (empty.condition_tuple()[1], full.condition_tuple()[1], full.job.status.blocker) == ("NoFit", "NoFit", None)


@pytest.mark.parametrize(("code", "reason"), [(None, "StartDelayed"), ("PULL_FAILED", "StartFailed")])
def test_a_deferred_start_is_a_blocker(code: str | None, reason: str) -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "pending", error="no image yet", code=code).run()
    assert env.job.status.blocker == Blocker(reason=reason, message="no image yet")


def test_a_restart_has_its_cause_as_a_blocker() -> None:
    env = stage().up().ended()
    env.run()
    assert env.condition_tuple() == ("False", "Recovering", f"is restarting: {env.job.blocker_for('Recovering')}")


def test_start_with_an_unknown_outcome_explains_how_to_resolve_it() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "indeterminate", error="the stream ended").run()
    assert env.condition_tuple() == (
        "False",
        "EffectUnknown",
        "may have started on node-a: the outcome of effect start/1/1 is unknown: the stream ended",
    )
    assert env.condition_tuple("Stalled") is None
    env.after(60).run()
    stalled = env.condition("Stalled")
    assert stalled is not None
    assert env.job.blocker_for(stalled.reason) == env.condition("Ready").message
    command = "`rmctl effects resolve u-1:start/1/1 --reason WHY`"
    assert stalled.message.endswith(f"run {command} with `--adopt u-1.1.1` if it started, or with `--absent` if not")


def test_start_unknown_to_the_agent_fails_once_the_agent_is_connected() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "applied").after(61)
    env.state("node-a", connected=False).settle()
    assert (env.job.status.attempt, env.job.status.wait) == (1, Wait(reason="Instance", on=("node/node-a",)))
    env.state("node-a", connected=True).run()
    assert (env.job.status.attempt, env.job.status.phase) == (2, "backoff")


@pytest.mark.req("F368")
def test_deletion_stops_the_instance_before_releasing_its_allocation() -> None:
    env = stage().up()
    env.job = replace(env.job, deletion_timestamp=env.now)
    decision = env.run()
    assert [e.key for e in decision.effects] == ["stop/1/1"]
    assert env.condition_tuple() == ("False", "Deleting", "is being deleted: stopping on node-a")
    assert (env.settle().ledger_changes, env.gone) == ((), False)
    env.report("exited", signal=15)
    decision = env.run()
    assert (decision.ledger_changes, decision.finalizers, env.gone) == ((Release("u-1.1.1"),), (), True)
    assert [e.type for e in decision.events] == ["JobDeleted"]


def test_deletion_waits_until_the_agent_is_connected() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "applied")
    env.job = replace(env.job, deletion_timestamp=env.now)
    env.run()
    env.state("node-a", connected=False).respond("stop/1/1", "applied").after(90)
    env.settle()
    assert env.job.status.wait == Wait(reason="Instance", on=("node/node-a",))
    env.state("node-a", connected=True).run()
    assert env.gone


def test_deleting_a_job_that_never_ran_takes_one_reconcile() -> None:
    env = JobStage()
    env.job = replace(env.job, deletion_timestamp=env.now)
    env.run()
    assert env.gone


def test_a_server_restart_changes_nothing() -> None:
    """Right after a restart no agent is connected yet, and the timers start over."""
    env = stage().up()
    before = env.job
    env.state("node-a", connected=False).after(3600)
    decision = env.settle()
    assert (env.job, decision.effects, decision.ledger_changes) == (before, (), ())


def test_backup_with_anti_affinity_is_placed_after_the_primary() -> None:
    env = stage(role="backup", index=1, forbid={"sameNode": "forbid"})
    env.sibling("ch.primary.web", waits=True, untried=True)
    decision = env.run()
    assert (decision.ledger_changes, env.job.status.wait) == ((), Wait(reason="Primary", on=("job/ch/primary/web",)))
    env.siblings.clear()
    env.sibling("ch.primary.web", on="node-a").run()
    assert env.job.status.node == "node-b"


def test_first_placement_enqueues_the_backup_and_the_rest_of_the_group() -> None:
    env = stage(coLocateWith=["log"])
    env.sibling("ch.primary.log", waits=True, coLocateWith=["web"])
    env.sibling("ch.backup.web", role="backup", index=1, waits=True, untried=True)
    env.sibling("ch.primary.other", waits=True)
    assert env.run().enqueue == (Ref("job", "ch.primary.log", "default"), Ref("job", "ch.backup.web", "default"))


@pytest.mark.req("F82", "F83")
def test_first_job_of_a_group_picks_a_node_that_fits_all_members() -> None:
    env = JobStage(a_job(coLocateWith=["log"])).node("node-a", vcpu=2).node("node-b", vcpu=4)
    env.sibling("ch.primary.log", waits=True, coLocateWith=["web"], requirements={"requiredCapacity": 2})
    env.run()
    assert env.job.status.node == "node-b"
    follower = JobStage(a_job(coLocateWith=["log"])).node("node-a", vcpu=2).node("node-b", vcpu=4)
    follower.sibling("ch.primary.log", on="node-b", coLocateWith=["web"]).run()
    assert follower.job.status.node == "node-b"


def test_a_failing_probe_is_the_blocker_until_the_job_is_ready() -> None:
    env = stage()
    env.run()
    env.respond("start/1/1", "applied").run()
    env.report("running", not_ready_detail="tcp 8101 refuses").run()
    assert env.job.blocker_for("StartDelayed") == "tcp 8101 refuses"
    env.report("ready").run()
    assert env.job.status.blocker is None
