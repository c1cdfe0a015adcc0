"""The work queue: one row for each key, claimed by one worker at a time, and no wake is lost."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

from sqlalchemy import Double, Row, bindparam, case, delete, func, literal_column, or_, select, tuple_, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN
from rmctl.store.db.cache import NO_CACHE
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import queue as table
from rmctl.store.db.transaction import Tx
from rmctl.store.db.wakes import Woken
from rmctl.store.errors import ClaimLost
from rmctl.store.notifications import KeyDue
from rmctl.store.resource_rows import RESOURCES

LEASE_SECONDS = 120.0
MIN_LEASE_SECONDS = 0.3
FAILING_SECONDS = 1.0
"""Least time between two runs of a failing key, whatever wakes it."""
RERUNS = 5
"""This many conflicts in a row are rerun at once; the next one counts as an error."""
HERE, DEFINED, BULK = 0, 1, 2
"""The lanes of built-in kinds, of kinds that files define, and of the bundles of a large apply."""
BULK_AFTER = 32
"""An apply is large once its transaction has written more resources than this."""
HEAD_STARTS = {"interruption": 120.0, "drain": 60.0}
"""Keys of these kinds are served as if they had been due for this many seconds more."""
Due = Row[Any] | Woken
"""A key to reconcile next: its row, or one without a row."""
NO_ROW = 0
"""The wakes of a claim whose key had no row when it was taken."""
Backoff = Callable[[int], float]
"""From the number of consecutive errors to a delay in seconds."""
_key = (table.c.kind == bindparam("k"), table.c.project == bindparam("p"), table.c.name == bindparam("n"))
_put = insert(table).values(
    kind=bindparam("k"),
    project=bindparam("p"),
    name=bindparam("n"),
    available_at=bindparam("at"),
    enqueued_at=bindparam("now"),
    wakes=1,
    errors=0,
    conflicts=0,
    lease_generation=0,
    lane=bindparam("lane"),
)
_enqueue = prepared(
    _put.on_conflict_do_update(
        index_elements=["kind", "project", "name"],
        set_={
            "available_at": case(
                (table.c.errors == 0, func.min(table.c.available_at, _put.excluded.available_at)),
                else_=func.min(
                    table.c.available_at,
                    func.max(_put.excluded.available_at, func.coalesce(table.c.last_run_at, 0) + FAILING_SECONDS),
                ),
            ),
            "wakes": table.c.wakes + 1,
            "lane": func.min(table.c.lane, _put.excluded.lane),
        },
    )
)
_claimable = (
    select(table)
    .where(
        table.c.available_at <= bindparam("now"),
        or_(table.c.token_hash.is_(None), table.c.expires_at <= bindparam("now")),
    )
    .limit(bindparam("limit"))
)
_due = prepared(_claimable.where(table.c.lane == bindparam("lane")).order_by(table.c.available_at))
_urgent = prepared(  # few rows, found by the primary key however long the queue is
    _claimable.where(or_(*(table.c.kind == literal_column(f"'{kind}'") for kind in HEAD_STARTS))).order_by(
        table.c.available_at - case(HEAD_STARTS, value=table.c.kind, else_=0.0).cast(Double)
    )
)
_row = prepared(select(table).where(*_key), key=["kind", "project", "name"])
_claim = prepared(
    update(table)
    .where(
        table.c.kind == bindparam("k"),
        table.c.project == bindparam("p"),
        table.c.name == bindparam("n"),
        table.c.lease_generation == bindparam("g"),
    )
    .values(
        token_hash=bindparam("hash"),
        expires_at=bindparam("expires"),
        lease_generation=table.c.lease_generation + 1,
        claimed_wakes=table.c.wakes,
        last_run_at=bindparam("at"),
        server=bindparam("by"),
    )
)
_claimed = (
    *_key,
    table.c.token_hash.is_not_distinct_from(bindparam("hash")),
    table.c.lease_generation == bindparam("g"),
    or_(table.c.token_hash.is_(None), table.c.expires_at > bindparam("now")),
)
_find_wakes = prepared(select(table.c.wakes).where(*_claimed), key=["kind", "project", "name"])
_renew = prepared(update(table).where(*_claimed).values(expires_at=bindparam("expires")))
_settle = prepared(delete(table).where(*_claimed, table.c.wakes == bindparam("w")))
_release = prepared(
    update(table)
    .where(*_claimed)
    .values(
        token_hash=None,
        expires_at=None,
        claimed_wakes=None,
        lane=bindparam("to"),
        errors=bindparam("e"),
        conflicts=bindparam("c"),
        available_at=bindparam("at"),
        enqueued_at=bindparam("since"),
        last_run_at=func.coalesce(bindparam("ran"), table.c.last_run_at),
    )
)
_expire = prepared(update(table).where(table.c.token_hash.is_not(None)).values(expires_at=bindparam("now")))
_remove = prepared(delete(table).where(*_key))
_next_due = prepared(
    select(func.min(table.c.available_at)).where(table.c.lane == bindparam("lane"), table.c.token_hash.is_(None))
)
_all = select(*(c for c in table.c if c.name not in ("token_hash", "lane", "server"))).order_by(table.c.available_at)


@dataclass(frozen=True)
class Claim:
    """A key that a worker has claimed until `expires_at`. Only the worker has the token; the store keeps its hash.

    A key that is reconciled within a transaction needs no lease: nobody else can see or change it meanwhile.
    """

    ref: Ref
    token: str
    lease_generation: int
    wakes: int
    errors: int
    conflicts: int
    expires_at: float
    due_since: float
    taken_at: float | None = None
    """When a transaction took the key without a lease."""

    @cached_property
    def token_hash(self) -> str:
        return hashed(self.token)


def enqueue(tx: Tx, ref: Ref, at: float | None = None) -> None:
    """Wake a key. If it is queued already it is due at the earlier of both times. Claims are not affected."""
    due = tx.now if at is None else at
    if tx.cache is NO_CACHE or due > tx.now or not tx.cache.wakes.wake(ref, due):
        _put_row(tx, ref, due)
    tx.notify(KeyDue(ref, due))


def _put_row(tx: Tx, ref: Ref, due: float, lane: int | None = None) -> None:
    if tx.cache is not NO_CACHE:
        earlier = tx.cache.wakes.take(ref)
        due = due if earlier is None else min(due, earlier)
        tx.cache.wakes.mark_unqueued(ref, False)
    _changes(tx, ref)
    tx.defer(_enqueue, {**_key_values(ref), "at": due, "now": due, "lane": lane or lane_of(ref)})


def write_wakes(tx: Tx) -> None:
    """Give a row to each key that was woken and has none. The writer does it before each commit."""
    if tx.cache is not NO_CACHE:
        for ref, at in list(tx.cache.wakes.due.items()):
            _put_row(tx, ref, at)


def expect_new(tx: Tx, ref: Ref) -> None:
    """A resource of this name is being created: its key has no row."""
    if tx.cache is not NO_CACHE and lane_of(ref) == HERE:
        tx.cache.wakes.mark_unqueued(ref)


def enqueue_applied(tx: Tx, ref: Ref) -> None:
    """Wake the key of a new or changed resource. The bundles of a large apply wait in a lane of their own."""
    if ref.kind == "bundle" and RESOURCES.count_writes(tx) > BULK_AFTER:
        _put_row(tx, ref, tx.now, BULK)
        tx.notify(KeyDue(ref, tx.now))
    else:
        enqueue(tx, ref)


def lane_of(ref: Ref) -> int:
    return HERE if ref.kind in BUILT_IN else DEFINED


def claim(
    tx: Tx,
    *,
    limit: int,
    token: Callable[[], str],
    backoff: Backoff,
    lease: float = LEASE_SECONDS,
    lane: int = HERE,
    choose: Callable[[Tx, int, int], list[Row[Any]]] | None = None,
) -> tuple[Claim, ...]:
    """Claim up to `limit` due keys of a lane. `choose` selects the rows; by default the oldest, head starts included.

    A key whose lease has expired is not claimed: it gets an error and a backoff. Raises ValueError for a lease under
    0.3 s and for a limit under 1.
    """
    if lease < MIN_LEASE_SECONDS or limit < 1:
        raise ValueError(f"lease of {lease} s, limit of {limit}: at least {MIN_LEASE_SECONDS} s and 1 are needed")
    if lane == HERE:
        write_wakes(tx)
    claims, expires = list[Claim](), tx.now + lease
    for row in (choose or _due_rows)(tx, limit, lane):
        ref = Ref(row.kind, row.name, row.project)
        if row.token_hash is not None:
            _back_off_expired(tx, row, backoff)
        else:
            counts = (row.wakes, row.errors, row.conflicts)
            claims.append(Claim(ref, token(), row.lease_generation + 1, *counts, expires, row.available_at))
    if claims:
        times = {"expires": expires, "at": tx.now, "by": tx.server}
        tx.write(_claim, [{**_claim_values(tx, each), "g": each.lease_generation - 1, **times} for each in claims])
    return tuple(claims)


def due_keys(tx: Tx, limit: int) -> list[Due]:
    """The built-in keys that are to be reconciled next, for `take`."""
    if tx.cache is NO_CACHE:
        return list(_due_rows(tx, limit, HERE))
    tx.cache.queued.clear()
    rows = [*_due_rows(tx, limit, HERE), *tx.cache.wakes.first(limit, HEAD_STARTS)]
    return sorted(rows, key=lambda row: row.available_at - HEAD_STARTS.get(row.kind, 0.0))[:limit]


def due_in_bulk(tx: Tx, limit: int) -> list[Due]:
    """The next bundles of large applies, for `take`."""
    return list(_due_rows(tx, limit, BULK))


def count_bulk_with(tx: Tx, ref: Ref) -> int:
    """How many bundles of large applies wait, if this key is one of them; else 0."""
    row = tx.execute(_row, _key_values(ref)).first()
    if row is None or row.lane != BULK:
        return 0
    return int(tx.execute(select(func.count()).where(table.c.lane == BULK)).scalar_one())


def any_in_bulk(tx: Tx, project: str | None) -> bool:
    """Whether a bundle of a large apply waits, in a project or in any."""
    if next_due(tx, BULK) is None:  # the usual case, and a prepared statement
        return False
    within = () if project is None else (table.c.project == project,)
    return tx.execute(select(table.c.name).where(table.c.lane == BULK, *within).limit(1)).first() is not None


def is_due_by(tx: Tx, ref: Ref, at: float) -> bool:
    write_wakes(tx)
    row = tx.execute(_row, _key_values(ref)).first()
    return row is not None and row.available_at <= at


def take(tx: Tx, due: Due, *, token: Callable[[], str], backoff: Backoff) -> Claim | None:
    """Take a key to reconcile it within this transaction, without a lease. None if it is not due any more."""
    ref, row = Ref(due.kind, due.name, due.project), cast("Any", due)
    if isinstance(due, Woken):
        since = None if tx.cache is NO_CACHE else tx.cache.wakes.take(ref)
        if since is not None:
            return Claim(ref, token(), 0, NO_ROW, 0, 0, math.inf, since, taken_at=tx.now)
    if tx.cache is NO_CACHE or ref in tx.cache.queued or isinstance(due, Woken):
        row = tx.execute(_row, _key_values(ref)).first()
    if row is None or row.available_at > tx.now:
        return None
    if row.token_hash is not None:
        if row.expires_at <= tx.now:
            _back_off_expired(tx, row, backoff)
        return None
    counts = (row.lease_generation, row.wakes, row.errors, row.conflicts)
    return Claim(ref, token(), *counts, math.inf, row.available_at, taken_at=tx.now)


def _changes(tx: Tx, ref: Ref) -> None:
    """Let `take` read the row again."""
    if tx.cache is not NO_CACHE:
        tx.cache.queued.add(ref)


def _due_rows(tx: Tx, limit: int, lane: int) -> list[Row[Any]]:
    """The rows to claim next. Keys with a head start are queried separately, only if more keys are due than `limit`."""
    values = {"now": tx.now, "limit": limit, "lane": lane}
    rows: list[Row[Any]] = tx.execute(_due, values).all()
    if lane == HERE and len(rows) == limit and (urgent := tx.execute(_urgent, values).all()):
        rows = list({(row.kind, row.project, row.name): row for row in (*urgent, *rows)}.values())
    if any(row.kind in HEAD_STARTS for row in rows):
        rows.sort(key=lambda row: row.available_at - HEAD_STARTS.get(row.kind, 0.0))
    return rows[:limit]


def _back_off_expired(tx: Tx, row: Row[Any], backoff: Backoff) -> None:
    """Record an expired lease like `fail`: a key that was woken since the claim waits only a second."""
    ref = Ref(row.kind, row.name, row.project)
    at = tx.now + _failure_delay(backoff(row.errors + 1), woken=row.wakes != row.claimed_wakes)
    tx.write(
        update(table)
        .where(*_key, table.c.lease_generation == row.lease_generation)
        .values(
            token_hash=None,
            expires_at=None,
            claimed_wakes=None,
            errors=row.errors + 1,
            available_at=at,
            lease_generation=row.lease_generation + 1,
        ),
        _key_values(ref),
    )
    tx.notify(KeyDue(ref, at))


def check_claim(tx: Tx, claim: Claim) -> int:
    """Check a claim before its pass writes anything, and return the wakes of the key so far. Raises ClaimLost."""
    if _has_no_row(tx, claim):
        return NO_ROW + (tx.cache is not NO_CACHE and claim.ref in tx.cache.wakes.due)
    wakes = tx.execute(_find_wakes, _claim_values(tx, claim)).scalar_one_or_none()
    if wakes is None:
        raise ClaimLost(claim.ref)
    return int(wakes)


def renew(tx: Tx, claim: Claim, lease: float = LEASE_SECONDS) -> None:
    """Extend the lease to `lease` seconds from now. Raises ClaimLost if it has expired."""
    if tx.write(_renew, {**_claim_values(tx, claim), "expires": tx.now + lease}).rowcount == 0:
        raise ClaimLost(claim.ref)


def settle(tx: Tx, claim: Claim) -> None:
    """Remove a key whose pass is complete. If it was woken since the claim, it stays and is due now."""
    if _has_no_row(tx, claim):
        return
    claim = _with_row(tx, claim)
    values = {**_claim_values(tx, claim), "w": claim.wakes}
    if not tx.defer(_settle, values, certain=_is_untouched(tx, claim)):
        check_claim(tx, claim)
        _end_claim(tx, claim, at=tx.now, errors=0, conflicts=0)
    elif tx.cache is not NO_CACHE and lane_of(claim.ref) == HERE:
        tx.cache.wakes.mark_unqueued(claim.ref)


def _is_untouched(tx: Tx, claim: Claim) -> bool:
    """Whether the row is as this transaction has taken it."""
    return claim.taken_at is not None and tx.cache is not NO_CACHE and claim.ref not in tx.cache.queued


def _has_no_row(tx: Tx, claim: Claim) -> bool:
    return claim.wakes == NO_ROW and tx.cache is not NO_CACHE and tx.cache.wakes.is_unqueued(claim.ref)


def _with_row(tx: Tx, claim: Claim) -> Claim:
    """The claim of a key that has a row. One that was taken without a row gets it, with the wakes since then."""
    if claim.wakes != NO_ROW:
        return claim
    if _has_no_row(tx, claim):
        assert tx.cache is not NO_CACHE
        since = tx.cache.wakes.take(claim.ref)
        _put_row(tx, claim.ref, claim.due_since)
        if since is not None:
            _put_row(tx, claim.ref, since)
    return replace(claim, wakes=1)


def requeue(tx: Tx, claim: Claim, delay: float) -> None:
    """Make a key due again after `delay` seconds, or now if it was woken since the claim."""
    wakes = check_claim(tx, claim)
    _end_claim(tx, claim, at=tx.now + (delay if wakes == claim.wakes else 0.0), errors=0, conflicts=0)


def fail(tx: Tx, claim: Claim, delay: float, *, conflicts: int = 0) -> None:
    """Count an error, and make the key due after `delay` seconds, at least one.

    If it was woken since the claim, it waits for one second only.
    """
    wait = _failure_delay(delay, woken=check_claim(tx, claim) != claim.wakes)
    _end_claim(tx, claim, at=tx.now + wait, errors=claim.errors + 1, conflicts=conflicts)


def _failure_delay(delay: float, *, woken: bool) -> float:
    return FAILING_SECONDS if woken else max(delay, FAILING_SECONDS)


def rerun(tx: Tx, claim: Claim, delay: float) -> None:
    """Run a key again after a conflict: at once up to five times in a row, then like `fail` with `delay`."""
    conflicts = claim.conflicts + 1
    if conflicts > RERUNS:
        fail(tx, claim, delay, conflicts=conflicts)
    else:
        _end_claim(tx, claim, at=tx.now, errors=claim.errors, conflicts=conflicts)


def release(tx: Tx, claim: Claim) -> None:
    """Give up a claim because the server stops: the key is due now, and no error is counted."""
    _end_claim(tx, claim, at=tx.now, errors=claim.errors, conflicts=claim.conflicts)


def _end_claim(tx: Tx, claim: Claim, *, at: float, errors: int, conflicts: int) -> None:
    claim = _with_row(tx, claim)
    _changes(tx, claim.ref)
    values = {"at": at, "since": at, "e": errors, "c": conflicts, "ran": claim.taken_at, "to": lane_of(claim.ref)}
    if not tx.defer(_release, {**_claim_values(tx, claim), **values}, certain=claim.taken_at is not None):
        raise ClaimLost(claim.ref)
    tx.notify(KeyDue(claim.ref, at))


def expire_all(tx: Tx) -> None:
    """Expire the claims of an earlier server. No other server may be running."""
    tx.write(_expire, {"now": tx.now})


def expire_of(tx: Tx, server: str) -> None:
    """Expire the claims of a server whose lease is over."""
    tx.write(update(table).where(table.c.token_hash.is_not(None), table.c.server == server).values(expires_at=tx.now))


def remove(tx: Tx, ref: Ref) -> None:
    if tx.cache is not NO_CACHE:
        tx.cache.wakes.take(ref)
        if tx.cache.wakes.is_unqueued(ref):
            return
    _changes(tx, ref)
    tx.write(_remove, _key_values(ref))


def next_due(tx: Tx, lane: int = HERE) -> float | None:
    """When the next unclaimed key of a lane is due, in unix seconds. Ignores leases that will expire."""
    if lane == HERE:
        write_wakes(tx)
    at: float | None = tx.execute(_next_due, {"lane": lane}).scalar_one_or_none()
    return at


def due(tx: Tx, limit: int, lane: int, *, without: AbstractSet[str], nor: Iterable[Ref] = ()) -> list[Row[Any]]:
    """Due keys, oldest first, except those of the kinds in `without` and the keys in `nor`. Includes expired leases."""
    free = or_(table.c.token_hash.is_(None), table.c.expires_at <= tx.now)
    found = select(table).where(table.c.available_at <= tx.now, free, *_of_others(lane, without, nor))
    return list(tx.execute(found.order_by(table.c.available_at).limit(limit)).all())


def next_due_of_others(tx: Tx, lane: int, *, without: AbstractSet[str], nor: Iterable[Ref] = ()) -> float | None:
    """Like `next_due`, except for the kinds in `without` and the keys in `nor`."""
    at = select(func.min(table.c.available_at)).where(table.c.token_hash.is_(None), *_of_others(lane, without, nor))
    found: float | None = tx.execute(at).scalar_one_or_none()
    return found


def _of_others(lane: int, without: AbstractSet[str], nor: Iterable[Ref]) -> tuple[Any, ...]:
    keys = [(ref.kind, ref.project, ref.name) for ref in nor]
    key = tuple_(table.c.kind, table.c.project, table.c.name)
    not_excluded = (key.not_in(keys),) if keys else ()
    return (table.c.lane == lane, table.c.kind.not_in(sorted(without)), *not_excluded)


def list_all(tx: Tx) -> tuple[Row[Any], ...]:
    """All rows by due time, without token hash, lane and server."""
    write_wakes(tx)
    return tuple(tx.execute(_all))


def depth(tx: Tx) -> int:
    write_wakes(tx)
    return int(tx.execute(select(func.count()).select_from(table)).scalar_one())


def oldest_due(tx: Tx) -> float | None:
    """Since when the oldest due key waits, claimed or not, in unix seconds. None if no key is due."""
    write_wakes(tx)
    found: float | None = tx.execute(
        select(func.min(table.c.available_at)).where(table.c.available_at <= tx.now)
    ).scalar_one_or_none()
    return found


def _claim_values(tx: Tx, claim: Claim) -> dict[str, Any]:
    hash_ = claim.token_hash if claim.taken_at is None else None
    return {**_key_values(claim.ref), "hash": hash_, "g": claim.lease_generation, "now": tx.now}


def _key_values(ref: Ref) -> dict[str, Any]:
    return {"k": ref.kind, "p": ref.project, "n": ref.name}


def hashed(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
