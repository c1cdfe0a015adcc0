"""The job lifecycle from first placement to deletion, one reconcile at a time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Release, Reserve
from rmctl.controllers.kinds.job.controller import JobController
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.runtime.decision import Facts
from rmctl.placement.plugins.interface import Plugin
from rmctl.resources.kinds.job import Blocker, JobStatus
from rmctl.resources.names import Ref
from tests.support.job_stage import START, Stage, a_job, a_pool_resource, begun


def stage(**spec: object) -> Stage:
    return Stage(a_job(**spec)).node("node-a").node("node-b")


def test_allocation_and_start_command_are_one_decision() -> None:
    on = stage()
    decision = on.run()
    claim = decision.claims[0]
    assert isinstance(claim, Reserve)
    start = decision.effects[0]
    assert (len(decision.claims), claim.allocation.id, claim.allocation.node) == (1, "u-1.1.1", "node-a")
    assert (start.kind, start.key, start.provider, start.target) == ("StartJob", "start/1/1", "agents", "node-a")
    assert (start.request["instance"], start.request["attempt"]) == ("u-1.1.1", 1)
    assert start.request["spec"]["command"] == ["run"]
    assert (on.job.status.phase, on.job.status.node, on.job.status.attempt) == ("starting", "node-a", 1)
    assert on.said() == ("False", "Starting", "starts on node-a")
    assert on.said("Unschedulable") == ("False", "Placed", "node-a")
    assert [e.type for e in decision.events] == ["PlacementDecision"]
    assert decision.events[0].message == "node-a of 2 nodes, tier local"


@pytest.mark.req("F380")
def test_status_references_the_latest_placement_event() -> None:
    on = stage()
    on.run()
    assert [event.type for event in on.cited] == ["PlacementDecision"]
    assert on.job.status.decision == "1"
    begun(on)
    assert on.job.status.decision == "1"
    on = Stage(a_job(requirements={"requiredCapacity": 40})).node("node-a")
    on.run()
    assert ([event.type for event in on.cited], on.job.status.decision) == (["PlacementFailed"], "1")


@pytest.mark.req("F176")
def test_placement_event_includes_the_ranking() -> None:
    payload = stage().run().events[0].payload
    assert (payload["outcome"], payload["node"], payload["nodes"]) == ("placed", "node-a", 2)
    assert [entry["node"] for entry in payload["ranked"]] == ["node-a", "node-b"]


def test_readiness_comes_only_from_the_agents_report() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "applied").run()
    assert on.said() == ("False", "Starting", "starts on node-a")
    on.told("running", pid=77).run()
    assert on.said() == ("False", "Starting", "runs on node-a and is not ready yet")
    assert (on.job.status.phase, on.job.status.pid, on.job.status.ever_ran) == ("running", 77, True)
    on.told("ready").run()
    assert on.said() == ("True", "Running", "runs on node-a")
    assert on.job.status.address == "at-node-a"
    on.told("ready", ready=False, not_ready_detail="tcp 8101 refuses").run()
    assert on.said() == ("False", "NotReady", "runs on node-a and is not ready: tcp 8101 refuses")
    assert on.settle().requeue_after is None


def test_becoming_ready_emits_one_event() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "applied").told("running").after(2).told("ready")
    decision = on.run()
    assert [(e.type, e.message) for e in decision.events] == [("JobUpdated", "running, then ready after 2s")]
    assert on.run().events == ()


def test_becoming_ready_emits_one_event_despite_timestamp_rounding() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "applied").told("running").after(2).told("ready", ready_at=on.now + 0.0004).run()
    on.job = replace(on.job, status=JobStatus.model_validate(on.job.status.model_dump(mode="json")))
    assert on.run().events == ()


def test_node_is_excluded_after_an_allocation_conflict() -> None:
    on = stage()
    decision = on.decide(**{"node-a": "node-a has not enough free vcpu"})
    claim = decision.claims[0]
    assert isinstance(claim, Reserve)
    assert claim.allocation.node == "node-b"


@pytest.mark.req("F381")
def test_unschedulable_job_reports_the_placers_message() -> None:
    on = stage(requirements={"requiredCapacity": 6})
    decision = on.run()
    sentence = "no node fits: 2 nodes have 4 vcpu free, 6 needed"
    assert on.said() == ("False", "NoFit", f"waits for a place: {sentence}")
    assert on.said("Unschedulable") == ("True", "NoFit", sentence)
    assert (on.job.status.phase, on.job.status.node, on.job.status.waiting_since) == ("pending", None, START)
    assert [(e.type, e.severity, e.message) for e in decision.events] == [
        ("PlacementFailed", "Warning", "noCapacityInAnyPool")
    ]
    assert decision.requeue_after == 30


def test_plugin_rejection_is_not_reported_as_insufficient_capacity() -> None:
    on = stage()
    night = Scheduling((Plugin("hours", admit=lambda request: "only at night"),))
    decision = JobController().decide(on.job, replace(on.view(), scheduling=night), Facts(now=START))
    events = [(event.message, event.payload["sentence"]) for event in decision.events]
    assert events == [("notAdmitted", "hours: only at night")]


@pytest.mark.req("FA53")
def test_each_failed_placement_is_counted_once() -> None:
    on = stage(requirements={"requiredCapacity": 6})
    on.run()
    on.settle()
    assert on.job.status.plans == 1
    on.after(30).run()
    assert (on.job.status.plans, on.job.status.waiting_since) == (2, START)


def test_placement_clears_the_waiting_state() -> None:
    on = stage(requirements={"requiredCapacity": 6})
    on.run()
    on.node("node-c", vcpu=8).after(5).run()
    status = on.job.status
    assert (status.node, status.plans, status.waiting_since) == ("node-c", 0, None)
    assert on.said("Unschedulable") == ("False", "Placed", "node-c")


def test_job_with_a_missing_pool_is_unschedulable() -> None:
    on = Stage(pool=None)
    decision = on.run()
    problem = "pool local does not exist; create it, or name another pool in the bundle"
    assert on.said("Unschedulable") == ("True", "NoPool", problem)
    assert on.said() == ("False", "NoFit", f"waits for a place: {problem}")
    assert decision.requeue_after == 30


@pytest.mark.req("F59", "F60")
def test_a_manual_job_is_dormant_until_it_is_started() -> None:
    on = stage(startMode="manual")
    decision = on.run()
    assert (on.job.status.phase, decision.claims, decision.requeue_after) == ("dormant", (), None)
    assert on.said() == ("True", "Dormant", "is stopped: `rmctl start ch/primary/web` starts it")
    on.spec(active=True).run()
    assert on.job.status.node == "node-a"


@pytest.mark.req("F62", "F63", "F64")
def test_deactivated_job_keeps_running_but_is_not_restarted() -> None:
    on = stage().up()
    on.spec(active=False).settle()
    assert (on.said(), len(on.allocations)) == (("True", "Running", "runs on node-a"), 1)
    on.ended()
    assert (on.job.status.phase, on.allocations) == ("dormant", {})
    assert on.said() == ("True", "Dormant", "is stopped: `rmctl start ch/primary/web` starts it")


@pytest.mark.req("F24", "F25")
def test_scheduled_job_is_not_placed_before_the_lead_time() -> None:
    tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "placementLeadMs": 60000}]
    on = stage(startDateTime="1970-01-12T13:56:40Z")
    on.pool = a_pool_resource(tiers=tiers)
    decision = on.run()
    assert (on.job.status.phase, decision.requeue_after) == ("scheduled", 540)
    assert on.said() == ("False", "Scheduled", "is scheduled to start at 1970-01-12T13:56:40Z")
    decision = on.after(540).run()
    assert (on.job.status.node, decision.effects, decision.requeue_after) == ("node-a", (), 60)
    assert on.said() == ("False", "Scheduled", "is placed on node-a and starts at 1970-01-12T13:56:40Z")
    decision = on.after(60).run()
    assert [e.key for e in decision.effects] == ["start/1/1"]


def test_stopping_a_job_before_its_start_time_releases_its_allocation() -> None:
    tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "placementLeadMs": 60000}]
    on = stage(startDateTime="1970-01-12T13:56:40Z").after(540)
    on.pool = a_pool_resource(tiers=tiers)
    on.run()
    on.spec(active=False).settle()
    assert (on.job.status.phase, on.allocations) == ("dormant", {})


def test_exit_0_completes_the_job_and_releases_its_allocation() -> None:
    on = stage().up()
    on.told("exited", code=0, ran_seconds=90)
    decision = on.run()
    assert decision.claims == (Release("u-1.1.1"),)
    assert on.said() == ("True", "Completed", "completed: exit 0 after 1m30s")
    assert (on.job.status.restarts.failed, on.settle().requeue_after) == (0, None)


def test_exit_0_is_a_failure_with_restart_on_always() -> None:
    on = stage(restartOn="always").up()
    on.ended(code=0)
    assert (on.job.status.phase, on.job.status.restarts.failed) == ("backoff", 1)


def test_a_changed_command_ends_the_old_instance_before_the_next_is_placed() -> None:
    on = stage().up()
    on.spec(command=["other"])
    decision = on.run()
    assert [(e.kind, e.key, e.target) for e in decision.effects] == [("StopJob", "stop/1/1", "node-a")]
    assert (on.job.status.phase, on.job.status.run_generation, on.job.status.attempt) == ("stopping", 2, 1)
    assert (on.said(), decision.claims) == (("False", "Stopping", "stops on node-a, then restarts"), ())
    assert on.settle().effects == ()
    on.answer("stop/1/1", "applied").told("stopping", "u-1.1.1").settle()
    on.told("exited", "u-1.1.1", signal=15, ran_seconds=60)
    decision = on.run()
    assert [type(c) for c in decision.claims] == [Release, Reserve]
    assert [e.key for e in decision.effects] == ["start/2/1"]
    assert (on.job.status.restarts.failed, on.job.status.restarts.at) == (0, ())


@pytest.mark.parametrize(
    "change",
    [{"stopGraceSeconds": 5}, {"historyGeneration": 9}, {"priority": 3}, {"readiness": {"tcp": 1}}, {"pool": "other"}],
)
def test_change_that_does_not_affect_the_process_does_not_restart_it(change: dict[str, object]) -> None:
    on = stage().up()
    on.spec(**change)
    assert (on.settle().effects, on.job.status.run_generation) == ((), 1)


def test_spec_change_cancels_an_undelivered_start() -> None:
    on = stage()
    on.run()
    on.spec(command=["other"])
    decision = on.run()
    assert (decision.cancel, decision.effects, decision.requeue_after) == (("start/1/1",), (), 0)
    decision = on.run()
    assert [e.key for e in decision.effects] == ["start/2/1"]
    assert [e.type for e in decision.events] == ["PlacementDecision"]


def test_an_empty_pool_is_a_blocker_but_a_full_one_is_not() -> None:
    empty, full = Stage(a_job()), stage(requirements={"requiredCapacity": 40})
    empty.run()
    full.run()
    assert empty.job.status.blocker == Blocker(reason="NoNodes", message="the pool has no nodes")
    assert (empty.said()[1], full.said()[1], full.job.status.blocker) == ("NoFit", "NoFit", None)


@pytest.mark.parametrize(("code", "reason"), [(None, "StartDelayed"), ("PULL_FAILED", "StartFailed")])
def test_a_deferred_start_is_a_blocker(code: str | None, reason: str) -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "pending", error="no image yet", code=code).run()
    assert on.job.status.blocker == Blocker(reason=reason, message="no image yet")


def test_a_restart_has_its_cause_as_a_blocker() -> None:
    on = stage().up().ended()
    on.run()
    assert on.said() == ("False", "Recovering", f"is restarting: {on.job.blocker_for('Recovering')}")


def test_start_with_an_unknown_outcome_explains_how_to_resolve_it() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "indeterminate", error="the stream ended").run()
    assert on.said() == (
        "False",
        "EffectUnknown",
        "may have started on node-a: the outcome of effect start/1/1 is unknown: the stream ended",
    )
    assert on.said("Stalled") is None
    on.after(60).run()
    stalled = on.condition("Stalled")
    assert stalled is not None
    assert on.job.blocker_for(stalled.reason) == on.condition("Ready").message
    command = "`rmctl effects resolve u-1:start/1/1 --reason WHY`"
    assert stalled.message.endswith(f"run {command} with `--adopt u-1.1.1` if it started, with `--absent` if not")


def test_start_unknown_to_the_agent_fails_once_the_agent_is_connected() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "applied").after(61)
    decision = on.state("node-a", connected=False).settle()
    assert (on.job.status.attempt, decision.requeue_after) == (1, 5)
    on.state("node-a", connected=True).run()
    assert (on.job.status.attempt, on.job.status.phase) == (2, "backoff")


@pytest.mark.req("F368")
def test_deletion_stops_the_instance_before_releasing_its_allocation() -> None:
    on = stage().up()
    on.job = replace(on.job, deletion_timestamp=on.now)
    decision = on.run()
    assert [e.key for e in decision.effects] == ["stop/1/1"]
    assert on.said() == ("False", "Deleting", "is being deleted: stops on node-a")
    assert (on.settle().claims, on.gone) == ((), False)
    on.told("exited", signal=15)
    decision = on.run()
    assert (decision.claims, decision.finalizers, on.gone) == ((Release("u-1.1.1"),), (), True)
    assert [e.type for e in decision.events] == ["JobDeleted"]


def test_deletion_requeues_until_the_agent_is_connected() -> None:
    on = stage()
    on.run()
    on.answer("start/1/1", "applied")
    on.job = replace(on.job, deletion_timestamp=on.now)
    on.run()
    on.state("node-a", connected=False).answer("stop/1/1", "applied").after(90)
    assert on.settle().requeue_after == 5
    on.state("node-a", connected=True).run()
    assert on.gone


def test_deleting_a_job_that_never_ran_takes_one_reconcile() -> None:
    on = Stage()
    on.job = replace(on.job, deletion_timestamp=on.now)
    on.run()
    assert on.gone


def test_a_server_restart_changes_nothing() -> None:
    """Right after a restart no agent is connected yet, and the timers start over."""
    on = stage().up()
    before = on.job
    on.state("node-a", connected=False).after(3600)
    decision = on.settle()
    assert (on.job, decision.effects, decision.claims) == (before, (), ())


def test_backup_with_anti_affinity_is_placed_after_the_primary() -> None:
    on = stage(role="backup", index=1, forbid={"sameNode": "forbid"})
    on.sibling("ch.primary.web", waits=True, untried=True)
    decision = on.run()
    assert (decision.claims, decision.requeue_after) == ((), 1)
    on.siblings.clear()
    on.sibling("ch.primary.web", on="node-a").run()
    assert on.job.status.node == "node-b"


def test_first_placement_enqueues_the_backup_and_the_rest_of_the_group() -> None:
    on = stage(coLocateWith=["log"])
    on.sibling("ch.primary.log", waits=True, coLocateWith=["web"])
    on.sibling("ch.backup.web", role="backup", index=1, waits=True, untried=True)
    on.sibling("ch.primary.other", waits=True)
    assert on.run().wake == (Ref("job", "ch.primary.log", "default"), Ref("job", "ch.backup.web", "default"))


@pytest.mark.req("F82", "F83")
def test_first_job_of_a_group_picks_a_node_that_fits_all_members() -> None:
    on = Stage(a_job(coLocateWith=["log"])).node("node-a", vcpu=2).node("node-b", vcpu=4)
    on.sibling("ch.primary.log", waits=True, coLocateWith=["web"], requirements={"requiredCapacity": 2})
    on.run()
    assert on.job.status.node == "node-b"
    follower = Stage(a_job(coLocateWith=["log"])).node("node-a", vcpu=2).node("node-b", vcpu=4)
    follower.sibling("ch.primary.log", on="node-b", coLocateWith=["web"]).run()
    assert follower.job.status.node == "node-b"
