"""The memory audit: compares the resources and rows that the writer keeps with those in the database."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from rmctl.resources.canonical_json import canonical
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.wire import to_wire
from rmctl.store import catalogs, effects, events, nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.kept import Kept
from rmctl.store.db.transaction import Tx
from rmctl.store.db.writer import Writer
from rmctl.store.errors import Corrupt
from rmctl.store.maintenance.integrity import Finding
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import labels

AT_ONCE = 100
"""So many values are compared in one transaction, so that other writes do not wait."""
DIFFERS = "differs between the memory of the server and the database; restart the server"
READ: Mapping[str, Callable[[Tx, str], tuple[Any, ...]]] = {
    "allocations": lambda tx, uid: ledger.list_allocations(tx, uid=uid),
    "instances": lambda tx, uid: nodes.list_instances(tx, uid=uid),
    "effects": effects.list_of,
    "events": events.list_titles,
    "node_scalars": ledger.free_amounts,
    "node_blocks": ledger.block_rows,
    "node_facts": lambda tx, node: tuple(filter(None, [nodes.facts(tx, node)])),
    "catalogs": catalogs.list_current,
    "owned": lambda tx, uid: tuple(one.ref for one in resources.children(tx, uid)),
    "labelled": lambda tx, name: tuple(one.ref for one in resources.labelled(tx, *labels.parse_list_name(name))),
}
Key = Ref | tuple[str, str]
"""A resource, or the table and the owner of a list of rows."""


def verify(writer: Writer) -> tuple[Finding, ...]:
    """Changes nothing. It uses transactions of the writer, since only those show the same state as its memory."""
    keys = writer.write(lambda tx: list_keys(_kept(tx)))
    parts = (keys[first : first + AT_ONCE] for first in range(0, len(keys), AT_ONCE))
    return tuple(finding for part in parts for finding in writer.write(partial(_compare_in_write, keys=part)))


def list_keys(kept: Kept) -> list[Key]:
    return [*kept.list_refs(), *kept.rows.list_keys()]


def compare(tx: Tx, kept: Kept, keys: Iterable[Key]) -> list[Finding]:
    """`tx` must read past the memory, as a snapshot does. Keys that were dropped meanwhile do not differ."""
    differing = (key for key in keys if _differs(tx, kept, key))
    return [Finding("memory", str(key) if isinstance(key, Ref) else " of ".join(key), DIFFERS) for key in differing]


def _compare_in_write(tx: Tx, keys: Iterable[Key]) -> list[Finding]:
    past_memory = copy(tx)
    past_memory.kept = None
    return compare(past_memory, _kept(tx), keys)


def _kept(tx: Tx) -> Kept:
    assert tx.kept is not None
    return tx.kept


def _differs(tx: Tx, kept: Kept, key: Key) -> bool:
    try:
        if isinstance(key, Ref):
            known = kept.find(key)
            return (known is not None or kept.is_missing(key)) and _text(known) != _text(resources.find(tx, key))
        table, owner = key
        rows = kept.rows.find(table, owner)
        return rows is not None and _as_stored(rows) != _as_stored(READ[table](tx, owner))
    except (Corrupt, ValueError):  # the row cannot be read any more
        return True


def _text(resource: AnyResource | None) -> str | None:
    return None if resource is None else canonical(to_wire(resource))


def _as_stored(rows: Iterable[object]) -> list[object]:
    """The request of an effect is stored as JSON, which does not tell a tuple from a list."""
    return [
        (replace(row, request={}), canonical(row.request)) if isinstance(row, EffectRecord) else row for row in rows
    ]
