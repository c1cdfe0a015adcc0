"""The silent node index agrees with a full scan of the pool."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from rmctl.controllers.fleet.node_loss import RECENT_SECONDS, mass_failure
from rmctl.controllers.fleet.pool_nodes import PoolNodes
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.names import Ref

NOW = 1000.0
NAMES = st.sampled_from("abcd")
STATUSES = (
    NodeStatus(phase="running"),
    NodeStatus(phase="silent"),
    NodeStatus(phase="lost", lost_at=NOW),
    NodeStatus(phase="lost", lost_at=NOW - RECENT_SECONDS),
    NodeStatus(phase="lost", lost_at=NOW, given_up=True),
)


def a_node(name: str, pool: str, status: NodeStatus) -> Node:
    return Node(Ref("node", name), name, 1, 1, NodeSpec(pool=pool), status)


@given(st.lists(NAMES | st.builds(a_node, NAMES, st.sampled_from("pq"), st.sampled_from(STATUSES)), min_size=6))
def test_the_index_matches_a_scan_after_any_writes_and_deletions(steps: list[Node | str]) -> None:
    index, nodes = PoolNodes(), dict[str, Node]()
    for step in steps:
        if isinstance(step, str):
            index.drop(step)
            nodes.pop(step, None)
        else:
            index.put(step)
            nodes[step.name] = step
    for node in nodes.values():
        pool = tuple(member for _, member in sorted(nodes.items()) if member.spec.pool == node.spec.pool)
        indexed, scanned = index.silence_around(node, NOW), mass_failure(pool, NOW)
        assert (indexed.nodes, set(indexed.names)) == (scanned.nodes, set(scanned.names) - {node.name})
        assert index.list_all(node.spec.pool) == pool
