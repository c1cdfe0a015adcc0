"""The effect ledger.

Each effect is recorded before it is applied, claimed by one worker, and finalized once.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import bindparam, delete, exists, func, or_, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import canonical
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import (
    CANCELLED,
    DISK_FULL,
    INVALID_SPEC,
    NODE_SPECIFIC_ERRORS,
    STOPPED_FIRST,
    Absent,
    Applied,
    ApplyResult,
    Deferred,
    Effect,
    EffectRecord,
    Observation,
    Rejected,
    Unknown,
)
from rmctl.resources.records.effect_kinds import ROUTINE_KINDS, START_JOB
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource
from rmctl.resources.seals import opened_size
from rmctl.resources.values import changed
from rmctl.store import events, resource_rows
from rmctl.store.db.cached_table import CachedTable
from rmctl.store.db.sealed_keys import is_sealed_key
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import effects as table
from rmctl.store.db.tables import streams
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import ClaimLost, EffectMismatch
from rmctl.store.notifications import EffectDue, EffectFinished
from rmctl.store.queue import hashed

LEASE_SECONDS = 120.0
OPEN = or_(table.c.state == "pending", table.c.state == "indeterminate")
UNWANTED = "no longer wanted"
MAX_ERROR_LENGTH = 8192
INDETERMINATE_RETRY_SECONDS = 5.0
"""How long an indeterminate effect waits before it is observed again."""
UNREADABLE_RETRY_SECONDS = 60.0
"""How long an effect with an unreadable row waits before it is retried."""
AGENTS = "agents"
"""The provider whose effects are commands to agents."""
DEFINITION = "definition"
"""The provider of the effects of custom resources."""
_owned_by_other_server = exists().where(streams.c.node == table.c.target, streams.c.server != bindparam("me"))
_ours = or_(table.c.provider != AGENTS, ~_owned_by_other_server)
"""A command is handled by the server that owns its node's stream."""
_insert = prepared(insert(table).on_conflict_do_nothing())
_find = prepared(select(table).where(table.c.uid == bindparam("u"), table.c.key == bindparam("k")))
_forget = prepared(delete(table).where(table.c.uid == bindparam("u"), table.c.key == bindparam("k")))
_of_owner = select(table).where(table.c.uid == bindparam("u")).order_by(table.c.created_at, table.c.key)
_unfinished = table.c.completed_at.is_(None)
"""Follows from OPEN, and selects the index that skips a resource's finished effects."""
_list_open = prepared(_of_owner.where(OPEN, _unfinished))
_any_open = prepared(select(exists().where(table.c.uid == bindparam("u"), OPEN, _unfinished)))
_sealed_keys = prepared(select(table.c.key).where(table.c.uid == bindparam("u"), is_sealed_key(table.c.key, None)))
_all = select(table).order_by(table.c.created_at.desc(), table.c.uid, table.c.key)
_due = prepared(
    select(table)
    .where(
        table.c.provider == bindparam("p"),
        OPEN,
        _ours,
        table.c.available_at <= bindparam("now"),
        or_(table.c.token_hash.is_(None), table.c.expires_at <= bindparam("now")),
    )
    .order_by(table.c.available_at, table.c.uid, table.c.key)
    .limit(bindparam("limit"))
)
_claim = prepared(
    update(table).where(
        table.c.uid == bindparam("b_uid"),
        table.c.key == bindparam("b_key"),
        table.c.lease_generation == bindparam("b_lease"),
    )
)
_refused_starts = prepared(
    select(table)
    .where(
        table.c.target == bindparam("t"),
        table.c.state == "rejected",
        table.c.kind == START_JOB,
        table.c.code != CANCELLED,
        table.c.code != INVALID_SPEC,
        *(table.c.code != code for code in NODE_SPECIFIC_ERRORS),
        table.c.code != STOPPED_FIRST,
        table.c.completed_at > bindparam("since"),
    )
    .order_by(table.c.completed_at, table.c.uid, table.c.key)
)
_update_claimed = prepared(
    update(table).where(
        table.c.uid == bindparam("b_uid"),
        table.c.key == bindparam("b_key"),
        table.c.token_hash == bindparam("b_hash"),
        table.c.lease_generation == bindparam("b_lease"),
        table.c.expires_at > bindparam("b_now"),
        OPEN,
    )
)
_update_open = prepared(
    update(table).where(
        table.c.uid == bindparam("b_uid"),
        table.c.key == bindparam("b_key"),
        OPEN,
    )
)
_expire = prepared(update(table).where(table.c.token_hash.is_not(None)).values(expires_at=bindparam("now")))
_make_due = prepared(
    update(table).where(
        table.c.target == bindparam("t"),
        OPEN,
        table.c.available_at > bindparam("at"),
    )
)
_next_provider = prepared(select(func.min(table.c.provider)).where(table.c.provider > bindparam("after")))
_count = prepared(select(func.count()).where(table.c.provider == bindparam("p"), table.c.state == bindparam("s")))
_next_due = prepared(
    select(func.min(table.c.available_at)).where(
        table.c.provider == bindparam("p"),
        OPEN,
        _ours,
        table.c.token_hash.is_(None),
    )
)


@dataclass(frozen=True)
class EffectClaim:
    """An effect that a worker has claimed. `record.attempts` includes the current attempt."""

    record: EffectRecord
    token: str
    lease_generation: int
    expires_at: float = 0.0
    """The lease expiry in Unix seconds, or 0 if unknown."""


def record(tx: Tx, owner: ManagedResource[Any, Any], effect: Effect) -> EffectRecord:
    """Record a new effect as pending, or return the existing record with the same key.

    Raises EffectMismatch if the key was recorded with a different request.
    """
    new = _as_pending(tx, owner, effect)
    if EFFECTS.insert(tx, _insert, row_of(new), new):
        tx.notify(EffectDue(effect.provider, tx.now))
        if effect.kind not in ROUTINE_KINDS:
            events.add_new(tx, owner.ref, owner.uid, Event("EffectPending", new.description))
        return new
    existing = find_matching(tx, owner.uid, effect)
    assert existing is not None
    return existing


def find_matching(tx: Tx, uid: str, effect: Effect) -> EffectRecord | None:
    """Return the record with the effect's key. Raises EffectMismatch if it has a different request."""
    existing = find(tx, uid, effect.key)
    if existing is None:
        return None
    if existing.kind != effect.kind or existing.fingerprint != effect.fingerprint:
        stored, requested = (
            {"kind": source.kind, "target": source.target, "request": source.request} for source in (existing, effect)
        )
        raise EffectMismatch(effect.key, stored, requested)
    return existing


def list_sealed_keys(tx: Tx, uid: str, plain: str | None) -> list[str]:
    """Return the keys of a resource's effects that match `is_sealed_key`."""
    if plain is None:
        return sorted(row.key for row in tx.execute(_sealed_keys, {"u": uid}))
    return sorted(
        row.key for row in tx.execute(select(table.c.key).where(table.c.uid == uid, is_sealed_key(table.c.key, plain)))
    )


def record_applied(tx: Tx, owner: ManagedResource[Any, Any], effect: Effect, at: float) -> None:
    """Record an effect that was applied at the Unix time `at`, but whose record a restore has lost."""
    values: dict[str, Any] = {"state": "applied", "attempts": 1, "created_at": at, "completed_at": tx.now}
    tx.write(insert(table).values(row_of(_as_pending(tx, owner, effect)) | values))


def _as_pending(tx: Tx, owner: ManagedResource[Any, Any], effect: Effect) -> EffectRecord:
    return EffectRecord(
        uid=owner.uid,
        key=effect.key,
        owner=owner.ref,
        kind=effect.kind,
        provider=effect.provider,
        target=effect.target,
        generation=owner.generation,
        fingerprint=effect.fingerprint,
        request=effect.request,
        state="pending",
        attempts=0,
        created_at=tx.now,
        available_at=tx.now,
    )


def find(tx: Tx, uid: str, key: str) -> EffectRecord | None:
    row = tx.execute(_find, {"u": uid, "k": key}).first()
    return None if row is None else record_of(row)


def list_of(tx: Tx, uid: str) -> tuple[EffectRecord, ...]:
    """Return all of a resource's effects, oldest first."""
    return EFFECTS.list(tx, uid)


def list_open(tx: Tx, uid: str) -> tuple[EffectRecord, ...]:
    """Return a resource's pending and indeterminate effects, oldest first."""
    return tuple(map(record_of, tx.execute(_list_open, {"u": uid})))


def list_open_targets(tx: Tx, kind: str) -> dict[str, str]:
    """Return the targets of the open effects of a kind, keyed by owner UID."""
    return dict(tx.execute(select(table.c.uid, table.c.target).where(OPEN, table.c.kind == kind)).all())


def any_open(tx: Tx, uid: str) -> bool:
    """Return True if the resource has a pending or indeterminate effect."""
    if (cached := EFFECTS.peek(tx, uid)) is not None:
        return any(not effect.final for effect in cached)
    return bool(tx.execute(_any_open, {"u": uid}).scalar_one())


def rejected_starts(tx: Tx, target: str, since: float) -> tuple[EffectRecord, ...]:
    """Return the job starts that a node has rejected after `since` because of a node problem, oldest first."""
    return tuple(map(record_of, tx.execute(_refused_starts, {"t": target, "since": since})))


def find_disk_error(tx: Tx, target: str) -> str | None:
    """Return the error of the oldest command that a node is postponing because its disk is full."""
    postponed = select(table.c.error).where(OPEN, table.c.target == target, table.c.code == DISK_FULL)
    error: str | None = tx.execute(postponed.order_by(table.c.created_at, table.c.uid, table.c.key).limit(1)).scalar()
    return error


def owners_of_lacking_starts(tx: Tx, target: str, since: float) -> tuple[str, ...]:
    """Return the UIDs of jobs that a node has rejected after `since` because it lacks something that they need."""
    refused = (table.c.target == target, table.c.state == "rejected", table.c.code.in_(NODE_SPECIFIC_ERRORS))
    owners = select(table.c.uid).where(*refused, table.c.completed_at > since).distinct().order_by(table.c.uid)
    return tuple(tx.execute(owners).scalars())


def list_all(tx: Tx, limit: int = 1000) -> tuple[EffectRecord, ...]:
    """Return the most recent effects across all resources, newest first."""
    return tuple(map(record_of, tx.execute(_all.limit(limit))))


def claim(
    tx: Tx, provider: str, *, limit: int, token: Callable[[], str], lease: float = LEASE_SECONDS
) -> tuple[EffectClaim, ...]:
    """Claim a provider's due effects, oldest first. Each claim counts as an attempt.

    An effect whose row cannot be read is postponed, so that it does not block the others.
    """
    claims = []
    for row in tx.execute(_due, {"p": provider, "now": tx.now, "limit": limit, "me": tx.server}).all():
        try:
            effect = record_of(row)
        except ValueError:
            tx.write(
                _update_open, {"b_uid": row.uid, "b_key": row.key, "available_at": tx.now + UNREADABLE_RETRY_SECONDS}
            )
            continue
        raw = token()
        values = {
            "b_uid": row.uid,
            "b_key": row.key,
            "b_lease": row.lease_generation,
            "token_hash": hashed(raw),
            "expires_at": tx.now + lease,
            "lease_generation": row.lease_generation + 1,
            "attempts": row.attempts + 1,
            "started_at": tx.now,
            "server": tx.server,
        }
        claimed = changed(effect, attempts=row.attempts + 1, started_at=tx.now)
        EFFECTS.put(tx, _claim, values, claimed)
        claims.append(EffectClaim(claimed, raw, row.lease_generation + 1, tx.now + lease))
    return tuple(claims)


def claim_one(tx: Tx, record: EffectRecord, *, token: Callable[[], str], lease: float) -> EffectClaim:
    """Claim an open effect even if it is not due. This counts as an attempt, and revokes any earlier claim."""
    raw = token()
    statement = (
        update(table)
        .where(table.c.uid == record.uid, table.c.key == record.key)
        .values(
            token_hash=hashed(raw),
            expires_at=tx.now + lease,
            lease_generation=table.c.lease_generation + 1,
            attempts=table.c.attempts + 1,
            started_at=tx.now,
            server=tx.server,
        )
    )
    tx.write(statement)
    (row,) = tx.execute(_find, {"u": record.uid, "k": record.key})  # SQLite below 3.35 has no RETURNING
    return EffectClaim(record_of(row), raw, row.lease_generation)


def record_result(tx: Tx, claim: EffectClaim, result: ApplyResult | Observation) -> EffectRecord:
    """Store a driver's result, and release the claim. Raises ClaimLost.

    The statement's WHERE clause guarantees that a final state never changes.
    """
    match result:
        case Applied(ref=ref):
            values: dict[str, Any] = {
                "state": "applied",
                "external_ref": ref,
                "completed_at": tx.now,
                "error": None,
                "code": None,
            }
        case Rejected(error=error, code=code):
            values = {"state": "rejected", "error": truncate_error(error), "code": code, "completed_at": tx.now}
        case Deferred(reason=reason, retry_after=after, code=code):
            values = {
                "state": "pending",
                "error": truncate_error(reason),
                "code": code or None,
                "available_at": tx.now + after,
            }
        case Unknown(reason=reason, code=code):
            values = {
                "state": "indeterminate",
                "error": truncate_error(reason),
                "available_at": tx.now + INDETERMINATE_RETRY_SECONDS,
            }
            values |= {"code": code} if code else {}
        case Absent():
            values = {"state": "pending", "available_at": tx.now}
    stored = _finish(tx, claim, values)
    tx.notify(EffectFinished(stored.kind, stored.state, stored.code or ""))
    if not stored.final:
        tx.notify(EffectDue(stored.provider, stored.available_at))
    return stored


def _was_withdrawn_during(tx: Tx, claim: EffectClaim) -> bool:
    current = None if claim.record.cancelled else find(tx, claim.record.uid, claim.record.key)
    return current is not None and current.cancelled


def _finish(tx: Tx, claim: EffectClaim, values: dict[str, Any]) -> EffectRecord:
    """Update a claimed effect, release the claim, and return the new record. Raises ClaimLost.

    Nothing else writes to a claimed effect, except that `withdraw` may mark it as cancelled.
    """
    if "available_at" in values and _was_withdrawn_during(tx, claim):
        values = values | {"available_at": tx.now}  # the owner is waiting for the withdrawal, not for a retry
    guard = {
        "b_uid": claim.record.uid,
        "b_key": claim.record.key,
        "b_hash": hashed(claim.token),
        "b_lease": claim.lease_generation,
        "b_now": tx.now,
        "token_hash": None,
        "expires_at": None,
    }
    finished, is_live = changed(claim.record, **values), tx.now < claim.expires_at
    if not EFFECTS.update(
        tx,
        _update_claimed,
        guard | values,
        where=lambda row: is_live and row == claim.record,
        change=lambda _: finished,
    ):
        raise ClaimLost(claim.record.id)
    return finished


def release(tx: Tx, claim: EffectClaim, delay: float) -> None:
    """Release a claim without a result. The effect becomes due again after `delay` seconds."""
    released = _finish(tx, claim, {"available_at": tx.now + delay})
    tx.notify(EffectDue(released.provider, released.available_at))


def withdraw(tx: Tx, uid: str, key: str) -> None:
    """Withdraw an effect.

    If it was never attempted, it is rejected immediately. Otherwise it is first observed, in case it was applied.
    """
    effect = find(tx, uid, key)
    if effect is None or effect.final:
        return
    if effect.attempts:
        values: dict[str, Any] = {"cancelled": 1, "available_at": tx.now}
    else:
        values = {"cancelled": 1, "state": "rejected", "code": "cancelled", "error": UNWANTED, "completed_at": tx.now}
    tx.write(_update_open, {"b_uid": uid, "b_key": key, **values})
    tx.notify(EffectDue(effect.provider, tx.now))


def forget(tx: Tx, effect: EffectRecord) -> None:
    """Delete the record of a finished effect, which must exist."""
    assert effect.final
    EFFECTS.remove(tx, _forget, {"u": effect.uid, "k": effect.key}, effect)


def make_due(tx: Tx, target: str) -> None:
    """Make a target's open effects due immediately, because the target has reconnected."""
    tx.write(_make_due, {"t": target, "at": tx.now, "available_at": tx.now})
    if tx.server:
        tx.notify(EffectDue(AGENTS, tx.now))  # includes effects that were already due, but routed to another server


def retry_now(tx: Tx, uid: str) -> None:
    """End the backoff of a resource's pending effects. One whose outcome is unknown keeps its delay."""
    for effect in list_open(tx, uid):
        if effect.state == "pending" and effect.available_at > tx.now:
            tx.write(_update_open, {"b_uid": uid, "b_key": effect.key, "available_at": tx.now})
            tx.notify(EffectDue(effect.provider, tx.now))


def expire_all(tx: Tx) -> None:
    """Expire all claims left by a previous server process. No other server may be running."""
    tx.write(_expire, {"now": tx.now})


def expire_of(tx: Tx, server: str) -> None:
    """Expire the claims of a server whose lease has expired."""
    tx.write(update(table).where(table.c.token_hash.is_not(None), table.c.server == server).values(expires_at=tx.now))


def take_over_commands(tx: Tx, node: str) -> None:
    """Expire other servers' claims on the commands for a node that has connected to this server."""
    claimed = (table.c.token_hash.is_not(None), table.c.server != tx.server, OPEN)
    tx.write(
        update(table).where(table.c.provider == AGENTS, table.c.target == node, *claimed).values(expires_at=tx.now)
    )


def next_due(tx: Tx, provider: str) -> float | None:
    """Return when a provider's next unclaimed effect is due, in Unix seconds. Ignores upcoming lease expiries."""
    at: float | None = tx.execute(_next_due, {"p": provider, "me": tx.server}).scalar_one_or_none()
    return at


def count_open(tx: Tx) -> dict[tuple[str, str], int]:
    """Count open effects by provider and state. Uses an index skip scan, so finished effects are never read."""
    counts, provider = {}, ""
    while provider := tx.execute(_next_provider, {"after": provider}).scalar_one():
        for state in ("pending", "indeterminate"):
            if count := tx.execute(_count, {"p": provider, "s": state}).scalar_one():
                counts[provider, state] = count
    return counts


def resolve(tx: Tx, uid: str, key: str, *, adopted: str | None, reason: str) -> EffectRecord | None:
    """Manually resolve an open effect.

    If the effect was applied, pass the provider's ID for its result as `adopted`. If `adopted` is None, the effect is
    retried from scratch. Returns None if the effect does not exist, is already final, or is claimed by a worker.
    """
    values: dict[str, Any] = {
        "attempts": 0,
        "state": "pending",
        "available_at": tx.now,
        "error": truncate_error(reason),
    }
    if adopted is not None:
        values = {"state": "applied", "external_ref": adopted, "completed_at": tx.now, "error": None}
    unclaimed = or_(table.c.token_hash.is_(None), table.c.expires_at <= tx.now)
    statement = update(table).where(table.c.uid == uid, table.c.key == key, OPEN, unclaimed)
    if tx.write(statement.values(token_hash=None, expires_at=None, **values)).rowcount == 0:
        return None
    stored = find(tx, uid, key)
    if stored is not None and not stored.final:
        tx.notify(EffectDue(stored.provider, tx.now))
    return stored


def abandon_all(tx: Tx, uid: str, reason: str) -> tuple[EffectRecord, ...]:
    """Reject all of a resource's open effects, and return their previous records. Some may have been applied."""
    abandoned = list_open(tx, uid)
    values = {"state": "rejected", "code": "abandoned", "error": truncate_error(reason), "completed_at": tx.now}
    tx.write(update(table).where(table.c.uid == uid, OPEN).values(token_hash=None, expires_at=None, **values))
    return abandoned


def row_of(record: EffectRecord) -> dict[str, Any]:
    return {
        "uid": record.uid,
        "key": record.key,
        "owner_kind": record.owner.kind,
        "owner_project": record.owner.project,
        "owner_name": record.owner.name,
        "kind": record.kind,
        "provider": record.provider,
        "target": record.target,
        "generation": record.generation,
        "fingerprint": record.fingerprint,
        "request": canonical(record.request),
        "state": record.state,
        "attempts": record.attempts,
        "created_at": record.created_at,
        "available_at": record.available_at,
        "cancelled": 0,
        "lease_generation": 0,
    }


def record_of(row: Any) -> EffectRecord:
    return EffectRecord(
        uid=row.uid,
        key=row.key,
        owner=Ref(row.owner_kind, row.owner_name, row.owner_project),
        kind=row.kind,
        provider=row.provider,
        target=row.target,
        generation=row.generation,
        fingerprint=row.fingerprint,
        # A batch of tasks is never repeated, so memoizing routine requests would only retain memory per task.
        request=json.loads(row.request) if row.kind in ROUTINE_KINDS else resource_rows.parse_plain(None, row.request),
        state=row.state,
        attempts=row.attempts,
        created_at=row.created_at,
        external_ref=row.external_ref,
        error=row.error,
        code=row.code,
        started_at=row.started_at,
        completed_at=row.completed_at,
        available_at=row.available_at,
        cancelled=bool(row.cancelled),
    )


EFFECTS = CachedTable(table.c.uid, record_of, order_by=["created_at", "key"])


def truncate_error(text: str) -> str:
    """Truncate the text to MAX_ERROR_LENGTH characters, adding an ellipsis if it was cut."""
    fits = len(text) <= MAX_ERROR_LENGTH or opened_size(text) <= MAX_ERROR_LENGTH
    return text if fits else text[:MAX_ERROR_LENGTH] + "…"
