"""A job that fits nowhere gets a machine of its own pool: ordered with its room, awaited, and given up in time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.fleet.changes import Block
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.view import NodeView
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.placement import Spare
from rmctl.resources import conditions
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Restarts
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus, Terminate
from rmctl.resources.names import Ref, label_problem
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.machine import SoldOut
from tests.support.controllers_node import a_claim, facts
from tests.support.decisions import blocks_of, drains_of, sold_out_of
from tests.support.job_stage import Stage, a_job, a_pool_resource, begun

NOW = 1_000_000.0
SHAPE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 8192, "pricePerHour": 0.1}
TIER = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "region": "eu-central-1",
    "zones": ["a", "b"],
    "candidateInstanceTypes": [SHAPE],
    "machine": {"image": "ami-1"},
}


def elastic(**tier) -> Stage:
    pool = a_pool_resource(tiers=[{**TIER, **tier}])
    return Stage(a_job(), pool=pool, scheduling=Scheduling(clouds=frozenset({"aws"}), agents="tls://server:7443"))


@pytest.mark.req("F9", "F29")
def test_a_job_without_a_place_orders_a_machine_and_takes_its_room_on_it():
    on = elastic()
    decision = on.run()
    (machine,) = on.machines.values()
    assert (machine.tier, machine.spec["instanceType"], machine.spec["zone"]) == ("spot", "m5.large", "a")
    assert machine.amounts == {"vcpu": 2000, "cores": 2, "memory": 8192}
    assert [claim.node for claim in on.allocations.values()] == [machine.node]
    assert decision.effects[0].target == machine.node
    on.run()
    assert on.said() == ("False", "Provisioning", f"waits for {machine.node}: m5.large of aws is being started")


@pytest.mark.req("FA43")
def test_a_machine_carries_its_pool_beside_its_tier_whose_name_another_pool_may_use():
    found = []
    for name in ("local", "other"):
        on = elastic()
        on.pool = replace(on.pool, ref=Ref("pool", name))
        on.run()
        found += [(machine.spec["pool"], machine.spec["tier"]) for machine in on.machines.values()]
    assert found == [("local", "spot"), ("other", "spot")]


def test_a_pass_that_is_repeated_orders_the_same_machine():
    first, second = elastic(), elastic()
    first.run()
    second.run()
    assert list(first.machines) == list(second.machines)


@pytest.mark.parametrize(
    ("tier", "start"), [("Spot Tier/ü", "spot-tier-"), ("ü", ""), ("a" * 63, "a" * 54 + "-"), ("a--b", "a--b-")]
)
def test_a_machine_has_a_valid_name_whatever_its_tier_is_called(tier, start):
    on = elastic(name=tier)
    on.run()
    (machine,) = on.machines.values()
    assert machine.node[:-8] == start
    assert label_problem(machine.node) is None


def test_without_access_to_the_cloud_the_job_says_so():
    on = elastic()
    on.scheduling = Scheduling(clouds=frozenset({"oci"}))
    on.run()
    assert not on.machines
    assert on.said()[1] == "NoFit"


def test_a_place_that_is_sold_out_is_left_out():
    on = elastic()
    on.sold_out.append(SoldOut("local", "spot", "m5.large", "a", NOW + 180))
    on.run()
    assert [machine.spec["zone"] for machine in on.machines.values()] == ["b"]


def test_a_job_whose_machine_would_exceed_the_budget_says_so_and_buys_a_cheaper_one():
    on = elastic()
    on.pool = a_pool_resource(tiers=[TIER], limits={"spendPerHour": 0.25})
    on.spent = 0.2
    on.run()
    assert not on.machines
    why = (
        "the pool has no nodes; tier spot starts no machine: "
        "m5.large costs 0.1 per hour, and the pool spends 0.2 of at most 0.25"
    )
    assert on.said("Unschedulable") == ("True", "SpendCeiling", why)
    small = {**SHAPE, "instanceType": "t3.small", "pricePerHour": 0.05}
    on.pool = a_pool_resource(tiers=[{**TIER, "candidateInstanceTypes": [SHAPE, small]}], limits={"spendPerHour": 0.25})
    on.after(31).run()
    assert [machine.spec["instanceType"] for machine in on.machines.values()] == ["t3.small"]


def test_a_machine_of_oci_gets_a_zone_and_the_subnet_which_spans_them():
    on = elastic(kind="oci", machine={"image": "i", "subnets": ["net"]})
    on.scheduling = Scheduling(clouds=frozenset({"oci"}))
    on.sold_out.append(SoldOut("local", "spot", "m5.large", "a", NOW + 180))
    on.run()
    (machine,) = on.machines.values()
    assert (machine.spec["zone"], machine.spec["subnet"]) == ("b", "net")
    refused = {"run/1": record("run/1", "rejected", code="NO_CAPACITY")}
    assert [one.place for one in sold_out_of(decided(a_machine(provider="oci", zone="b", subnet="net"), refused))] == [
        "b"
    ]


GPU_SHAPE = {**SHAPE, "instanceType": "g4dn.xlarge", "gpus": [{"model": "T4", "count": 2}]}


def with_gpus() -> Stage:
    """A job that needs two GPUs, and has its place on a machine that has yet to come."""
    on = elastic(candidateInstanceTypes=[SHAPE, GPU_SHAPE])
    gpus = [{"class": "gpu", "count": 2, "selector": "gpuModel = T4"}]
    on.spec(requirements={"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "devices": gpus})
    on.run()
    on.run()
    return on


def test_a_job_that_needs_devices_orders_a_machine_whose_type_has_them_and_starts_on_those_that_came():
    on = with_gpus()
    (machine,) = on.machines.values()
    assert machine.spec["instanceType"] == "g4dn.xlarge"
    assert (on.effects, on.job.status.devices) == ({}, ())
    assert on.said() == ("False", "Provisioning", f"waits for {machine.node}: m5.large of aws is being started")
    on.arrive(machine.node, *(Device(name, "gpu", {"gpuModel": "T4"}) for name in ("GPU-a", "GPU-b")))
    on.run()
    (start,) = on.effects.values()
    assert (start.target, start.request["devices"]) == (machine.node, ["GPU-a", "GPU-b"])
    assert [claim.node for claim in on.allocations.values()] == [machine.node]
    assert len(on.machines) == 1


def test_a_machine_that_comes_with_fewer_devices_loses_its_job_which_tells_why():
    on = with_gpus()
    (machine,) = on.machines.values()
    on.arrive(machine.node, Device("GPU-a", "gpu", {"gpuModel": "T4"}))
    decision = on.run()
    assert f"leaves {machine.node}: it has 1 gpu free, 2 needed" in [event.message for event in decision.events]
    assert [claim.node for claim in on.allocations.values()] == list(on.machines)[1:]


@pytest.mark.parametrize(
    ("claims", "has", "reason"),
    [
        ([a_claim(3000)], {"capacity_milli": 2000}, "m5.large declares 4 vCPU, its machine has 2"),
        ([], {"capacity_milli": 2000}, "m5.large declares 4 vCPU, its machine has 2"),  # the job has left already
        ([a_claim(2000), a_claim(1000)], {"capacity_milli": 2000}, None),
        ([replace(a_claim(), cores=3)], {"cores": 2}, "m5.large declares 4 cores, its machine has 2"),
        (
            [replace(a_claim(), memory_mib=8000)],
            {"memory_mib": 7700},
            "m5.large declares 8192 MiB of memory, its machine has 7700",
        ),
        ([a_claim()], {"memory_mib": 7700}, None),
    ],
)
def test_a_type_that_declares_more_than_its_machine_has_for_a_job_rests_in_every_zone(claims, has, reason):
    shape = {**SHAPE, "totalCapacity": 4, "totalCores": 4}
    pool = a_pool_resource(tiers=[{**TIER, "candidateInstanceTypes": [shape]}])
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    waits = NodeView(pool=pool, effects=started, allocations=claims or [a_claim(3000)])
    booting = a_machine(NodeController().decide(a_machine(), waits, Facts(NOW)).status)
    came = replace(waits, facts=replace(facts(NOW, **has), node="spot-1"), allocations=claims)
    found = NodeController().decide(booting, came, Facts(NOW))
    rest = () if reason is None else (SoldOut("local", "spot", "m5.large", "", NOW + 3600, reason),)
    assert sold_out_of(found) == rest
    assert sold_out_of(NodeController().decide(a_machine(found.status), came, Facts(NOW + 1))) == ()
    on = elastic()
    on.sold_out += rest
    on.run()
    assert len(on.machines) == (reason is None)


def test_a_tier_that_is_full_or_sold_out_says_so():
    on = elastic(maxNodes=0)
    on.run()
    full = "the pool has no nodes; tier spot starts no machine: it has 0 of at most 0 nodes"
    assert on.said("Unschedulable") == ("True", "NoFit", full)
    on = elastic(zones=["a"])
    on.sold_out.append(SoldOut("local", "spot", "m5.large", "a", 1_000_180.0, "InsufficientInstanceCapacity"))
    on.run()
    gone = "m5.large is being avoided until 1970-01-12T13:49:40Z: InsufficientInstanceCapacity"
    assert on.said("Unschedulable")[2] == f"the pool has no nodes; tier spot starts no machine: {gone}"


def test_a_node_whose_machine_is_late_takes_no_jobs_until_it_comes():
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    early = decided(a_machine(), started, NOW + 1)
    assert blocks_of(early) == ()
    assert conditions.find(early.status.conditions, "Schedulable").status == "True"
    late = decided(a_machine(early.status), started, NOW + 601)
    assert blocks_of(late) == (Block("spot-1", "unreachable"),)


@pytest.mark.req("F27")
def test_a_machine_that_does_not_come_in_time_loses_its_job_which_orders_another():
    on = elastic()
    on.run()
    (name,) = on.machines
    on.fail_machine(name)
    on.run()
    on.run()
    assert len(on.machines) == 2
    assert on.job.status.restarts.last_hour == 0


def a_machine(status: NodeStatus | None = None, **spec) -> Node:
    document = {"pool": "local", "tier": "spot", "provider": "aws", "instanceType": "m5.large", "zone": "a", **spec}
    return Node(Ref("node", "spot-1"), "n", 1, 1, NodeSpec.model_validate(document), status or NodeStatus(), document)


def decided(node: Node, effects: dict[str, EffectRecord], now: float = NOW, **tier) -> Decision:
    view = NodeView(pool=a_pool_resource(tiers=[{**TIER, **tier}]), effects=effects, agents="tls://server:7443")
    return NodeController().decide(node, view, Facts(now))


def record(key: str, state: str, **fields) -> EffectRecord:
    return EffectRecord(
        "n", key, Ref("node", "spot-1"), "RunMachine", "aws", "spot-1", 1, "", {}, state, 1, NOW, **fields
    )


@pytest.mark.req("F371")
def test_the_node_orders_its_machine_once_and_waits_for_it():
    node = a_machine()
    decision = decided(node, {})
    (order,) = decision.effects
    assert (order.kind, order.key, order.request["zone"], order.request["image"]) == (
        "RunMachine",
        "run/1",
        "a",
        "ami-1",
    )
    assert "{joinToken}" in order.request["userData"]
    node = replace(node, status=decision.status)
    booting = decided(node, {"run/1": record("run/1", "applied", external_ref="eu/i-1")}, NOW + 5)
    assert (booting.status.phase, booting.status.provider_id, booting.effects) == ("booting", "eu/i-1", ())
    assert [event.type for event in booting.events] == ["NodeStarting"]


def test_a_machine_whose_tier_names_no_region_starts_in_that_of_the_settings():
    view = NodeView(pool=a_pool_resource(tiers=[TIER]), agents="tls://server:7443", region="eu-west-1")
    for named, region in ((None, "eu-west-1"), ("eu-central-1", "eu-central-1")):
        (order,) = NodeController().decide(a_machine(region=named), view, Facts(NOW)).effects
        assert order.request["region"] == region


def test_a_refused_machine_is_removed_and_its_place_left_out():
    found = decided(a_machine(), {"run/1": record("run/1", "rejected", code="NO_CAPACITY", error="none left")})
    assert found.remove
    assert [(place.place, place.until) for place in sold_out_of(found)] == [("a", NOW + 180)]
    assert "none left" in found.status.machine.problem


@pytest.mark.req("F28")
def test_a_machine_whose_agent_never_connects_is_terminated():
    status = decided(a_machine(), {}).status
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    late = decided(a_machine(status), started, NOW + 601)
    assert late.status.machine.problem == "the agent of eu/i-1 did not connect within 10m"
    assert late.effects == ()
    ended = decided(a_machine(late.status), started, NOW + 901)
    assert [(effect.kind, effect.request["providerId"]) for effect in ended.effects] == [("TerminateMachine", "eu/i-1")]
    over = {**started, "terminate/1": record("terminate/1", "applied")}
    assert decided(a_machine(ended.status), over, NOW + 910).remove
    ready = conditions.find(late.status.conditions, "Ready")
    assert "terminated then" in ready.message


def test_the_machine_of_a_lost_node_is_given_back_after_an_hour():
    status = NodeStatus(phase="lost", silent_since=NOW, lost_at=NOW, provider_id="eu/i-1")
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    heard = replace(facts(NOW - 60, connected=False), node="spot-1")
    view = NodeView(pool=a_pool_resource(tiers=[TIER]), effects=started, facts=heard)
    assert NodeController().decide(a_machine(status), view, Facts(NOW + 3599)).effects == ()
    (end,) = NodeController().decide(a_machine(status), view, Facts(NOW + 3601)).effects
    assert end.kind == "TerminateMachine"


@pytest.mark.req("F279")
def test_a_deleted_node_ends_its_machine_without_a_cordon_or_a_drain_once_it_is_empty():
    """A job that came at the same moment keeps the machine, which takes no other one."""
    node = replace(a_machine(NodeStatus(phase="running", provider_id="eu/i-1")), deletion_timestamp=NOW)
    started = {"run/1": record("run/1", "applied", external_ref="eu/i-1")}
    view = NodeView(pool=a_pool_resource(tiers=[TIER]), effects=started, facts=replace(facts(NOW), node="spot-1"))
    used = NodeController().decide(node, replace(view, allocations=[a_claim()]), Facts(NOW))
    assert (used.effects, used.guards, blocks_of(used)) == ((), (), (Block("spot-1", "terminating"),))
    empty = NodeController().decide(node, view, Facts(NOW))
    assert [effect.kind for effect in empty.effects] == ["TerminateMachine"]
    assert (drains_of(empty), node.spec.cordoned) == ((), False)


def test_nobody_waits_for_the_return_of_a_terminated_machine():
    """Jobs that a forced drain has ended may have the rule to wait for their node."""
    ended = {
        "run/1": record("run/1", "applied", external_ref="eu/i-1"),
        "terminate/1": record("terminate/1", "applied", external_ref="eu/i-1"),
    }
    heard = replace(facts(NOW - 60, connected=False), node="spot-1")
    status = NodeStatus(
        phase="silent", silent_since=NOW - 45, terminate=Terminate(issued_at=NOW - 60, reason="drained")
    )
    for effects, given_up in (({"run/1": ended["run/1"]}, False), (ended, True)):
        view = NodeView(pool=a_pool_resource(tiers=[TIER]), effects=effects, facts=heard, allocations=[a_claim()])
        found = NodeController().decide(a_machine(status), view, Facts(NOW)).status
        assert (found.phase, found.given_up) == ("lost", given_up)


@pytest.mark.req("F133", "F134", "FA8")
@pytest.mark.parametrize(("spare", "left"), [(None, 0), (Spare(), 2)])
def test_restarts_before_a_machine_came_for_the_job_do_not_count_any_more(spare, left):
    """The machine of a hot spare was not ordered for the job. Lifetime counts stay."""
    on = elastic()
    on.run()
    restarts = Restarts(at=(on.now - 20, on.now - 10), failed=2)
    on.job = replace(on.job, status=on.job.status.model_copy(update={"restarts": restarts}))
    on.run()
    assert (on.said()[1], len(on.job.status.restarts.at)) == ("Provisioning", 2)
    (name,) = on.machines
    on.arrive(name)
    on.fleet.put_node(replace(on.fleet.node(name), spare=spare))
    begun(on)
    assert (on.job.status.restarts.last_hour, on.job.status.restarts.failed) == (left, 2)


def test_instances_that_never_come_do_not_count_against_the_job():
    on = elastic()
    on.run()
    for _ in range(7):
        on.fail_machine(list(on.machines)[-1], "refused")
        on.run()
        on.run()
    assert (len(on.machines), on.job.status.machines_at) == (8, ())


@pytest.mark.req("F309", "F310")
def test_a_move_may_order_a_machine():
    own = {"name": "local", "kind": "local-servers", "scaleOut": "fixed"}
    on = elastic()
    on.pool = a_pool_resource(tiers=[own, TIER])
    on.node("node-a").up().migrate()
    on.run()
    (machine,) = on.machines.values()
    assert on.job.status.move.target_node == machine.node
    assert on.effects["prepare/1/2"].target == machine.node
    on.fail_machine(machine.node)
    on.run()
    assert (on.job.status.move.phase, on.job.status.move.target_node) == ("preparing", list(on.machines)[1])
    assert on.said()[:2] == ("True", "Moving")
