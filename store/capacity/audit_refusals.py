"""The regions of each pool in which a provider is refusing the instance audit."""

from __future__ import annotations

from rmctl.resources.model import Frozen
from rmctl.store.capacity.pool_rows import PoolRows
from rmctl.store.db.transaction import Tx


class AuditRefusal(Frozen):
    server: str
    """The ID of the refused server, since each has its own credentials. It is empty on SQLite."""
    provider: str
    region: str
    message: str


class AuditRefusals(Frozen):
    refusals: tuple[AuditRefusal, ...] = ()


ROWS = PoolRows("audit-refusals/", AuditRefusals)


def list_of(tx: Tx, pool: str) -> tuple[AuditRefusal, ...]:
    stored = ROWS.find(tx, pool)
    return () if stored is None else stored.refusals
