"""Paused resources, and the server-wide hold that prevents effects from starting."""

from __future__ import annotations

import json
from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any

from sqlalchemy import bindparam, select

from rmctl.resources.labels import OWNER_KIND_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.registry import KINDS
from rmctl.resources.resource import ManagedResource
from rmctl.store.db import meta
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import effects, workflow_runs
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import OPEN
from rmctl.store.notifications import EffectDue, EffectsResumed, RunDue
from rmctl.store.resource_rows import RESOURCES

PAUSED = "rmctl/paused"
"""The annotation of a paused resource. Its value is the reason."""
GROUPS = {kind.name: kind.group for kind in KINDS if kind.group is not None}
_columns = select(table.c.kind, table.c.project, table.c.name, table.c.annotations, table.c.labels, table.c.owner)
_by_uid = prepared(_columns.where(table.c.uid == bindparam("u")), key=["uid"])
_by_name = prepared(
    _columns.where(table.c.kind == bindparam("k"), table.c.project == "", table.c.name == bindparam("n")),
    key=["name"],
    batchable=True,
)
_specs = select(table.c.kind, table.c.project, table.c.name, table.c.spec).order_by(
    table.c.kind, table.c.project, table.c.name
)
_owned = prepared(
    select(table.c.kind, table.c.project, table.c.name)
    .where(table.c.owner == bindparam("o"))
    .order_by(table.c.kind, table.c.project, table.c.name)
)
HOLD = "hold"
RESTORED = "restored"


def find_pause(tx: Tx, resource: ManagedResource[Any, Any]) -> tuple[Ref, str] | None:
    """If the resource, an ancestor or its group is paused, return the paused resource and the reason."""
    if PAUSED in resource.annotations:
        return resource.ref, resource.annotations[PAUSED]
    keys: list[Ref | str] = []
    if resource.owner is not None and follows_owner(resource.ref.kind, resource.labels):
        keys.append(resource.owner)
    keys += [Ref(kind, name) for kind in GROUPS if isinstance(name := getattr(resource.spec, kind, None), str)]
    for start in keys:
        key: Ref | str | None = start
        while key is not None and (annotated := _annotations_of(tx, key)) is not None:
            ref, annotations, owner = annotated
            if PAUSED in annotations:
                return ref, str(annotations[PAUSED])
            key = owner if ref.project else None  # a paused edge does not pause its proxies' jobs
    return None


def follows_owner(kind: str, labels: Container[str]) -> bool:
    """A custom resource's pause covers only the pull requests among its children, or they would go on merging."""
    return OWNER_KIND_LABEL not in labels or kind == "pull-request"


def _annotations_of(tx: Tx, key: Ref | str) -> tuple[Ref, Mapping[str, Any], str | None] | None:
    """Read a resource's annotations, and the owner whose pause covers it. The rest of the row may be corrupt."""
    if (cached := RESOURCES.peek(tx, key)) is not None:
        return cached.ref, cached.annotations, cached.owner if follows_owner(cached.ref.kind, cached.labels) else None
    rows = (
        tx.execute(_by_name, {"k": key.kind, "n": key.name})
        if isinstance(key, Ref)
        else tx.execute(_by_uid, {"u": key})
    )
    row = rows.first()
    if row is None:
        return None
    annotations = json.loads(row.annotations) if PAUSED in row.annotations else {}
    labels = [OWNER_KIND_LABEL] if f'"{OWNER_KIND_LABEL}":' in row.labels else []
    return Ref(row.kind, row.name, row.project), annotations, row.owner if follows_owner(row.kind, labels) else None


def paused_with(tx: Tx, resource: ManagedResource[Any, Any]) -> tuple[Ref, ...]:
    """Return the resources that are paused along with this one."""
    if (group := GROUPS.get(resource.ref.kind)) is not None:
        rows = tx.execute(_specs.where(table.c.kind.in_(group.member_kinds))).all()
        return tuple(
            Ref(row.kind, row.name, row.project)
            for row in rows
            if group.name_in(row.kind, json.loads(row.spec)) == resource.name
        )
    return tuple(Ref(row.kind, row.name, row.project) for row in tx.execute(_owned, {"o": resource.uid}))


@dataclass(frozen=True)
class EffectsHold:
    """A hold on all effects: why it was placed, by whom, and when (in Unix seconds)."""

    reason: str
    by: str
    since: float


def find_hold(tx: Tx) -> EffectsHold | None:
    hold = meta.find(tx, HOLD)
    return None if hold is None else EffectsHold(str(hold["reason"]), str(hold["by"]), float(hold["since"]))


def find_restore_time(tx: Tx) -> float | None:
    """Return the time of the restore if effects are still on hold because of it, otherwise None."""
    hold = find_hold(tx)
    restored = None if hold is None else meta.find(tx, RESTORED)
    return hold.since if hold is not None and restored is not None and hold.since == restored["at"] else None


def get_snapshot_time(tx: Tx) -> float:
    """Return the time of the last write in the backup that was restored, or 0 if that is unknown."""
    return float((meta.find(tx, RESTORED) or {}).get("snapshotAt") or 0)


def get_resume_time(tx: Tx) -> float:
    """Return when the server was resumed after its last restore, or 0."""
    return float((meta.find(tx, RESTORED) or {}).get("resumedAt") or 0)


def hold_effects(tx: Tx, reason: str, by: str) -> EffectsHold:
    """Stop the server from starting effects. Repeating the call updates the reason, but keeps the start time."""
    earlier = find_hold(tx)
    hold = EffectsHold(reason, by, tx.now if earlier is None else earlier.since)
    meta.put(tx, HOLD, {"reason": hold.reason, "by": hold.by, "since": hold.since})
    return hold


def resume_effects(tx: Tx) -> bool:
    """Lift the hold, and notify the effects and runs that were waiting. Returns True if there was a hold."""
    if find_restore_time(tx) is not None:
        meta.put(tx, RESTORED, meta.find(tx, RESTORED) | {"resumedAt": tx.now})
    if not meta.remove(tx, HOLD):
        return False
    for provider in tx.execute(select(effects.c.provider).where(OPEN).distinct()).scalars().all():
        tx.notify(EffectDue(provider, tx.now))
    due = select(workflow_runs.c.run_id).where(workflow_runs.c.state.in_(("pending", "running")))
    for run_id in tx.execute(due.order_by(workflow_runs.c.created_at)).scalars().all():
        tx.notify(RunDue(run_id))
    tx.notify(EffectsResumed(tx.server))
    return True
