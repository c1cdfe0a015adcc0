"""Which server has the stream of each node: only that one sends it orders and stores its reports.

A store with one server keeps no such rows.
"""

from __future__ import annotations

from sqlalchemy import bindparam, delete, func, insert, select, update

from rmctl.resources.names import Ref
from rmctl.resources.registry import KINDS
from rmctl.store import effects, queue, resources
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import node_facts
from rmctl.store.db.tables import streams as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StreamMoved
from rmctl.store.notifications import StreamOwned

SILENT_SECONDS = 30.0
"""After so long without a heartbeat any Hello is accepted: the uptime of a machine goes back with a snapshot."""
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
    """The id of the server that the node is connected to."""
    found: str | None = tx.execute(_server, {"n": node}).scalar_one_or_none()
    return found


def is_here(tx: Tx, node: str) -> bool:
    return not tx.server or find_server(tx, node) == tx.server


def check_here(tx: Tx, node: str) -> None:
    """Raises StreamMoved."""
    if not is_here(tx, node):
        raise StreamMoved(node)


def count_by_server(tx: Tx) -> dict[str, int]:
    counts = select(table.c.server, func.count()).where(table.c.server.is_not(None)).group_by(table.c.server)
    return dict(tx.execute(counts).all())


def take(tx: Tx, node: str, boot_id: str, uptime: float) -> None:
    """Record the Hello of a node, before its facts are stored. `uptime` is 0 if the agent has not sent it.

    A stalled server may read a Hello long after the agent has gone to another server, and its list of instances would
    then undo newer reports. Raises StreamMoved if the Hello is older than the last one, or if their order is unknown
    while another server still hears the node.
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
    effects.take_orders(tx, node)
    tx.notify(StreamOwned(node, tx.server))


def release(tx: Tx, node: str) -> None:
    if tx.server:
        tx.write(update(table).where(table.c.node == node).values(server=None))


def keep_disconnected(tx: Tx) -> None:
    """After heartbeats: one that a lost server stores late does not connect its node."""
    if tx.server:
        tx.write(_disconnect, {"connected": 0})


def release_of(tx: Tx, server: str) -> None:
    """Disconnect the nodes of a server. Their silence counts from now, since nobody could hear them."""
    served = select(table.c.node).where(table.c.server == server)
    nodes = tx.execute(served.order_by(table.c.node)).scalars().all()
    if not nodes:
        return
    for node in nodes:
        tx.notify(StreamOwned(node, None))
        for ref in (Ref(kind.name, node) for kind in KINDS if kind.has_agent):
            if resources.contains(tx, ref):
                queue.enqueue(tx, ref)
    tx.write(update(node_facts).where(node_facts.c.node.in_(served)).values(last_heartbeat=tx.now, connected=0))
    tx.write(update(table).where(table.c.server == server).values(server=None))
