"""Spec history for user-written resources: who wrote each spec, whether it became ready, and who undid it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import Any, NamedTuple

from sqlalchemy import bindparam, case, delete, exists, func, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.labels import OWNER_KIND_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.origin import Origin, Revision
from rmctl.resources.registry import KINDS
from rmctl.resources.resource import ManagedResource
from rmctl.store import clock_jumps
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import deleted_resources as deleted_table
from rmctl.store.db.tables import generations as table
from rmctl.store.db.tables import undo_guards
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import managed_fields

RETAINED_GENERATIONS = 10
"""Generations retained per resource, including the current one.

A rollout's last good version is retained too, and so are this many releases of a bundle that has been scaled.
"""
MAX_PINS_PER_ENTRY = RETAINED_GENERATIONS
DELETED_RETENTION_SECONDS = 86_400.0
OPERATIONS = frozenset(kind.name for kind in KINDS if kind.one_shot)
WITHOUT_HISTORY = OPERATIONS | {kind.name for kind in KINDS if not kind.applied}
NOT_RESTORED = WITHOUT_HISTORY | {kind.name for kind in KINDS if kind.has_agent}
CAUSE_SEPARATOR = "\n"
"""The column `written_by` holds the writer's name, and may continue with this and the cause."""
AnyResource = ManagedResource[Any, Any]


@dataclass(frozen=True)
class Generation:
    """One recorded version of a resource's spec.

    `owners` holds this spec's `applied` rows, by manager. `repeats` is the generation whose spec an undo restored.
    `problem` explains why the generation was not ready when the next one replaced it, and `reason` is that
    condition's reason.
    """

    number: int
    document: Document
    owners: Mapping[str, Document]
    written_by: str
    at: float | None
    repeats: int | None
    ready_at: float | None
    problem: str
    undone_by: str | None
    undone_at: float | None
    images: tuple[ImagePin, ...] = ()
    """Newest first. A template change can give an entry a new image version within the same generation."""
    reason: str = ""
    guard: str | None = None
    """The ID of the `apply --undo-on-failure` guard that has watched this generation."""
    cause: str = ""
    """What an owner has passed to `ctx.cause`, such as a commit."""


class Deleted(NamedTuple):
    """A deleted resource that can be restored."""

    uid: str
    generation: int
    labels: Mapping[str, str]
    annotations: Mapping[str, str]
    at: float


_insert = prepared(insert(table).on_conflict_do_nothing(), single_row=False)
_put = insert(table)
_close = prepared(
    _put.on_conflict_do_update(
        index_elements=["uid", "generation"],
        set_={
            "applied": _put.excluded.applied,
            "problem": _put.excluded.problem,
            "reason": _put.excluded.reason,
            "ready_at": func.coalesce(table.c.ready_at, _put.excluded.ready_at),
        },
    )
)
_delete_between = delete(table).where(
    table.c.uid == bindparam("b_uid"),
    table.c.generation > bindparam("b_after"),
    table.c.generation < bindparam("b_before"),
)
_trim = prepared(_delete_between, single_row=False)
_peer = table.alias()
_recent_releases = (
    select()
    .where(_peer.c.uid == bindparam("b_uid"))
    .group_by(func.coalesce(_peer.c.release_digest, _peer.c.spec))
    .order_by(func.max(_peer.c.generation).desc())
    .limit(RETAINED_GENERATIONS)
)
_if_good = case((_peer.c.ready_at.is_not(None) & _peer.c.undone_at.is_(None), _peer.c.generation), else_=0)
_trim_releases = prepared(
    _delete_between.where(
        table.c.generation.not_in(_recent_releases.add_columns(func.min(_peer.c.generation))),
        table.c.generation.not_in(_recent_releases.add_columns(func.max(_if_good))),
    ),
    single_row=False,
)
"""Spares each recent release's first generation, and the one that an undo would restore.

The choice is made in SQL, because a read would flush a large apply's buffered writes once per bundle.
"""
_of_uid = prepared(select(table).where(table.c.uid == bindparam("u")).order_by(table.c.generation.desc()))
_since = prepared(
    select(table.c.generation, table.c.spec, table.c.at, table.c.repeats, table.c.ready_at)
    .where(table.c.uid == bindparam("u"), table.c.generation >= bindparam("g"))
    .order_by(table.c.generation)
)
_later = table.alias()
_repeated = exists().where(
    table.c.uid == bindparam("u"),
    _later.c.uid == bindparam("u"),
    _later.c.spec == table.c.spec,
    _later.c.generation > table.c.generation,
)
_undone = prepared(
    select(table).where(table.c.uid == bindparam("u"), table.c.undone_at.is_not(None), ~_repeated),
    key=["uid"],
    batchable=True,
)
_origin = prepared(
    select(table.c.at, table.c.repeats, undo_guards.c.id, undo_guards.c.ended_at)
    .select_from(table.outerjoin(undo_guards, undo_guards.c.id == table.c.guard))
    .where(table.c.uid == bindparam("u"), table.c.generation == bindparam("g"))
)
_images = prepared(
    select(table.c.generation, table.c.images).where(table.c.uid == bindparam("u")).order_by(table.c.generation.desc())
)
_numbers = prepared(select(table.c.generation).where(table.c.uid == bindparam("u")))
_set = prepared(update(table).where(table.c.uid == bindparam("b_uid"), table.c.generation == bindparam("b_number")))
_undo = update(table).where(table.c.uid == bindparam("b_uid"), table.c.undone_at.is_(None))
_undo_newer = prepared(_undo.where(table.c.generation > bindparam("b_target")))
_forget = prepared(delete(table).where(table.c.uid == bindparam("u")), single_row=False)
_rename = prepared(update(table).where(table.c.uid == bindparam("b_uid")))
_deleted_row = insert(deleted_table)
_put_deleted = prepared(
    _deleted_row.on_conflict_do_update(index_elements=["kind", "project", "name"], set_=dict(_deleted_row.excluded))
)
_of_name = (
    deleted_table.c.kind == bindparam("k"),
    deleted_table.c.project == bindparam("p"),
    deleted_table.c.name == bindparam("n"),
)
_find_deleted = prepared(select(deleted_table).where(*_of_name), key=["kind", "project", "name"])
_forget_deleted = prepared(delete(deleted_table).where(*_of_name))


def record(
    tx: Tx,
    resource: AnyResource,
    by: str,
    repeats: int | None = None,
    needed: Iterable[int] = (),
    *,
    release: str | None = None,
    cause: str = "",
) -> None:
    """Record the current generation, as written by a user, and delete the oldest ones unless they are `needed`.

    `needed` is consumed only if there is something to delete. Generations with the same `release` count as one.
    """
    if resource.ref.kind in WITHOUT_HISTORY:
        return
    writer = f"{by}{CAUSE_SEPARATOR}{cause}" if cause else by
    values = {**_row(resource), "applied": "{}", "written_by": writer, "at": tx.now, "repeats": repeats}
    tx.defer(_insert, {**values, "release_digest": release})
    if resource.generation > RETAINED_GENERATIONS:
        first_recent = resource.generation - RETAINED_GENERATIONS + 1
        restored = repeats or 0  # the owner has yet to read the image digests that it pinned
        retained = sorted({0, first_recent, *(number for number in (restored, *needed) if number < first_recent)})
        for after, before in pairwise(retained):
            gap = {"b_uid": resource.uid, "b_after": after, "b_before": before}
            tx.defer(_trim if release is None else _trim_releases, gap)


def keep_only(tx: Tx, resource: AnyResource) -> None:
    """Record one spec of a resource that has no history, in place of any earlier one."""
    forget(tx, resource.uid)
    tx.defer(_insert, {**_row(resource), "applied": "{}", "written_by": "", "at": tx.now, "repeats": None})


def forget(tx: Tx, uid: str) -> None:
    tx.defer(_forget, {"u": uid})


def close(tx: Tx, old: AnyResource) -> None:
    """Record a generation's outcome and field owners, before either changes.

    Also records the spec if it has no row yet, which happens if the server or an older release of rmctl wrote it.
    """
    if old.ref.kind in WITHOUT_HISTORY:
        return
    obstacle = _find_obstacle(old)
    tx.defer(
        _close,
        {
            **_row(old),
            "applied": canonical(managed_fields.texts(tx, old.uid)),
            "written_by": "",
            "at": old.created_at if old.generation == 1 else None,
            "ready_at": ready_since(old),
            "problem": problem(old) or "",
            "reason": None if obstacle is None else obstacle.reason,
        },
    )


def problem(resource: AnyResource) -> str | None:
    """Return why the resource is not ready with its current spec, or None if it is ready or the reason is unknown."""
    obstacle = _find_obstacle(resource)
    if obstacle is None:
        return None
    if resource.status.is_bystander(resource.generation):
        return f"halted by another change: {obstacle.message}"
    return obstacle.message


def _find_obstacle(resource: AnyResource) -> conditions.Condition | None:
    for name, bad in (("Stalled", "True"), ("Ready", "False")):
        condition = conditions.find(resource.status.conditions, name)
        current = condition is not None and condition.observed_generation == resource.generation
        if condition is not None and current and condition.status == bad and condition.reason != "Deleting":
            return condition
    return None


def record_readiness(tx: Tx, old: AnyResource, new: AnyResource) -> None:
    """If a generation is no longer ready, record when it became ready, since the condition no longer shows that."""
    if old.ref.kind not in WITHOUT_HISTORY and ready_since(old) is not None and ready_since(new) is None:
        close(tx, old)


def record_images(tx: Tx, old: AnyResource, owner: AnyResource) -> None:
    """Record the digests in `status.images` with the current generation. A status hook for kinds that pin images."""
    current = [pin for pin in owner.status.images if pin.digest]
    if not current or (old.status.images == owner.status.images and old.status.observed_generation == owner.generation):
        return
    recorded = {row.generation: row.images for row in tx.execute(_images, {"u": owner.uid})}
    if owner.generation not in recorded:
        close(tx, owner)
    entries: dict[str, dict[str, ImagePin]] = {}
    for pin in (*current, *_pins(recorded.get(owner.generation))):
        entries.setdefault(pin.entry, {}).setdefault(pin.version, pin)
    pins = [pin for versions in entries.values() for pin in list(versions.values())[:MAX_PINS_PER_ENTRY]]
    text = json.dumps([pin.model_dump(mode="json", by_alias=True, exclude={"restarted_at"}) for pin in pins])
    tx.write(_set, {"b_uid": owner.uid, "b_number": owner.generation, "images": text})


def pinned_images(tx: Tx, uid: str, preferred: int | None) -> tuple[ImagePin, ...]:
    """Return the recorded digests of all generations: the `preferred` generation first, then newest to oldest."""
    rows = sorted(tx.execute(_images, {"u": uid}), key=lambda row: row.generation != preferred)
    return tuple(pin for row in rows for pin in _pins(row.images))


def _pins(text: str | None) -> tuple[ImagePin, ...]:
    return tuple(map(ImagePin.model_validate, json.loads(text or "[]")))


def ready_since(resource: AnyResource) -> float | None:
    """Return when the resource became ready with its current spec, or None if it is not ready."""
    condition = conditions.find(resource.status.conditions, "Ready")
    current = (
        condition is not None and condition.status == "True" and condition.observed_generation == resource.generation
    )
    return condition.last_transition_time if condition is not None and current else None


def _row(resource: AnyResource) -> dict[str, Any]:
    spec = resource.texts.spec if resource.texts is not None else canonical(resource.document)
    return {"uid": resource.uid, "generation": resource.generation, "spec": spec}


def of(tx: Tx, uid: str) -> tuple[Generation, ...]:
    """Return a resource's recorded generations, newest first."""
    return tuple(_read(tx.execute(_of_uid, {"u": uid})))


def list_numbers(tx: Tx, uid: str) -> frozenset[int]:
    return frozenset(row.generation for row in tx.execute(_numbers, {"u": uid}))


def since(tx: Tx, resource: AnyResource, number: int) -> tuple[Revision, ...]:
    """Return the retained specs from generation `number` onwards, oldest first. The last is always the current one."""
    current = Revision(resource.generation, resource.document, was_ready=ready_since(resource) is not None)
    rows = tx.execute(_since, {"u": resource.uid, "g": number})
    recorded = {
        row.generation: Revision(
            row.generation,
            current.document if row.generation == current.number else json.loads(row.spec),
            row.at,
            row.repeats is not None,
            row.ready_at is not None or (row.generation == current.number and current.was_ready),
        )
        for row in rows
    }
    recorded.setdefault(current.number, current)
    return tuple(recorded.values())


def list_undone(tx: Tx, resource: AnyResource) -> tuple[Generation, ...]:
    """Return the undone generations whose spec has not been applied again since, in no particular order."""
    if resource.ref.kind in WITHOUT_HISTORY or resource.generation == 1:
        return ()
    return tuple(_read(tx.execute(_undone, {"u": resource.uid})))


def origin(tx: Tx, resource: AnyResource) -> Origin:
    """Return how the current generation was written.

    Generation 1 is never guarded and never comes from an undo, so it needs no query.
    """
    values = {"u": resource.uid, "g": resource.generation}
    row = tx.execute(_origin, values).first() if resource.generation > 1 else None
    if row is None:
        return Origin(resource.created_at)
    return Origin(row.at or resource.created_at, row.id is not None and row.ended_at is None, row.repeats)


def _read(rows: Any) -> Iterator[Generation]:
    for row in rows:
        owners = {name: json.loads(text) for name, text in json.loads(row.applied).items()}
        written_by, _, cause = row.written_by.partition(CAUSE_SEPARATOR)
        yield Generation(
            row.generation,
            json.loads(row.spec),
            owners,
            written_by,
            row.at,
            row.repeats,
            row.ready_at,
            row.problem,
            row.undone_by,
            row.undone_at,
            _pins(row.images),
            row.reason or "",
            row.guard,
            cause,
        )


def list_being_undone(history: Sequence[Generation], live: AnyResource | None) -> frozenset[int]:
    """Return the generations whose undo is still rolling out: the resource has not been ready since it was written."""
    if live is None or ready_since(live) is not None:
        return frozenset()
    unready = takewhile(lambda generation: generation.ready_at is None, history)
    undo_times = {generation.at for generation in unready if generation.repeats is not None}
    return frozenset(each.number for each in history if each.undone_at is not None and each.undone_at in undo_times)


def mark_undone(tx: Tx, uid: str, target: int, by: str) -> None:
    """Mark all generations after `target` as undone. Call this before recording the generation that restores it."""
    tx.write(_undo_newer, {"b_uid": uid, "b_target": target, "undone_by": by, "undone_at": tx.now})


def retain_deleted(tx: Tx, resource: AnyResource) -> None:
    """Retain the history of a resource that is being removed.

    This replaces the history of any previously deleted resource with the same name.
    """
    ref = resource.ref
    if (
        ref.kind in NOT_RESTORED
        or (resource.owner is not None and OWNER_KIND_LABEL not in resource.labels)
        or resource.document.get("deleteAfterSeconds") is not None
    ):
        forget(tx, resource.uid)
        return
    earlier = tx.execute(_find_deleted, _name(ref)).first()
    if earlier is not None:
        forget(tx, earlier.uid)
    close(tx, resource)
    tx.defer(
        _put_deleted,
        {
            "kind": ref.kind,
            "project": ref.project,
            "name": ref.name,
            "uid": resource.uid,
            "generation": resource.generation,
            "labels": canonical(dict(resource.labels)),
            "annotations": canonical(dict(resource.annotations)),
            "at": tx.now,
        },
    )


def retain_note(tx: Tx, resource: AnyResource, annotations: Mapping[str, str]) -> None:
    """Let `find_deleted` return these annotations for a removed resource that has no history to restore."""
    ref = resource.ref
    name = {"kind": ref.kind, "project": ref.project, "name": ref.name}
    values = {"uid": resource.uid, "generation": resource.generation, "labels": "{}", "at": tx.now}
    tx.defer(_put_deleted, {**name, **values, "annotations": canonical(dict(annotations))})


def find_deleted(tx: Tx, ref: Ref) -> Deleted | None:
    """Return the most recently deleted resource with this name, if it was deleted within the last day."""
    row = tx.execute(_find_deleted, _name(ref)).first()
    if row is None or row.at <= tx.now - DELETED_RETENTION_SECONDS:
        return None
    return Deleted(row.uid, row.generation, json.loads(row.labels), json.loads(row.annotations), row.at)


def adopt(tx: Tx, ref: Ref, old_uid: str, new_uid: str) -> None:
    """Transfer a deleted resource's history to the resource that restores it."""
    tx.write(_rename, {"b_uid": old_uid, "uid": new_uid})
    tx.write(_forget_deleted, _name(ref))


def drop_deleted(tx: Tx, limit: int) -> int:
    """Purge up to `limit` resources that were deleted more than a day ago, and return the number purged."""
    cutoff = clock_jumps.expiry_cutoff(tx, DELETED_RETENTION_SECONDS)
    old = select(deleted_table.c.uid).where(deleted_table.c.at <= cutoff).limit(limit)
    uids = list(tx.execute(old).scalars())
    if uids:
        tx.write(delete(table).where(table.c.uid.in_(uids)))
        tx.write(delete(deleted_table).where(deleted_table.c.uid.in_(uids)))
    return len(uids)


def _name(ref: Ref) -> dict[str, Any]:
    return {"k": ref.kind, "p": ref.project, "n": ref.name}
