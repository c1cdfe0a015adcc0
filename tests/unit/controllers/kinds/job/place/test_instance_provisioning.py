"""Launching a cloud instance for an unschedulable job: allocation, provisioning and timeouts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Block
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.placement import Spare
from rmctl.resources import conditions
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Restarts
from rmctl.resources.kinds.node import Node, NodeStatus, Terminate
from rmctl.resources.names import Ref, label_problem
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.machine import LaunchBackoff
from tests.support.controllers_node import an_allocation, facts
from tests.support.decisions import avoided_places_of, blocks_of, drains_of
from tests.support.job_situations import SHAPE, TIER, a_machine, elastic
from tests.support.job_stage import JobStage, a_pool_resource, complete_start

NOW = 1_000_000.0


@pytest.mark.req("F9", "F29")
def test_unschedulable_job_launches_an_instance_and_allocates_capacity_on_it():
    env = elastic()
    decision = env.run()
    (machine,) = env.machines.values()
    assert (machine.tier, machine.spec["instanceType"], machine.spec["zone"]) == ("spot", "m5.large", "a")
    assert machine.amounts == {"vcpu": 2000, "cores": 2, "memory": 8192}
    assert [claim.node for claim in env.allocations.values()] == [machine.node]
    assert decision.effects[0].target == machine.node
    env.run()
    assert env.condition_tuple() == (
        "False",
        "Provisioning",
        f"is waiting for {machine.node}: m5.large of aws is starting",
    )


@pytest.mark.req("FA43")
def test_instance_records_its_pool_because_tier_names_are_not_unique():
    launched = []
    for name in ("local", "other"):
        env = elastic()
        env.pool = replace(env.pool, ref=Ref("pool", name))
        env.run()
        launched += [(machine.spec["pool"], machine.spec["tier"]) for machine in env.machines.values()]
    assert launched == [("local", "spot"), ("other", "spot")]


def test_repeated_reconcile_launches_the_same_instance():
    first, second = elastic(), elastic()
    first.run()
    second.run()
    assert list(first.machines) == list(second.machines)


@pytest.mark.parametrize(
    ("tier", "start"), [("Spot Tier/ü", "spot-tier-"), ("ü", ""), ("a" * 63, "a" * 54 + "-"), ("a--b", "a--b-")]
)
def test_node_name_is_valid_for_any_tier_name(tier, start):
    env = elastic(name=tier)
    env.run()
    (machine,) = env.machines.values()
    assert machine.node[:-8] == start
    assert label_problem(machine.node) is None


def test_job_is_unschedulable_if_the_provider_is_not_configured():
    env = elastic()
    env.scheduling = Scheduling(clouds=frozenset({"oci"}))
    env.run()
    assert not env.machines
    assert env.condition_tuple()[1] == "NoFit"


def test_zone_with_insufficient_capacity_is_skipped():
    env = elastic()
    env.launch_backoffs.append(LaunchBackoff("local", "spot", "m5.large", "a", NOW + 180))
    env.run()
    assert [machine.spec["zone"] for machine in env.machines.values()] == ["b"]


def test_job_reports_an_exceeded_budget_and_launches_a_cheaper_type():
    env = elastic()
    env.pool = a_pool_resource(tiers=[TIER], limits={"spendPerHour": 0.25})
    env.spent = 0.2
    env.run()
    assert not env.machines
    why = (
        "the pool has no nodes; tier spot cannot launch an instance: "
        "m5.large costs 0.1 per hour, and the pool is already spending 0.2 of its 0.25 limit"
    )
    assert env.condition_tuple("Unschedulable") == ("True", "SpendCeiling", why)
    small = {**SHAPE, "instanceType": "t3.small", "pricePerHour": 0.05}
    env.pool = a_pool_resource(
        tiers=[{**TIER, "candidateInstanceTypes": [SHAPE, small]}], limits={"spendPerHour": 0.25}
    )
    env.after(31).run()
    assert [machine.spec["instanceType"] for machine in env.machines.values()] == ["t3.small"]


def test_oci_instance_gets_a_zone_and_the_regional_subnet():
    env = elastic(kind="oci", machine={"image": "i", "subnets": ["net"]})
    env.scheduling = Scheduling(clouds=frozenset({"oci"}))
    env.launch_backoffs.append(LaunchBackoff("local", "spot", "m5.large", "a", NOW + 180))
    env.run()
    (machine,) = env.machines.values()
    assert (machine.spec["zone"], machine.spec["subnet"]) == ("b", "net")
    refused = {"run/1": record("run/1", "rejected", code="NO_CAPACITY")}
    assert [
        backoff.place
        for backoff in avoided_places_of(decided(a_machine(provider="oci", zone="b", subnet="net"), refused))
    ] == ["b"]


GPU_SHAPE = {**SHAPE, "instanceType": "g4dn.xlarge", "gpus": [{"model": "T4", "count": 2}]}


def with_gpus() -> JobStage:
    """A job that needs two GPUs and is placed on an instance that is still provisioning."""
    env = elastic(candidateInstanceTypes=[SHAPE, GPU_SHAPE])
    gpus = [{"class": "gpu", "count": 2, "selector": "gpuModel = T4"}]
    env.spec(requirements={"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "devices": gpus})
    env.run()
    env.run()
    return env


def test_gpu_job_launches_a_gpu_instance_and_starts_on_the_reported_devices():
    env = with_gpus()
    (machine,) = env.machines.values()
    assert machine.spec["instanceType"] == "g4dn.xlarge"
    assert (env.effects, env.job.status.devices) == ({}, ())
    assert env.condition_tuple() == (
        "False",
        "Provisioning",
        f"is waiting for {machine.node}: m5.large of aws is starting",
    )
    env.boot_node(machine.node, *(Device(name, "gpu", {"gpuModel": "T4"}) for name in ("GPU-a", "GPU-b")))
    env.run()
    (start,) = env.effects.values()
    assert (start.target, start.request["devices"]) == (machine.node, ["GPU-a", "GPU-b"])
    assert [claim.node for claim in env.allocations.values()] == [machine.node]
    assert len(env.machines) == 1


@pytest.mark.parametrize(
    ("declared", "launches"),
    [({"vramGiB": 80, "nvlink": True}, 1), ({"vramGiB": 40, "nvlink": True}, 0), ({"vramGiB": 80}, 0)],
)
def test_a_request_for_gpu_memory_and_nvlink_launches_a_type_that_has_both(declared, launches):
    env = elastic(candidateInstanceTypes=[{**SHAPE, "gpus": [{"model": "H100", "count": 8, **declared}]}])
    gpus = [{"class": "gpu", "count": 4, "selector": "gpuModel = H100, vramGiB >= 80", "topology": "nvlink-all"}]
    env.spec(requirements={"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "devices": gpus})
    for _ in range(3):
        env.run()
    assert [allocation.node for allocation in env.allocations.values()] == list(env.machines)
    assert len(env.machines) == launches


def test_gpu_job_stays_on_its_booted_instance_although_an_earlier_tier_could_launch_one():
    env = with_gpus()
    (machine,) = env.machines.values()
    tier = {**TIER, "candidateInstanceTypes": [SHAPE, GPU_SHAPE]}
    env.pool = a_pool_resource(tiers=[{**tier, "name": "cheaper"}, tier])
    env.boot_node(machine.node, *(Device(name, "gpu", {"gpuModel": "T4"}) for name in ("GPU-a", "GPU-b")))
    env.run()
    assert [claim.node for claim in env.allocations.values()] == list(env.machines) == [machine.node]


def test_job_leaves_an_instance_with_too_few_devices_and_reports_why():
    env = with_gpus()
    (machine,) = env.machines.values()
    env.boot_node(machine.node, Device("GPU-a", "gpu", {"gpuModel": "T4"}))
    decision = env.run()
    assert f"is leaving {machine.node}: it has 1 gpu free, 2 needed" in [event.message for event in decision.events]
    assert [claim.node for claim in env.allocations.values()] == list(env.machines)[1:]


@pytest.mark.parametrize(
    ("allocations", "has", "reason"),
    [
        ([an_allocation(3000)], {"capacity_milli": 2000}, "m5.large declares 4 vCPU, but the instance has 2"),
        ([], {"capacity_milli": 2000}, "m5.large declares 4 vCPU, but the instance has 2"),  # the job has left already
        ([an_allocation(2000), an_allocation(1000)], {"capacity_milli": 2000}, None),
        ([replace(an_allocation(), cores=3)], {"cores": 2}, "m5.large declares 4 cores, but the instance has 2"),
        (
            [replace(an_allocation(), memory_mib=8000)],
            {"memory_mib": 7700},
            "m5.large declares 8192 MiB of memory, but the instance has 7700",
        ),
        ([an_allocation()], {"memory_mib": 7700}, None),
    ],
)
def test_type_with_overstated_capacity_is_avoided_in_every_zone(allocations, has, reason):
    shape = {**SHAPE, "totalCapacity": 4, "totalCores": 4}
    pool = a_pool_resource(tiers=[{**TIER, "candidateInstanceTypes": [shape]}])
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    waiting = ObservedNode(pool=pool, effects=started, allocations=allocations or [an_allocation(3000)])
    booting = a_machine(NodeController().decide(a_machine(), waiting, Facts(NOW)).status)
    booted = replace(waiting, facts=replace(facts(NOW, **has), node="spot-1"), allocations=allocations)
    decision = NodeController().decide(booting, booted, Facts(NOW))
    backoffs = () if reason is None else (LaunchBackoff("local", "spot", "m5.large", "", NOW + 3600, reason),)
    assert avoided_places_of(decision) == backoffs
    assert avoided_places_of(NodeController().decide(a_machine(decision.status), booted, Facts(NOW + 1))) == ()
    env = elastic()
    env.launch_backoffs += backoffs
    env.run()
    assert len(env.machines) == (reason is None)


def test_full_tier_and_insufficient_capacity_are_reported():
    env = elastic(maxNodes=0)
    env.run()
    full = "the pool has no nodes; tier spot cannot launch an instance: it is at its node limit (0 of 0)"
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", full)
    env = elastic(zones=["a"])
    env.launch_backoffs.append(
        LaunchBackoff("local", "spot", "m5.large", "a", 1_000_180.0, "InsufficientInstanceCapacity")
    )
    env.run()
    avoided = "m5.large is being avoided until 1970-01-12T13:49:40Z: InsufficientInstanceCapacity"
    assert (
        env.condition_tuple("Unschedulable")[2]
        == f"the pool has no nodes; tier spot cannot launch an instance: {avoided}"
    )


def test_node_is_blocked_when_its_instance_is_late():
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    early = decided(a_machine(), started, NOW + 1)
    assert blocks_of(early) == ()
    assert conditions.find(early.status.conditions, "Schedulable").status == "True"
    late = decided(a_machine(early.status), started, NOW + 601)
    assert blocks_of(late) == (Block("spot-1", "unreachable"),)


@pytest.mark.req("F27")
def test_job_launches_another_instance_after_a_boot_timeout():
    env = elastic()
    env.run()
    (name,) = env.machines
    env.fail_machine(name)
    env.run()
    env.run()
    assert len(env.machines) == 2
    assert env.job.status.restarts.last_hour == 0


def decided(node: Node, effects: dict[str, EffectRecord], now: float = NOW, **tier) -> Decision:
    view = ObservedNode(pool=a_pool_resource(tiers=[{**TIER, **tier}]), effects=effects, agents="tls://server:7443")
    return NodeController().decide(node, view, Facts(now))


def record(key: str, state: str, **fields) -> EffectRecord:
    return EffectRecord(
        "n", key, Ref("node", "spot-1"), "RunMachine", "aws", "spot-1", 1, "", {}, state, 1, NOW, **fields
    )


@pytest.mark.req("F371")
def test_node_launches_its_instance_once_and_waits_for_it():
    node = a_machine()
    decision = decided(node, {})
    (launch,) = decision.effects
    assert (launch.kind, launch.key, launch.request["zone"], launch.request["image"]) == (
        "RunMachine",
        "run/1",
        "a",
        "ami-1",
    )
    assert "{joinToken}" in launch.request["userData"]
    node = replace(node, status=decision.status)
    booting = decided(node, {"run/1": record("run/1", "applied", external_ref="eu/i-1")}, NOW + 5)
    assert (booting.status.phase, booting.status.provider_id, booting.effects) == ("booting", "eu/i-1", ())
    assert [event.type for event in booting.events] == ["NodeStarting"]


def test_tier_without_a_region_launches_in_the_default_region():
    view = ObservedNode(pool=a_pool_resource(tiers=[TIER]), agents="tls://server:7443", region="eu-west-1")
    for named, region in ((None, "eu-west-1"), ("eu-central-1", "eu-central-1")):
        (launch,) = NodeController().decide(a_machine(region=named), view, Facts(NOW)).effects
        assert launch.request["region"] == region


def test_rejected_launch_removes_the_node_and_backs_off_the_zone():
    decision = decided(a_machine(), {"run/1": record("run/1", "rejected", code="NO_CAPACITY", error="none left")})
    assert decision.remove
    assert [(place.place, place.until) for place in avoided_places_of(decision)] == [("a", NOW + 180)]
    assert "none left" in decision.status.machine.problem


@pytest.mark.req("F28")
def test_a_machine_whose_agent_never_connects_is_terminated():
    status = decided(a_machine(), {}).status
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    late = decided(a_machine(status), started, NOW + 601)
    assert late.status.machine.problem == "the agent on eu/i-1 did not connect within 10m"
    assert late.effects == ()
    ended = decided(a_machine(late.status), started, NOW + 901)
    assert [(effect.kind, effect.request["providerId"]) for effect in ended.effects] == [("TerminateMachine", "eu/i-1")]
    over = {**started, "terminate/1": record("terminate/1", "applied")}
    assert decided(a_machine(ended.status), over, NOW + 910).remove
    ready = conditions.find(late.status.conditions, "Ready")
    assert "the instance will be terminated" in ready.message


def test_instance_of_a_lost_node_is_terminated_after_an_hour():
    status = NodeStatus(phase="lost", silent_since=NOW, lost_at=NOW, provider_id="eu/i-1")
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    heard = replace(facts(NOW - 60, connected=False), node="spot-1")
    view = ObservedNode(pool=a_pool_resource(tiers=[TIER]), effects=started, facts=heard)
    for seconds, kinds in ((3599, ["CheckMachine"]), (3601, ["CheckMachine", "TerminateMachine"])):
        decision = NodeController().decide(a_machine(status), view, Facts(NOW + seconds))
        assert [effect.kind for effect in decision.effects] == kinds


@pytest.mark.req("F279")
def test_deleted_node_terminates_its_instance_once_empty_without_a_cordon_or_drain():
    """A job placed concurrently with the deletion keeps the instance alive, but the node accepts no new jobs."""
    node = replace(a_machine(NodeStatus(phase="running", provider_id="eu/i-1")), deletion_timestamp=NOW)
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    view = ObservedNode(pool=a_pool_resource(tiers=[TIER]), effects=started, facts=replace(facts(NOW), node="spot-1"))
    used = NodeController().decide(node, replace(view, allocations=[an_allocation()]), Facts(NOW))
    assert (used.effects, used.guards, blocks_of(used)) == ((), (), (Block("spot-1", "terminating"),))
    empty = NodeController().decide(node, view, Facts(NOW))
    assert [effect.kind for effect in empty.effects] == ["TerminateMachine"]
    assert (drains_of(empty), node.spec.cordoned) == ((), False)


def test_terminated_instance_is_lost_permanently():
    """Jobs stopped by a forced drain may be configured to wait for their node to return."""
    ended = {
        "run/1": record("run/1", "applied", external_ref="eu/i-1"),
        "terminate/1": record("terminate/1", "applied", external_ref="eu/i-1"),
    }
    heard = replace(facts(NOW - 60, connected=False), node="spot-1")
    status = NodeStatus(
        phase="silent", silent_since=NOW - 45, terminate=Terminate(issued_at=NOW - 60, reason="drained")
    )
    check = f"check/{round(heard.last_heartbeat * 1000)}"
    off, stale = ({**ended, key: record(key, "applied")} for key in (check, "check/1"))
    for effects, given_up in (({"run/1": ended["run/1"]}, False), (ended, False), (stale, False), (off, True)):
        view = ObservedNode(
            pool=a_pool_resource(tiers=[TIER]), effects=effects, facts=heard, allocations=[an_allocation()]
        )
        new_status = NodeController().decide(a_machine(status), view, Facts(NOW)).status
        assert (new_status.phase, new_status.given_up) == ("lost", given_up)


@pytest.mark.req("F133", "F134", "FA8")
@pytest.mark.parametrize(("spare", "left"), [(None, 0), (Spare(), 2)])
def test_launching_an_instance_for_a_job_resets_its_hourly_restart_count(spare, left):
    """A hot spare was not launched for the job, so it resets nothing. Lifetime counts are never reset."""
    env = elastic()
    env.run()
    restarts = Restarts(at=(env.now - 20, env.now - 10), failed=2)
    env.job = replace(env.job, status=env.job.status.model_copy(update={"restarts": restarts}))
    env.run()
    assert (env.condition_tuple()[1], len(env.job.status.restarts.at)) == ("Provisioning", 2)
    (name,) = env.machines
    env.boot_node(name)
    env.fleet.put_node(replace(env.fleet.node(name), spare=spare))
    complete_start(env)
    assert (env.job.status.restarts.last_hour, env.job.status.restarts.failed) == (left, 2)


def test_rejected_launches_do_not_count_against_the_job():
    env = elastic()
    env.run()
    for _ in range(7):
        env.fail_machine(list(env.machines)[-1], "refused")
        env.run()
        env.run()
    assert (len(env.machines), env.job.status.machines_at) == (8, ())


@pytest.mark.req("F309", "F310")
def test_move_can_launch_an_instance():
    own = {"name": "local", "kind": "local-servers", "scaleOut": "fixed"}
    env = elastic()
    env.pool = a_pool_resource(tiers=[own, TIER])
    env.node("node-a").up().migrate()
    env.run()
    (machine,) = env.machines.values()
    assert env.job.status.move.target_node == machine.node
    assert env.effects["prepare/1/2"].target == machine.node
    env.fail_machine(machine.node)
    env.run()
    assert (env.job.status.move.phase, env.job.status.move.target_node) == ("preparing", list(env.machines)[1])
    assert env.condition_tuple()[:2] == ("True", "Moving")
