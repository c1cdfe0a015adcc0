"""Prunes old rows, and reschedules work after the clock is set back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import ColumnElement, Table, delete, func, or_, select, tuple_, update

from rmctl.store.db import meta
from rmctl.store.db.tables import credentials, effects, events, labels, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import DEFINITION, OPEN

RETAINED_EFFECTS = 20
"""Effects retained per kind for each existing built-in owner, regardless of age, because its reconciles read them."""
NAME = "swept"
Keys = Sequence[tuple[Any, ...]]


def old_effects(tx: Tx, before: float) -> Keys:
    """Return the keys of effects that finished before the cutoff time `before`.

    The newest `RETAINED_EFFECTS` effects of each kind are excluded for as long as their owner exists. So are all
    of a custom resource's effects, because its definition may ask for any key again.
    """
    rank = func.row_number().over(partition_by=(effects.c.uid, effects.c.kind), order_by=effects.c.created_at.desc())
    may_expire = or_(effects.c.provider != DEFINITION, ~_exists(effects.c.uid))
    ranked = (
        select(effects.c.uid, effects.c.key, effects.c.completed_at, rank.label("rank")).where(may_expire).subquery()
    )
    old = select(ranked.c.uid, ranked.c.key).where(
        ranked.c.completed_at < before, or_(ranked.c.rank > RETAINED_EFFECTS, ~_exists(ranked.c.uid))
    )
    return [tuple(row) for row in tx.execute(old)]


def old_effects_of(tx: Tx, kind: str, label: str, before: float) -> Keys:
    """Like `old_effects`, but only for owners of this kind that have the label.

    Each owner's newest `RETAINED_EFFECTS` effects are excluded, counted across all effect kinds.
    """
    owners = select(labels.c.uid).where(labels.c.kind == kind, labels.c.key == label)
    newest_first = func.row_number().over(partition_by=effects.c.uid, order_by=effects.c.created_at.desc())
    ranked = (
        select(effects.c.uid, effects.c.key, effects.c.completed_at, newest_first.label("rank"))
        .where(effects.c.uid.in_(owners))
        .subquery()
    )
    old = select(ranked.c.uid, ranked.c.key).where(ranked.c.completed_at < before, ranked.c.rank > RETAINED_EFFECTS)
    return [tuple(row) for row in tx.execute(old)]


def drop_effects(tx: Tx, keys: Keys) -> None:
    tx.write(delete(effects).where(tuple_(effects.c.uid, effects.c.key).in_(keys), ~OPEN))


def may_have_lost_effects(tx: Tx, uid: str, kind: str) -> bool:
    """Return True if a release before 0.6.0 may have deleted some of a custom resource's effects of this kind."""
    return meta.find(tx, f"trimmed-effects/{uid}/{kind}") is not None


def old_events(tx: Tx, before: float) -> Keys:
    """Return the keys of events that last occurred before the cutoff time `before`.

    A resource's newest event of each type is excluded for as long as the resource exists.
    """
    newer = events.alias()
    superseded = select(newer.c.id).where(
        newer.c.uid == events.c.uid, newer.c.type == events.c.type, newer.c.last_at > events.c.last_at
    )
    old = select(events.c.id).where(events.c.last_at < before, or_(~_exists(events.c.uid), superseded.exists()))
    return [tuple(row) for row in tx.execute(old)]


def drop_events(tx: Tx, keys: Keys, before: float) -> None:
    """Delete events, except for those that have occurred again since the cutoff time `before`."""
    tx.write(delete(events).where(events.c.id.in_([key for (key,) in keys]), events.c.last_at < before))


def drop_credentials(tx: Tx, before: float) -> int:
    """Delete credentials that expired or were spent before the cutoff time, and return the number deleted."""
    ended = or_(credentials.c.expires_at < before, credentials.c.spent_at < before)
    return int(tx.write(delete(credentials).where(ended)).rowcount)


def swept_at(tx: Tx) -> float | None:
    """Return when the last sweep finished, in Unix seconds."""
    sweep = meta.find(tx, NAME)
    return None if sweep is None else float(sweep["at"])


def record_sweep(tx: Tx) -> None:
    meta.put(tx, NAME, {"at": tx.now})


def _exists(uid: ColumnElement[str]) -> ColumnElement[bool]:
    return select(resources.c.uid).where(resources.c.uid == uid).exists()


def reschedule_after_clock_change(tx: Tx) -> int:
    """Make keys and effects whose last run is in the future due immediately, and return their count.

    They were scheduled before the clock was set back, and could otherwise run hours late, which would make
    unresponsive nodes look healthy. Running them early is harmless.
    """
    keys = tx.write(
        update(queue)
        .where(_unclaimed(queue, tx.now), queue.c.last_run_at > tx.now)
        .values(available_at=tx.now, last_run_at=tx.now)
    )
    due_effects = tx.write(
        update(effects)
        .where(_unclaimed(effects, tx.now), effects.c.started_at > tx.now, effects.c.available_at > tx.now, OPEN)
        .values(available_at=tx.now)
    )
    return int(keys.rowcount + due_effects.rowcount)


def _unclaimed(table: Table, now: float) -> ColumnElement[bool]:
    return or_(table.c.token_hash.is_(None), table.c.expires_at <= now)
