"""The node controller: phases (running, silent, lost), capacity and schedulability."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Block, SetCapacity, Unblock
from rmctl.controllers.fleet.node_loss import Silence
from rmctl.resources.kinds.node import NoSchedule, SpareStatus
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.names import Ref
from tests.support.builders import a_pool
from tests.support.controllers_node import JOB, NOW, NodeStage, a_node, an_allocation, facts
from tests.support.decisions import blocks_of, capacities_of


@pytest.mark.req("F371")
def test_connected_node_is_running_and_schedulable() -> None:
    env = NodeStage(allocations=[an_allocation()])
    decision = env.run()
    status = env.node.status
    assert (status.phase, status.address, status.zone, status.boot_id) == ("running", "10.0.0.1", "z", "boot-1")
    assert env.condition_tuple() == ("True", "Connected", "is connected, 1.5 of 4 vCPU claimed, 1 job")
    assert env.condition_tuple("Schedulable") == ("True", "Open", "is accepting new jobs")
    assert (status.jobs, status.ports, status.last_heartbeat) == (("ch/primary/web",), ("8101/tcp",), None)
    assert (decision.requeue_after, blocks_of(decision)) == (15, ())
    assert [e.type for e in decision.events] == ["NodeStarted"]
    assert env.run().events == ()


def test_a_node_that_joined_just_before_the_server_stopped_is_not_called_connected() -> None:
    env = NodeStage(facts=facts(connected=False))
    env.run()
    assert env.condition_tuple()[:2] == ("Unknown", "Unheard")


def test_jobs_with_the_same_name_in_two_projects_are_counted_separately() -> None:
    other = replace(an_allocation(), id="v.1.1", uid="v", owner=JOB._replace(project="team-b"))
    env = NodeStage(allocations=[an_allocation(), other])
    env.run()
    assert env.node.status.jobs == ("ch/primary/web", "ch/primary/web")
    assert env.condition_tuple() == ("True", "Connected", "is connected, 3 of 4 vCPU claimed, 2 jobs")


@pytest.mark.req("F198", "F199", "F202", "F203")
def test_amounts_are_total_cap_reserved_and_free() -> None:
    env = NodeStage(a_node(utilizationCap=0.75), allocations=[an_allocation()])
    decision = env.run()
    vcpu = env.node.status.capacity["vcpu"]
    assert (vcpu.total, vcpu.cap, vcpu.reserved, vcpu.free) == (4, 3, 1.5, 1.5)
    memory = env.node.status.capacity["memory"]
    assert (memory.total, memory.cap, memory.reserved, memory.free) == (8192, 8192, 100, 8092)
    amounts = {"vcpu": (4000, 3000), "cores": (4, 4), "memory": (8192, 8192)}
    assert capacities_of(decision) == (SetCapacity("node-a", "local", amounts),)


@pytest.mark.req("F200", "F201", "F416")
@pytest.mark.parametrize(("reported", "cap"), [(1.0, 4), (0.5, 2), (0, 4), (-1, 4), (4, 4), (float("nan"), 4)])
def test_out_of_range_utilization_cap_means_full_capacity(reported: float, cap: float) -> None:
    env = NodeStage(facts=facts(utilization_cap=reported))
    env.run()
    assert env.node.status.capacity["vcpu"].cap == cap


def test_a_node_that_shrank_has_nothing_free() -> None:
    env = NodeStage(allocations=[an_allocation(6000)])
    env.run()
    assert env.node.status.capacity["vcpu"].free == 0
    assert env.condition_tuple("Schedulable") == (
        "False",
        "Overclaimed",
        "has less capacity than its jobs claim: 6 of 4 vcpu",
    )


@pytest.mark.req("F178")
def test_node_that_never_connected_suggests_the_join_command() -> None:
    env = NodeStage(facts=None)
    decision = env.run()
    assert (env.node.status.phase, capacities_of(decision), decision.requeue_after) == ("booting", (), None)
    assert env.condition_tuple() == (
        "False",
        "NoInventory",
        "has never connected. Run `rmctl node join node-a` to get its join command",
    )
    assert env.condition_tuple("Schedulable") == ("False", "NoInventory", "has not reported its capacity yet")


def test_node_is_not_ready_while_its_agent_has_another_address() -> None:
    env = NodeStage(facts=replace(facts(), address_problem="the agent reports 10.0.0.2"))
    env.run()
    assert env.condition_tuple() == (
        "False",
        "AddressChanged",
        "may be unreachable: the agent reports 10.0.0.2",
    )
    assert env.rows == [], "both addresses may work, and a job with data has no other node"
    env.facts = facts()
    env.run()
    assert env.condition_tuple()[:2] == ("True", "Connected")


def test_node_with_a_failed_agent_is_not_ready_or_schedulable() -> None:
    env = NodeStage(facts=facts(problem="the directory of its agent, /srv/a, is gone"))
    env.run()
    remedy = "Stop the agent and restart it with the command printed by `rmctl node join node-a`"
    message = f"cannot run jobs: the directory of its agent, /srv/a, is gone. {remedy}"
    assert env.condition_tuple() == ("False", "AgentFailed", message)
    assert env.condition_tuple("Schedulable") == (
        "False",
        "AgentFailed",
        "is not accepting new jobs: its agent cannot start any",
    )
    assert [row.reason for row in env.rows] == ["not ready"]
    env.facts = facts()
    env.run()
    assert (env.condition_tuple("Schedulable"), env.rows) == (("True", "Open", "is accepting new jobs"), [])


@pytest.mark.req("F371", "F372")
def test_node_goes_silent_then_lost_then_recovers() -> None:
    env = NodeStage(allocations=[an_allocation()])
    env.run()
    assert env.at(14.9).requeue_after == pytest.approx(0.1)
    decision = env.at(15)
    assert (env.node.status.phase, decision.requeue_after) == ("silent", 45)
    assert env.condition_tuple() == (
        "Unknown",
        "Silent",
        "is not responding; it will be declared lost after 1m without a heartbeat",
    )
    assert env.condition_tuple("Schedulable") == (
        "False",
        "Unreachable",
        "is unreachable: its agent is not sending heartbeats",
    )
    assert blocks_of(decision) == (Block("node-a", "unreachable"),)
    assert (decision.enqueue, [e.type for e in decision.events]) == ((Ref("pool", "local"), JOB), ["NodeStopping"])
    assert (blocks_of(env.at(59)), env.node.status.phase) == ((), "silent")
    decision = env.at(60)
    assert (env.node.status.phase, env.node.status.lost_at, decision.requeue_after) == ("lost", NOW + 60, None)
    remedy = (
        "Restart its agent, or run `rmctl node lost node-a` if it will not return: "
        "its volumes and its jobs with `onDisconnect: hold` wait for that declaration"
    )
    assert env.condition_tuple() == ("False", "Lost", f"has stopped sending heartbeats. {remedy}")
    assert (decision.enqueue, [e.type for e in decision.events]) == ((Ref("pool", "local"), JOB), ["NodeStopped"])
    env.facts = facts(NOW + 70)
    decision = env.at(71)
    status = env.node.status
    assert (status.phase, status.silent_since, status.lost_at) == ("running", None, None)
    assert blocks_of(decision) == (Unblock("node-a", "unreachable"),)
    assert decision.enqueue == (Ref("pool", "local"), JOB)


def test_healthy_node_is_requeued_early_only_when_it_is_about_to_go_silent() -> None:
    """A separate once-per-second scan detects silent nodes (controllers/fleet/liveness/silence.py)."""
    env = NodeStage(facts=replace(facts(), silent_seconds=15))
    assert env.run().requeue_after == 300
    assert env.at(13.5).requeue_after == 300
    assert env.at(14.5).requeue_after == pytest.approx(0.5)
    env.facts = replace(facts(NOW + 14.5, connected=False), silent_seconds=15)
    assert env.at(14.5).requeue_after == 15


def test_node_schedules_its_own_check_after_the_pool_raises_the_silence_timeout() -> None:
    env = NodeStage(facts=replace(facts(), silent_seconds=15), pool={"disconnect": {"silentSeconds": 30}})
    env.run()
    assert env.at(15.5).requeue_after == 14.5
    assert env.node.status.phase == "running"


def test_late_detection_does_not_extend_the_lost_timeout() -> None:
    env = NodeStage()
    env.run()
    decision = env.at(15.9)
    assert (env.node.status.silent_since, decision.requeue_after) == (NOW + 15, pytest.approx(44.1))


def test_heartbeat_timeouts_are_configurable_per_pool() -> None:
    env = NodeStage(pool={"disconnect": {"silentSeconds": 2, "lostSeconds": 5}})
    env.run()
    env.at(2)
    assert env.node.status.phase == "silent"
    env.at(5)
    assert env.node.status.phase == "lost"


def test_lowered_lost_timeout_does_not_apply_until_the_agent_knows_it() -> None:
    """The node's fences use the old timeout, and cannot be updated while it is unreachable."""
    env = NodeStage(
        facts=replace(facts(), lost_seconds=60), pool={"disconnect": {"silentSeconds": 2, "lostSeconds": 25}}
    )
    env.run()
    env.at(2)
    assert env.at(59).requeue_after == 1
    assert env.condition_tuple("Ready") == (
        "Unknown",
        "Silent",
        "is not responding; it will be declared lost after 1m without a heartbeat",
    )
    env.at(60)
    assert env.node.status.phase == "lost"


def test_lowered_silence_timeout_does_not_apply_until_the_agent_knows_it() -> None:
    env = NodeStage(
        facts=replace(facts(), silent_seconds=15), pool={"disconnect": {"silentSeconds": 2, "lostSeconds": 25}}
    )
    env.run()
    assert env.at(14).requeue_after == 1
    assert env.node.status.phase == "running"
    env.at(15)
    assert env.node.status.phase == "silent"


def test_clock_jump_makes_a_node_silent_but_not_lost() -> None:
    """A clock jump makes every heartbeat look stale, so the agents get time to send a new one."""
    env = NodeStage()
    env.run()
    decision = env.at(5000)
    assert (env.node.status.phase, decision.requeue_after) == ("silent", 45)
    env.facts = facts(NOW + 5003)
    env.at(5004)
    assert env.node.status.phase == "running"


def test_heartbeat_timeouts_count_from_server_start() -> None:
    env = NodeStage(started=NOW + 100)
    env.run()
    env.at(114)
    assert env.node.status.phase == "running"
    env.at(115)
    assert env.node.status.phase == "silent"
    env.at(159)
    assert env.node.status.phase == "silent"
    env.at(160)
    assert env.node.status.phase == "lost"


@pytest.mark.parametrize(("after", "phase"), [(15, "silent"), (60, "lost")])
def test_server_restart_does_not_change_the_phase_of_an_unresponsive_node(after: float, phase: str) -> None:
    """At startup every heartbeat time is reset to the start time, and no agent is connected yet."""
    env = NodeStage()
    for seconds in (0, 15, after):
        env.at(seconds)
    env.started = NOW + after + 1
    env.facts = facts(env.started, connected=False)
    decision = env.at(after + 2)
    assert (env.node.status.phase, decision.events, decision.enqueue) == (phase, (), ())


def test_the_brake_keeps_silent_nodes_from_being_lost() -> None:
    env = NodeStage(others=Silence(10, ("b", "c")))
    env.run()
    env.at(15)
    decision = env.at(60)
    assert (env.node.status.phase, decision.requeue_after) == ("silent", 5)
    cause = "3 of 10 nodes in pool local are not responding. Look for a common cause"
    assert env.condition_tuple() == (
        "Unknown",
        "Silent",
        f"is not responding, but will not be declared lost while {cause}",
    )
    env.others = Silence(10, ("b",))
    assert env.at(65).requeue_after == 60
    assert env.node.status.phase == "silent"
    env.at(125)
    assert env.node.status.phase == "lost"


@pytest.mark.parametrize(
    ("nodes", "silent", "exceeded"),
    [(10, 3, True), (10, 2, False), (15, 3, False), (16, 4, True), (3, 3, True), (2, 2, False), (20, 4, False)],
)
def test_brake_needs_at_least_three_nodes_and_more_than_a_fifth_of_the_pool(
    nodes: int, silent: int, exceeded: bool
) -> None:
    rules = PoolSpec.model_validate(a_pool()).brake
    assert Silence(nodes, tuple(str(n) for n in range(silent))).exceeds(rules) is exceeded


def test_operator_can_declare_a_silent_node_lost_despite_the_brake() -> None:
    env = NodeStage(others=Silence(10, ("b", "c")))
    for seconds in (0, 15):
        env.at(seconds)
    env.facts = facts(connected=False)
    env.node = replace(env.node, annotations={"rmctl/lost": "1970-01-12T13:47:00Z"})
    env.at(25)
    assert (env.node.status.phase, env.node.status.given_up) == ("lost", True)
    assert env.condition_tuple() == ("False", "Lost", "is not expected to return")
    env.facts = facts(NOW + 90)
    env.at(91)
    assert (env.node.status.phase, env.node.status.given_up) == ("running", False)


def test_declaring_a_node_lost_applies_immediately_even_if_its_stream_looks_open() -> None:
    env = NodeStage()
    for seconds in (0, 15):
        env.at(seconds)
    env.node = replace(env.node, annotations={"rmctl/lost": "1970-01-12T13:47:00Z"})
    env.at(20)
    assert (env.node.status.phase, env.node.status.given_up) == ("lost", True)
    env.facts = facts(NOW + 25)
    env.at(25)
    assert (env.node.status.phase, env.node.status.given_up) == ("running", False)


@pytest.mark.parametrize("word", ["1970-01-12T13:46:00Z", "yesterday", ""])
def test_stale_or_malformed_lost_annotation_is_ignored(word: str) -> None:
    env = NodeStage()
    for seconds in (0, 15):
        env.at(seconds)
    env.node = replace(env.node, annotations={"rmctl/lost": word})
    env.at(25)
    assert env.node.status.phase == "silent"


@pytest.mark.req("F246", "F247", "F248")
def test_cordon_reports_its_reason_and_the_uncordon_command() -> None:
    env = NodeStage(a_node(cordoned=True, cordonReason="kernel update"))
    decision = env.run()
    assert env.condition_tuple("Schedulable") == (
        "False",
        "Cordoned",
        "is cordoned: kernel update. Run `rmctl uncordon node-a` to allow new jobs",
    )
    assert env.condition_tuple() == ("True", "Connected", "is connected, 0 of 4 vCPU claimed, 0 jobs")
    assert (blocks_of(decision), [(r.reason, r.by) for r in env.node.status.no_schedule]) == (
        (),
        [("cordoned", "spec")],
    )


def test_dedicated_node_is_unschedulable_for_other_jobs() -> None:
    env = NodeStage(a_node(taints=[{"key": "dedicated", "value": "acme"}]))
    assert blocks_of(env.run()) == (Block("node-a", "dedicated=acme"),)
    assert env.condition_tuple("Schedulable") == ("False", "Dedicated", "is dedicated to acme")
    env.node = replace(a_node(), status=env.node.status)
    assert blocks_of(env.run()) == (Unblock("node-a", "dedicated=acme"),)


def test_no_schedule_entries_keep_their_start_time() -> None:
    env = NodeStage()
    env.run()
    env.at(15)
    env.at(30)
    assert [(r.reason, r.since) for r in env.node.status.no_schedule] == [("unreachable", NOW + 15)]


def test_cloud_node_launches_its_instance() -> None:
    instance = {"shape": {"instanceType": "m", "totalCapacity": 2, "totalCores": 2}, "machine": {"image": "ami-1"}}
    env = NodeStage(a_node(provider="aws", instance=instance), facts=None)
    assert [effect.kind for effect in env.run().effects] == ["RunMachine"]
    assert env.condition_tuple() == ("False", "Provisioning", "its instance is being launched")


def test_no_schedule_entries_from_other_controllers_are_reported() -> None:
    env = NodeStage(rows=[NoSchedule(reason="draining", by="drain/node-a", since=NOW - 5)])
    assert blocks_of(env.run()) == ()
    assert env.node.status.no_schedule == (NoSchedule(reason="draining", by="drain/node-a", since=NOW - 5),)
    assert env.condition_tuple("Schedulable") == (
        "False",
        "Draining",
        "is cordoned by drain/node-a. Run `rmctl uncordon node-a` to allow new jobs",
    )
    env.rows.append(NoSchedule(reason="cordoned", by="interruption/node-a", since=NOW))
    env.node = replace(env.node, spec=env.node.spec.model_copy(update={"cordoned": True}))
    env.rows.append(NoSchedule(reason="cordoned", by="spec", since=NOW))
    env.run()
    assert [(row.reason, row.by) for row in env.node.status.no_schedule] == [
        ("cordoned", "spec"),
        ("cordoned", "interruption/node-a"),
        ("draining", "drain/node-a"),
    ]


@pytest.mark.req("F192")
def test_spare_stays_consumed_after_its_job_leaves() -> None:
    env = NodeStage(a_node(spare={"reservedFor": ["live"]}))
    env.run()
    assert env.node.status.spare == SpareStatus(consumed=False, warmth=1)
    env.allocations = [an_allocation()]
    env.run()
    env.allocations = []
    env.run()
    assert env.node.status.spare == SpareStatus(consumed=True, warmth=1)
    env.node = replace(a_node(), status=env.node.status)
    env.run()
    assert env.node.status.spare is None


SINGLE = "ch/primary/web"


@pytest.mark.req("F98", "F100")
def test_single_use_instance_is_terminated_once_when_its_job_leaves() -> None:
    env = NodeStage(a_node(provider="aws"), allocations=[an_allocation()], single_use=(SINGLE,), provider_id="eu/i-1")
    assert env.run().effects == ()
    env.allocations, env.single_use = [], ()
    decision = env.at(5)
    assert [(effect.kind, effect.provider, effect.target) for effect in decision.effects] == [
        ("TerminateMachine", "aws", "node-a")
    ]
    assert [(event.type, event.message) for event in decision.events] == [
        ("NodeTerminated", "termination requested: singleUse: ch/primary/web has left")
    ]
    assert blocks_of(decision) == (Block("node-a", "terminating"),)
    assert env.condition_tuple("Schedulable") == ("False", "Terminating", "its machine is being terminated")
    again = env.at(6)
    assert (again.effects, again.events) == (decision.effects, ())


@pytest.mark.req("F99")
def test_self_registered_node_is_never_terminated() -> None:
    env = NodeStage(allocations=[an_allocation()], single_use=(SINGLE,))
    env.run()
    env.allocations, env.single_use = [], ()
    decision = env.run()
    assert (decision.effects, blocks_of(decision), env.node.status.terminate) == ((), (), None)
    assert env.condition_tuple("Schedulable") == ("True", "Open", "is accepting new jobs")


@pytest.mark.req("F101", "FA17")
def test_single_use_instance_waits_for_the_last_job_of_the_group() -> None:
    """Regardless of why the job left, its peers may still be running on the node."""
    peer = replace(an_allocation(), id="v.1.1", owner=Ref("job", "ch.primary.side", "default"))
    env = NodeStage(
        a_node(provider="aws"), allocations=[an_allocation(), peer], single_use=(SINGLE,), provider_id="eu/i-1"
    )
    env.run()
    env.allocations, env.single_use = [peer], ()
    assert (env.run().effects, env.node.status.terminate) == ((), None)
    env.allocations = []
    assert [effect.kind for effect in env.run().effects] == ["TerminateMachine"]


def test_shared_instance_is_not_terminated_when_its_jobs_leave() -> None:
    env = NodeStage(a_node(provider="aws"), allocations=[an_allocation()])
    env.run()
    env.allocations = []
    assert env.run().effects == ()
