"""When a node's cloud instance is terminated, and what happens to its jobs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION
from rmctl.controllers.fleet.changes import Block, RequestDrain, RequireVacant
from rmctl.controllers.fleet.node_loss import mass_failure
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources import conditions
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.node import MachineStatus, Node, NodeSpec, NodeStatus, NoSchedule, Terminate, Trouble
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.effect import EffectRecord
from tests.support.controllers_node import NOW, an_allocation, facts
from tests.support.decisions import blocks_of, drains_of
from tests.support.job_stage import a_pool_resource

TIER = {"name": "spot", "kind": "aws", "scaleOut": "elastic", "region": "eu", "idleSeconds": 60}
SHAPE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2}


def a_machine(status: NodeStatus | None = None, **spec: Any) -> Node:
    document = {"pool": "local", "tier": "spot", "provider": "aws", "instanceType": "m5.large", **spec}
    parsed = NodeSpec.model_validate(document)
    return Node(Ref("node", "node-a"), "n", 1, 1, parsed, status or NodeStatus(phase="running"), document)


def launch_effects(state: Any = "applied", key: str = "run/1") -> dict[str, EffectRecord]:
    owner, provider_id = Ref("node", "node-a"), "eu/i-1" if state == "applied" else None
    record = EffectRecord("n", key, owner, "RunMachine", "aws", "node-a", 1, "", {}, state, 1, NOW, provider_id)
    return {key: record}


def decide(node: Node, now: float = NOW, **view_fields: Any) -> Decision:
    pool = a_pool_resource(tiers=[{**TIER, "candidateInstanceTypes": [SHAPE], "machine": {"image": "ami-1"}}])
    return NodeController().decide(
        node, ObservedNode(**{"pool": pool, "effects": launch_effects(), **view_fields}), Facts(now)
    )


def status_of(decision: Decision) -> NodeStatus:
    assert isinstance(decision.status, NodeStatus)
    return decision.status


def terminated_ids(decision: Decision) -> list[str]:
    return [effect.request["providerId"] for effect in decision.effects if effect.kind == "TerminateMachine"]


def deleted(node: Node) -> Node:
    return replace(node, deletion_timestamp=NOW)


@pytest.mark.req("F279", "FA54")
def test_deleting_an_empty_node_terminates_its_instance_without_a_cordon() -> None:
    decision = decide(deleted(a_machine()), facts=facts())
    assert (terminated_ids(decision), decision.guards) == (["eu/i-1"], (RequireVacant("node-a"),))
    assert [event.type for event in decision.events] == ["NodeTerminated"]
    assert drains_of(decision) == ()
    reasons = {change.reason for change in blocks_of(decision) if isinstance(change, Block)}
    assert reasons == {"terminating"}


def test_deleting_a_node_with_jobs_drains_it_first() -> None:
    decision = decide(deleted(a_machine()), facts=facts(), allocations=[an_allocation()])
    assert terminated_ids(decision) == []
    assert drains_of(decision) == (RequestDrain("node-a", {"force": True, "reason": "the node is being deleted"}),)
    assert decision.requeue_after is not None


def test_deleting_a_booting_node_releases_its_jobs() -> None:
    status = status_of(decide(deleted(a_machine()), allocations=[an_allocation()]))
    assert status.machine is not None
    assert status.machine.problem == "the node is being deleted"


def test_node_with_a_rejected_launch_is_blocked_and_removed_once_empty() -> None:
    refused = launch_effects("rejected")
    waiting = decide(a_machine(), effects=refused, allocations=[an_allocation()])
    assert blocks_of(waiting) == (Block("node-a", "unreachable", ""),)
    assert (waiting.remove, waiting.requeue_after) == (False, 30.0)
    over = decide(a_machine(), effects=refused)
    assert (over.remove, over.guards) == (True, (RequireVacant("node-a"),))


@pytest.mark.parametrize(
    ("code", "attempts", "reason"),
    [
        ("THROTTLED", 2, "Throttled"),
        ("LATER", 2, "Unreachable"),
        ("UNKNOWN", 3, "Unreachable"),
        ("CREDENTIALS", 2, "BadCredentials"),
        ("UNKNOWN", 1, None),  # a single lost response
        ("PROTECTED", 2, "TerminateFailed"),
        (None, 9, None),  # too new to be listed
    ],
)
def test_failing_terminate_call_is_reported_to_the_pool(code, attempts, reason) -> None:
    end = launch_effects("pending", "terminate/1")["terminate/1"]
    late = {"terminate/1": replace(end, code=code, attempts=attempts, error="provider message")}
    node = a_machine(NodeStatus(phase="running", zone="z", machine=MachineStatus(ordered_at=NOW)))
    decision = decide(deleted(node), facts=facts(), effects={**launch_effects(), **late})
    machine = status_of(decision).machine
    assert machine is not None
    assert machine.trouble == (None if reason is None else Trouble(reason=reason, message="provider message"))
    assert (Ref("pool", "local") in decision.enqueue) is (reason is not None)
    over = decide(a_machine(status_of(decision)), facts=facts())
    assert status_of(over).machine == MachineStatus(ordered_at=NOW)


@pytest.mark.req("F33")
def test_instance_of_a_lost_node_is_retained_for_the_configured_time() -> None:
    lost = a_machine(NodeStatus(phase="lost", silent_since=NOW, lost_at=NOW))
    view_fields = {"facts": facts(NOW - 100, connected=False), "keep_lost_seconds": 120.0}
    waiting = decide(lost, NOW + 119, **view_fields)
    assert (terminated_ids(waiting), waiting.requeue_after) == ([], 1.0)
    ready = conditions.find(status_of(waiting).conditions, "Ready")
    assert ready is not None
    assert ready.message.endswith(
        f"will be terminated at {rfc3339(NOW + 120)} unless it returns. "
        "To terminate it now, run `rmctl delete node/node-a`"
    )
    decision = decide(lost, NOW + 120, **view_fields)
    assert terminated_ids(decision) == ["eu/i-1"]
    assert status_of(decision).terminate == Terminate(issued_at=NOW + 120, reason="lost for 2m")
    ready = conditions.find(status_of(decision).conditions, "Ready")
    assert ready is not None
    assert ready.message == "has stopped sending heartbeats. Its instance is being terminated"


@pytest.mark.req("F376")
def test_node_whose_instance_ended_externally_is_lost_and_removed() -> None:
    annotated = replace(a_machine(), annotations={ENDED_ANNOTATION: rfc3339(NOW)})
    silent = {"facts": facts(NOW - 20, connected=False)}
    lost = decide(annotated, allocations=[an_allocation()], **silent)
    assert (status_of(lost).phase, terminated_ids(lost)) == ("lost", [])
    vacated = decide(replace(annotated, status=status_of(lost)), **silent)
    assert [event.type for event in (*lost.events, *vacated.events)] == ["NodeStopped"]
    assert status_of(vacated).terminate == Terminate(issued_at=NOW, reason="reclaimed by its provider")
    booting = decide(replace(annotated, status=NodeStatus(phase="booting")))
    assert status_of(booting).terminate == Terminate(
        issued_at=NOW, reason="eu/i-1 terminated before its agent connected"
    )


@pytest.mark.req("F373", "F374", "F375", "F417")
@pytest.mark.parametrize(
    ("phase", "seen", "reason"),
    [
        ({"single_use": "ch/primary/web"}, {"facts": facts()}, "singleUse: ch/primary/web has left"),
        ({}, {"facts": facts(), "drain": "no jobs"}, "drained: no jobs"),
        ({}, {"facts": facts(), "drain": "one spare too many"}, "drained: one spare too many"),
        ({"phase": "lost", "silent_since": NOW - 9, "lost_at": NOW - 9}, {"keep_lost_seconds": 9.0}, "lost for 9s"),
        ({"phase": "booting", "machine": MachineStatus(ordered_at=NOW - 901, booting_since=NOW - 901)}, {}, None),
    ],
)
def test_termination_emits_one_event_when_it_is_requested(phase, seen, reason) -> None:
    if "drain" in seen:
        spec = {"node": "node-a", "reason": seen["drain"]}
        status = DrainStatus(phase="terminating", observed_generation=1)
        seen = {**seen, "drain": Drain(Ref("drain", "node-a"), "d", 1, 1, DrainSpec.model_validate(spec), status, spec)}
    if "keep_lost_seconds" in seen:
        seen = {**seen, "facts": facts(NOW - 100, connected=False)}
    node = a_machine(NodeStatus(**{"phase": "running", **phase}))
    first = decide(node, **seen)
    assert terminated_ids(first) == ["eu/i-1"]
    (event,) = (event for event in first.events if event.type == "NodeTerminated")
    assert reason is None or event.message == f"termination requested: {reason}"
    again = decide(replace(node, status=status_of(first)), **seen)
    assert (terminated_ids(again), again.events) == (["eu/i-1"], ())


def test_no_uncordon_is_suggested_once_the_instance_is_being_terminated() -> None:
    node = a_machine(NodeStatus(phase="running", terminate=Terminate(issued_at=NOW, reason="no jobs")))
    decision = decide(node, facts=facts(), blocks=(NoSchedule(reason=DRAINING, by="drain/node-a", since=NOW),))
    schedulable = conditions.find(status_of(decision).conditions, "Schedulable")
    assert schedulable.message == "is cordoned by drain/node-a. Its machine is being terminated"


def test_terminated_instances_do_not_count_as_a_mass_failure() -> None:
    end = Terminate(issued_at=NOW, reason="no jobs")
    silent = [a_machine(NodeStatus(phase="silent", terminate=terminate)) for terminate in (end, end, None)]
    assert len(mass_failure(silent, NOW).names) == 1


def test_idle_instance_of_a_removed_tier_is_terminated() -> None:
    idle = a_machine(NodeStatus(phase="running", idle_since=NOW - 600), tier="removed")
    assert drains_of(decide(idle, facts=facts())) == (RequestDrain("node-a", {"reason": "no jobs"}),)


@pytest.mark.req("FA61")
def test_drained_self_registered_node_is_released_and_can_return() -> None:
    node = a_machine(provider="agent")
    spec = {"node": "node-a"}
    done = Drain(Ref("drain", "node-a"), "d", 1, 1, DrainSpec.model_validate(spec), DrainStatus(phase="done"), spec)
    row = NoSchedule(reason="draining", by="drain/node-a")
    decision = decide(node, facts=facts(), drain=done, blocks=(row,), effects={})
    assert (status_of(decision).released, decision.effects) == (True, ())
    assert [event.type for event in decision.events] == ["NodeReleased"]
    known = replace(node, status=status_of(decision))
    assert decide(known, facts=facts(), drain=done, blocks=(row,), effects={}).events == ()
    assert not status_of(decide(known, facts=facts(), drain=done, effects={})).released
