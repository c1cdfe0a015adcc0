"""Puts a `JobStage` on an elastic tier, into a move, or on a node that lacks its program."""

from __future__ import annotations

from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import NO_PROGRAM
from tests.support.job_stage import JobStage, a_job, a_pool_resource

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
OLD, NEW = "u-1.1.1", "u-1.1.2"
MISSING = "tool: No such file or directory"


def elastic(**tier) -> JobStage:
    pool = a_pool_resource(tiers=[{**TIER, **tier}])
    return JobStage(a_job(), pool=pool, scheduling=Scheduling(clouds=frozenset({"aws"}), agents="tls://server:7443"))


def a_machine(status: NodeStatus | None = None, **spec) -> Node:
    document = {"pool": "local", "tier": "spot", "provider": "aws", "instanceType": "m5.large", "zone": "a", **spec}
    return Node(Ref("node", "spot-1"), "n", 1, 1, NodeSpec.model_validate(document), status or NodeStatus(), document)


def prepared(env: JobStage) -> JobStage:
    env.run()
    env.respond("prepare/1/2", "applied").report("prepared", NEW).run()
    return env


def lacks_program(env: JobStage) -> str:
    """Reject the pending start with NO_PROGRAM, advance to the next placement, and return the rejecting node."""
    status = env.job.status
    assert status.node is not None
    env.respond(f"start/{status.run_generation}/{status.attempt}", "rejected", code=NO_PROGRAM, error=MISSING)
    env.run()
    env.after(5).run()
    return status.node
