"""Undo guards, which let the server watch a change and undo it if it fails."""

from __future__ import annotations

from typing import Any, Literal

from sqlalchemy import bindparam, delete, insert, select, update

from rmctl.resources.canonical_json import Document
from rmctl.resources.model import Frozen
from rmctl.resources.names import Ref
from rmctl.store import clock_jumps
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import generations
from rmctl.store.db.tables import undo_guards as table
from rmctl.store.db.transaction import Tx

RETENTION_SECONDS = 86_400.0
"""How long the outcome remains available to clients."""


class GuardedResource(Frozen):
    """A resource that has to become ready."""

    ref: Ref
    uid: str
    generation: int
    changed: bool = False
    """Whether the guarded write replaced its spec. Only those members are undone."""
    latest: int | None = None
    """The latest generation, if the resource has since been only scaled or restarted."""
    scaled: tuple[str, ...] = ()
    """The `count` fields that those writes changed, and that an undo keeps."""

    @property
    def expected_generation(self) -> int:
        return self.latest or self.generation


class GuardOutcome(Frozen):
    state: Literal["ready", "undone", "refused", "superseded"]
    failure: str = ""
    culprit: str = ""
    """The resource that failed, as KIND/NAME."""
    refusal: str = ""
    """Why the change was not undone, or could not be."""
    items: tuple[Document, ...] = ()
    """The result of the undo for each resource."""


class Guard(Frozen):
    """A change that the server is watching, and will undo if it fails.

    A guard with a timeout belongs to an `apply --undo-on-failure`. A guard without a timeout belongs to a rollout with
    `onFailure: undo`.
    """

    id: str
    by: str
    projects: tuple[str, ...] | None = None
    """The projects that the author is limited to. The undo has no more permissions than the author."""
    members: tuple[GuardedResource, ...]
    timeout_seconds: float | None = None
    deadline: float | None = None
    """The deadline in Unix seconds. When a suspension ends, the deadline is extended by its duration."""
    suspended_at: float | None = None
    outcome: GuardOutcome | None = None


_insert = prepared(insert(table))
_update = prepared(update(table).where(table.c.id == bindparam("b_id")))
_find = prepared(select(table).where(table.c.id == bindparam("i")))
_open = prepared(select(table).where(table.c.ended_at.is_(None)).order_by(table.c.id))
_drop_old = prepared(delete(table).where(table.c.ended_at < bindparam("before")))
_mark = prepared(
    update(generations).where(
        generations.c.uid == bindparam("b_uid"), generations.c.generation == bindparam("b_number")
    )
)


def create(tx: Tx, guard: Guard) -> None:
    """Store a new guard. Its members' generations must already be recorded."""
    tx.write(_insert, {"id": guard.id, "document": _text(guard)})
    for member in guard.members:
        if member.changed and guard.timeout_seconds is not None:
            tx.write(_mark, {"b_uid": member.uid, "b_number": member.generation, "guard": guard.id})


def extend(tx: Tx, guard: Guard, member: GuardedResource) -> None:
    """Replace the guard's member with the same UID, and watch its latest generation too."""
    members = tuple(member if each.uid == member.uid else each for each in guard.members)
    replace(tx, guard.model_copy(update={"members": members}))
    tx.write(_mark, {"b_uid": member.uid, "b_number": member.expected_generation, "guard": guard.id})


def replace(tx: Tx, guard: Guard) -> None:
    tx.write(_update, {"b_id": guard.id, "document": _text(guard)})


def end(tx: Tx, guard: Guard, outcome: GuardOutcome) -> None:
    """Store the outcome, and drop the guards that ended long ago."""
    tx.write(_update, {"b_id": guard.id, "outcome": outcome.model_dump_json(), "ended_at": tx.now})
    tx.write(_drop_old, {"before": clock_jumps.expiry_cutoff(tx, RETENTION_SECONDS)})


def find(tx: Tx, guard_id: str) -> Guard | None:
    row = tx.execute(_find, {"i": guard_id}).first()
    return None if row is None else _read(row)


def list_open(tx: Tx) -> tuple[Guard, ...]:
    return tuple(map(_read, tx.execute(_open).all()))


def _text(guard: Guard) -> str:
    return guard.model_dump_json(exclude={"outcome"})


def _read(row: Any) -> Guard:
    outcome = None if row.outcome is None else GuardOutcome.model_validate_json(row.outcome)
    return Guard.model_validate_json(row.document).model_copy(update={"outcome": outcome})
