"""Heartbeats are stored in groups."""

from __future__ import annotations

from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.store import nodes
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

NAMES = [f"node-{number:02}" for number in range(70)]


def test_heartbeats_update_and_evict_only_the_named_nodes(store: Store) -> None:
    def register(tx: Tx) -> None:
        for name in NAMES:
            nodes.put_facts(tx, NodeFacts(name, "boot", Inventory(1000, 1, 1024), 0.0, 0, connected=False))
            nodes.facts(tx, name)

    def beat(tx: Tx) -> tuple[list[str], list[str]]:
        nodes.heartbeat(tx, *NAMES[1:])
        cached = [name for name in NAMES if nodes.FACTS.peek(tx, name) is not None]
        facts = nodes.all_facts(tx)
        return cached, [row.node for row in facts if (row.last_heartbeat, row.connected) == (tx.now, True)]

    store.write(register)
    assert store.write(beat) == (NAMES[:1], NAMES[1:])
