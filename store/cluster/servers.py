"""Server leases in a shared store.

A server's claims are released when its lease expires.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass

from sqlalchemy import delete, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.store import effects, queue, workflow_runs
from rmctl.store.cluster import commits, streams
from rmctl.store.db import meta
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import servers as table
from rmctl.store.db.transaction import Tx

LEASE_SECONDS = 10.0
LOST_RETENTION_SECONDS = 900.0
"""How long a lost server can still catch up on the commits that it missed."""
LAST_STALL = f"{meta.CLUSTER_PREFIX}stall"
_all = prepared(select(table).order_by(table.c.started_at, table.c.id))
_put = insert(table)
_renew = prepared(
    _put.on_conflict_do_update(
        index_elements=["id"],
        set_={column.name: _put.excluded[column.name] for column in table.c if column.name != "id"},
    )
)


@dataclass(frozen=True)
class Server:
    """One run of a server process. Times are Unix seconds on the database clock."""

    id: str
    name: str
    address: str
    """The address at which agents and other servers reach this server."""
    version: str
    started_at: float
    renewed_at: float = 0.0
    position: int = 0
    """The newest commit that the server had read when it last renewed its lease."""
    lost_at: float | None = None

    def is_overdue(self, now: float) -> bool:
        return self.renewed_at + LEASE_SECONDS <= now


def list_all(tx: Tx) -> tuple[Server, ...]:
    """Return all servers, including lost ones, oldest first."""
    return tuple(Server(**row._mapping) for row in tx.execute(_all))


def list_live(tx: Tx) -> tuple[Server, ...]:
    return tuple(server for server in list_all(tx) if server.lost_at is None)


def is_leader(tx: Tx) -> bool:
    """Return True if this server is the leader, which runs singleton periodic work. The oldest live server leads."""
    return not tx.server or [server.id for server in list_live(tx)[:1]] == [tx.server]


def has_own_lease_expired(tx: Tx) -> bool:
    return any(server.id == tx.server and server.is_overdue(tx.now) for server in list_all(tx))


def renew(tx: Tx, server: Server, position: int) -> None:
    """Acquire or extend a lease."""
    tx.write(_renew, asdict(server) | {"renewed_at": tx.now, "position": position, "lost_at": None})


def record_stall(tx: Tx) -> None:
    meta.put(tx, LAST_STALL, tx.now)


def get_stall_end(tx: Tx) -> float:
    """Return when a server last renewed its lease late, or 0."""
    return float(meta.find(tx, LAST_STALL) or 0) if tx.server else 0.0


def expire_overdue(tx: Tx) -> tuple[Server, ...]:
    """Mark servers with expired leases as lost, release their work, and return them."""
    overdue = tuple(server for server in list_live(tx) if server.id != tx.server and server.is_overdue(tx.now))
    for server in overdue:
        _release(tx, server.id)
        tx.write(update(table).where(table.c.id == server.id).values(lost_at=tx.now))
    return overdue


def leave(tx: Tx) -> None:
    _release(tx, tx.server)
    tx.write(delete(table).where(table.c.id == tx.server))


def trim(tx: Tx, before: int) -> None:
    """Delete servers that were lost long ago, and the commits below `before` that every remaining server has read.

    A lost server may have resumed briefly and claimed a node or a run. Those claims never expire, so release them here.
    """
    for server in list_all(tx):
        if server.lost_at is not None:
            workflow_runs.release_of(tx, server.id)
            streams.release_of(tx, server.id)
    tx.write(delete(table).where(table.c.lost_at < tx.now - LOST_RETENTION_SECONDS))
    commits.trim(tx, min(before, *(server.position for server in list_all(tx))))


def _release(tx: Tx, server: str) -> None:
    queue.expire_of(tx, server)
    effects.expire_of(tx, server)
    workflow_runs.release_of(tx, server)
    streams.release_of(tx, server)
