"""The job controller's view of the nodes that hold a job's instances or allocations."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.job.core.view import JobView, NodeState, _sibling, node_state
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.node import Node, NodePhase, NodeSpec, NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from tests.support.job_stage import a_job

SINCE = 1000.0


@pytest.mark.parametrize(
    ("phase", "connected", "heard", "silent", "lost", "within_reach"),
    [
        ("running", True, 900.0, False, False, True),
        ("running", False, 900.0, False, False, False),
        ("silent", False, 900.0, True, False, False),
        ("silent", True, 900.0, True, False, False),
        ("lost", True, 900.0, True, True, False),
        ("lost", True, 1001.0, False, False, True),
        ("lost", False, 1001.0, True, True, False),
    ],
)
def test_node_recovers_on_a_heartbeat_not_on_an_open_stream(
    phase: NodePhase, connected: bool, heard: float, silent: bool, lost: bool, within_reach: bool
) -> None:
    since = SINCE if phase in ("silent", "lost") else None
    node = Node(Ref("node", "n"), "u", 1, 1, NodeSpec(pool="p"), NodeStatus(phase=phase, silent_since=since))
    state = node_state(node, NodeFacts("n", "b", Inventory(1, 1), heard, connected=connected))
    assert (state.silent, state.lost, state.connected) == (silent, lost, within_reach)


def test_unregistered_node_counts_as_permanently_lost() -> None:
    assert JobView().node("n") == NodeState("n", silent=True, lost=True, abandoned=True, connected=False)


@pytest.mark.parametrize(
    ("phase", "plans", "ready", "serves"),
    [
        ("running", 0, True, True),
        ("running", 0, False, False),
        ("backoff", 0, False, False),
        ("pending", 0, False, False),
        ("pending", 3, False, True),
        ("dropped", 0, False, True),
        ("completed", 0, False, True),
    ],
)
def test_move_waits_for_the_other_replica_only_if_it_is_about_to_be_ready(phase, plans, ready, serves):
    conditions = (condition("Ready", ready, "Any"),)
    status = JobStatus(phase=phase, plans=plans, conditions=conditions)
    assert _sibling(a_job(status)).serves == serves
