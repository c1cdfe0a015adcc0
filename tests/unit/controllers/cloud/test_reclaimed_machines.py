"""Reclaimed instances: node and pool conditions, and their exemption from the mass-failure brake."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.fleet.node_loss import Silence, mass_failure
from rmctl.controllers.kinds.pool import PoolController, PoolView
from rmctl.controllers.runtime.decision import Facts
from rmctl.resources import conditions
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.interruption import Interruption, InterruptionSpec, InterruptionStatus
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from tests.support.controllers_node import NOW, NodeStage, a_node
from tests.support.job_stage import a_pool_resource

INTERRUPTED_LABELS = {"interruption": "spot-interruption"}


def a_notice(outcome: Any = None, **spec: Any) -> Interruption:
    document = {"node": "node-a", **spec}
    status = InterruptionStatus(outcome=outcome, observed_generation=1)
    ref = Ref("interruption", "node-a")
    return Interruption(ref, "i", 1, 1, InterruptionSpec.model_validate(document), status, document)


@pytest.mark.parametrize(
    ("notice", "expected"),
    [
        (
            a_notice(deadline=rfc3339(0)),
            ("True", "SpotInterruption", f"will be reclaimed by its provider at {rfc3339(0)}"),
        ),
        (a_notice(kind="rebalance"), ("True", "Rebalance", "may be reclaimed by its provider soon")),
    ],
)
def test_node_reports_a_pending_reclaim_and_a_lapsed_notice(
    notice: Interruption, expected: tuple[str, str, str]
) -> None:
    env = NodeStage()
    env.run()
    assert env.condition_tuple("Interrupted") is None
    env.interruption = notice
    env.run()
    assert env.condition_tuple("Interrupted") == expected
    env.interruption = a_notice("lapsed")
    env.run()
    over = ("False", "Lapsed", "was not reclaimed by its provider")
    assert env.condition_tuple("Interrupted") == over
    env.interruption = None
    env.run()
    assert env.condition_tuple("Interrupted") == over


def test_interruption_is_enqueued_when_its_node_is_lost() -> None:
    env = NodeStage(interruption=a_notice())
    env.run()
    assert env.at(1).enqueue == ()
    assert Ref("interruption", "node-a") in env.at(60).enqueue


def test_reclaimed_instances_are_lost_despite_the_brake() -> None:
    env = NodeStage(others=Silence(10, ("b", "c", "d")))
    env.run()
    env.at(15)
    env.at(60)
    assert env.node.status.phase == "silent"
    env.node = replace(env.node, labels=INTERRUPTED_LABELS)
    env.run()
    assert env.node.status.phase == "lost"
    assert mass_failure([env.node], env.now).names == ()


def a_lost_node(name: str, at: float, **fields: Any) -> Node:
    node = a_node()
    status = node.status.model_copy(update={"phase": "lost", "lost_at": at})
    return replace(node, ref=Ref("node", name), status=status, **fields)


def test_a_pool_counts_the_reclaims_of_the_last_hour() -> None:
    pool = a_pool_resource()

    def run(now: float, *nodes: Node) -> float | None:
        nonlocal pool
        decision = PoolController().decide(pool, PoolView(nodes=nodes), Facts(now=now))
        assert isinstance(decision.status, PoolStatus)
        pool = replace(pool, status=decision.status)
        return decision.requeue_after

    def churn() -> tuple[str, str] | None:
        condition = conditions.find(pool.status.conditions, "Churn")
        return None if condition is None else (condition.status, condition.message)

    assert (run(NOW, a_lost_node("other", NOW)), churn()) == (None, None)
    assert run(NOW, a_lost_node("a", NOW, labels=INTERRUPTED_LABELS)) == 3600
    assert run(NOW + 60, a_lost_node("b", NOW + 60, labels=INTERRUPTED_LABELS)) == 3540
    assert churn() == ("True", "2 instances reclaimed by the provider in the last hour: a, b")
    assert run(NOW + 3600) == 60
    assert run(NOW + 3660) is None
    assert churn() == ("False", "no instance was reclaimed by the provider within the last hour")
