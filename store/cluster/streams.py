"""Tracks which server owns each node's agent stream.

Only the owner sends the node commands and stores its reports.

A single-server store has no such rows.
"""

from __future__ import annotations

from sqlalchemy import bindparam, delete, func, insert, select, update

from rmctl.resources.names import Ref
from rmctl.resources.registry import KINDS
from rmctl.store import effects, queue, resources
from rmctl.store.capacity import unheard
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import node_facts
from rmctl.store.db.tables import streams as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StreamMoved
from rmctl.store.notifications import StreamOwned

SILENT_SECONDS = 30.0
"""The time without a heartbeat after which any Hello is accepted, even if it appears to be older than the last one.

This is needed because restoring a VM snapshot rolls back the node's uptime.
"""
_server = prepared(select(table.c.server).where(table.c.node == bindparam("n")))
_find = prepared(
    select(table, node_facts.c.boot_id, node_facts.c.last_heartbeat)
    .join(node_facts, node_facts.c.node == table.c.node)
    .where(table.c.node == bindparam("n"))
)
_drop = prepared(delete(table).where(table.c.node == bindparam("n")))
_insert = prepared(insert(table))
_unserved = node_facts.c.node.in_(select(table.c.node).where(table.c.server.is_(None)))
_disconnect = prepared(update(node_facts).where(_unserved, node_facts.c.connected == 1))


def find_server(tx: Tx, node: str) -> str | None:
    """Return the ID of the server that the node is connected to."""
    server: str | None = tx.execute(_server, {"n": node}).scalar_one_or_none()
    return server


def is_local(tx: Tx, node: str) -> bool:
    return not tx.server or find_server(tx, node) == tx.server


def check_local(tx: Tx, node: str) -> None:
    """Raise StreamMoved unless this server owns the node's stream."""
    if not is_local(tx, node):
        raise StreamMoved(node)


def count_by_server(tx: Tx) -> dict[str, int]:
    counts = select(table.c.server, func.count()).where(table.c.server.is_not(None)).group_by(table.c.server)
    return dict(tx.execute(counts).all())


def take(tx: Tx, node: str, boot_id: str, uptime: float) -> None:
    """Take ownership of a node's stream on Hello, before its facts are stored. `uptime` is 0 if the agent omitted it.

    A stalled server may read a Hello long after the agent has moved to another server, and its instance list would then
    overwrite newer reports. Raises StreamMoved if the Hello is older than the previous one, or if their order is
    unknown and another server is still receiving the node's heartbeats.
    """
    if not tx.server:
        return
    last = tx.execute(_find, {"n": node}).first()
    if last is not None and tx.now - last.last_heartbeat < SILENT_SECONDS:
        ordered = uptime > 0 and boot_id == last.boot_id
        if uptime < last.uptime if ordered else last.server not in (None, tx.server):
            raise StreamMoved(node)
    tx.write(_drop, {"n": node})
    tx.write(_insert, {"node": node, "server": tx.server, "uptime": uptime})
    effects.take_over_commands(tx, node)
    tx.notify(StreamOwned(node, tx.server))


def release(tx: Tx, node: str) -> None:
    if tx.server:
        tx.write(update(table).where(table.c.node == node).values(server=None))


def keep_disconnected(tx: Tx) -> None:
    """Mark nodes whose stream has no owner as disconnected.

    Call this after storing heartbeats, so that a late write from a lost server cannot mark a node as connected.
    """
    if tx.server:
        tx.write(_disconnect, {"connected": 0})


def release_of(tx: Tx, server: str) -> None:
    """Disconnect a server's nodes. Their heartbeat timeout restarts now, since no server was receiving heartbeats."""
    served = select(table.c.node).where(table.c.server == server)
    nodes = tx.execute(served.order_by(table.c.node)).scalars().all()
    if not nodes:
        return
    unheard.mark(tx, nodes)
    for node in nodes:
        tx.notify(StreamOwned(node, None))
        for ref in (Ref(kind.name, node) for kind in KINDS if kind.has_agent):
            if resources.contains(tx, ref):
                queue.enqueue(tx, ref)
    tx.write(update(node_facts).where(node_facts.c.node.in_(served)).values(last_heartbeat=tx.now, connected=0))
    tx.write(update(table).where(table.c.server == server).values(server=None))
