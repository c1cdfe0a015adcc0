"""Applies effects: claim, observe if attempted before, apply, and store the outcome."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from rmctl.controllers.runtime.controller import Domain
from rmctl.controllers.runtime.driver import EffectDriver, PostingDriver
from rmctl.controllers.runtime.membership import Membership
from rmctl.controllers.runtime.workers import ClaimSource, WorkerPool
from rmctl.resources.records.effect import Absent, Answer, Applied, EffectRecord, Observation, Rejected, Unknown
from rmctl.resources.records.event import Event
from rmctl.store import effects, events, pauses, resource_rows, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import EffectClaim
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import ClaimLost, Failed
from rmctl.store.notifications import EffectDue
from rmctl.store.store import Store, notes_of

log = structlog.get_logger("rmctl.effect")
OBSERVE_AGAIN_SECONDS = 5.0
MAX_POSTED = 1000
"""The maximum number of a provider's commands that are awaiting a response."""
MAX_RESPONSE_SECONDS = 60.0
"""A command times out after this long, even if its target is still responding to others."""


@dataclass(frozen=True)
class Answered:
    """The outcome of one attempt, and the write that stores it."""

    claim: EffectClaim
    receipt: Callable[[Tx], None]
    outcome: str
    seconds: float


@dataclass(frozen=True)
class Posted:
    """A command that has been awaiting its response since `began`, by the monotonic clock."""

    claim: EffectClaim
    began: float


class EffectWorkers:
    """Applies the effects of one provider with `workers` threads. A slow provider delays only its own effects.

    A `PostingDriver`'s commands await their responses without occupying a worker.

    The manager starts and stops it. Every effect is on record before its driver is called, and an effect that may have
    happened is observed before it is tried again. A task of its own stores the outcomes, so that workers do not wait.
    """

    def __init__(
        self,
        store: Store,
        domain: Domain,
        environment: Environment,
        driver: EffectDriver,
        *,
        workers: int = 8,
        started_at: float,
        dry: bool = False,
        membership: Membership | None = None,
    ) -> None:
        self._membership = membership
        self._store = store
        self._domain = domain
        self._environment = environment
        self._driver = driver
        self._started_at = started_at
        self._dry = dry
        self._posting = driver if isinstance(driver, PostingDriver) else None
        self._posted: dict[str, Posted] = {}
        """By effect id."""
        self._heard: dict[str, float] = {}
        """When each target last responded to a command, by the monotonic clock."""
        provider = driver.provider
        self._workers: WorkerPool[EffectClaim] = WorkerPool(
            store,
            environment,
            provider,
            ClaimSource(self._take, self._next_due, self._soonest),
            self._work,
            workers=workers,
            max_claims=workers,
            extra_claims=lambda: 0 if self._posting is None else MAX_POSTED - len(self._posted),
        )
        self._answered: deque[Answered] = deque()
        self._answer_signal = environment.signal()
        self._stopping = False
        self._stop_at = math.inf
        self._task: Task | None = None

    def start(self) -> None:
        if self._dry:
            return
        self._task = self._environment.spawn(f"{self._driver.provider}-receipts", self._write_receipts)
        self._workers.start()

    def stop(self, timeout: float = 5.0) -> None:
        """Store the outcome of calls that finish in time; the next server observes the others."""
        self._workers.stop(timeout)
        self._stop_at = self._environment.monotonic() + timeout
        self._stopping = True
        self._answer_signal.set()
        if self._task is not None:
            self._task.join(2 * timeout)

    def run(self, claim: EffectClaim) -> None:
        """Try one effect once, and store the outcome."""
        self._try_all([claim])
        self._store_all(self._take_answered())

    def _take(self, tx: Tx, limit: int) -> Sequence[EffectClaim]:
        if pauses.find_hold(tx) is not None:
            return ()
        return effects.claim(tx, self._driver.provider, limit=limit, token=self._environment.token)

    def _next_due(self, tx: Tx) -> float | None:
        """None while effects are held: resuming them makes them due."""
        return None if pauses.find_hold(tx) is not None else effects.next_due(tx, self._driver.provider)

    def _soonest(self, notes: Sequence[object]) -> float | None:
        mine = self._driver.provider
        return min((note.at for note in notes_of(notes, EffectDue) if note.provider == mine), default=None)

    def _work(self) -> None:
        while claims := self._workers.pop(1 if self._posting is None else MAX_POSTED):
            self._try_all(claims)

    def _try_all(self, claims: Sequence[EffectClaim]) -> None:
        deleting = self._deleting(claims)
        for claim in claims:
            answered = self._try(claim, deleting)
            if answered is not None:
                self._answered.append(answered)
        self._answer_signal.set()

    def _write_receipts(self) -> None:
        while True:
            self._answer_signal.wait(self._seconds_left())
            self._answer_signal.clear()
            stopping = self._stopping
            self._give_up_late()
            while answered := self._take_answered():
                self._store_all(answered)
            if stopping and (not self._posted or self._environment.monotonic() >= self._stop_at):
                return

    def _seconds_left(self) -> float | None:
        """The time until the next command times out; None if no response is outstanding."""
        first = min(map(self._give_up_at, tuple(self._posted.values())), default=None)
        return None if first is None else max(min(first, self._stop_at) - self._environment.monotonic(), 0.0)

    def _give_up_at(self, posted: Posted) -> float:
        """By the monotonic clock. Each response from a target extends the timeout of its other commands."""
        assert self._posting is not None
        heard = max(posted.began, self._heard.get(posted.claim.record.target, 0.0))
        return min(heard + self._posting.answer_seconds, posted.began + MAX_RESPONSE_SECONDS)

    def _give_up_late(self) -> None:
        if not self._posted:
            self._heard.clear()
        now = self._environment.monotonic()
        for posted in tuple(self._posted.values()):
            if self._posting is not None and self._give_up_at(posted) <= now:
                answer = self._posting.give_up(posted.claim.record)
                if answer is not None:
                    self._take_answer(answer, posted, timed_out=True)

    def _take_answer(self, answer: Answer, posted: Posted, *, timed_out: bool = False) -> None:
        """Called by the driver, in any thread."""
        if self._posted.pop(posted.claim.record.id, None) is not None:
            if not (timed_out or isinstance(answer, Unknown)):
                self._heard[posted.claim.record.target] = self._environment.monotonic()
            self._answered.append(self._answer(posted.claim, answer, posted.began))
            self._answer_signal.set()

    def _take_answered(self) -> list[Answered]:
        return [self._answered.popleft() for _ in range(len(self._answered))]

    def _store_all(self, answered: list[Answered]) -> None:
        failed: Failed | None = None
        debugging = log.is_enabled_for(logging.DEBUG)
        requests = self._store.write_all([attempt.receipt for attempt in answered])
        for attempt, stored in zip(answered, requests, strict=True):
            record = attempt.claim.record
            if isinstance(stored.error, ClaimLost):
                continue
            if isinstance(stored.error, Failed) and not self._stopping:
                self._answered.append(attempt)
                failed = stored.error
                continue
            if stored.error is not None:
                log.error("receipt failed", effect=record.id, error=str(stored.error))
                continue
            if attempt.outcome == "applied" and not debugging:
                continue
            (log.debug if attempt.outcome == "applied" else log.info)(
                "effect",
                kind=record.kind,
                effect=record.id,
                owner=str(record.owner),
                attempts=record.attempts,
                outcome=attempt.outcome,
                seconds=attempt.seconds,
            )
        if failed is not None:
            self._workers.writer.rest(failed)

    def _try(self, claim: EffectClaim, deleting: Collection[str] | None) -> Answered | None:
        """One attempt. `deleting` are the uids of owners that are being deleted, None if they could not be read."""
        began = self._environment.monotonic()
        try:
            answer, recovered = self._attempt(claim, deleting, began)
        except ObserveFailed as failed:
            receipt = partial(self._unobserved, claim=claim, error=str(failed))
            return Answered(claim, receipt, "unobserved", self._seconds_since(began))
        return None if answer is None else self._answer(claim, answer, began, recovered=recovered)

    def _answer(self, claim: EffectClaim, answer: Answer, began: float, *, recovered: bool = False) -> Answered:
        receipt = partial(self._receipt, claim=claim, answer=answer, recovered=recovered)
        return Answered(claim, receipt, type(answer).__name__.lower(), self._seconds_since(began))

    def _seconds_since(self, began: float) -> float:
        return round(self._environment.monotonic() - began, 6)

    def _attempt(
        self, claim: EffectClaim, deleting: Collection[str] | None, began: float
    ) -> tuple[Answer | None, bool]:
        """The answer, and whether an earlier attempt had succeeded. An effect tried before is observed first.

        The answer is None if it will come later.
        """
        effect = claim.record
        if effect.kind in self._driver.creates and deleting is None:
            raise ObserveFailed("its owner cannot be read")
        unwanted = effect.cancelled or (effect.kind in self._driver.creates and effect.uid in (deleting or ()))
        if effect.attempts > 1:
            seen = self._observe(effect)
            if not isinstance(seen, Absent):
                return seen, isinstance(seen, Applied)
        if unwanted:
            return Rejected(effects.UNWANTED, code="cancelled"), False
        if not effect.whole:
            return Rejected(
                "its record does not match its fingerprint, so the driver was not called", code="DAMAGED"
            ), False
        if self._membership is not None and not self._membership.covers(effect.started_at or 0.0):
            raise ObserveFailed("the lease of this server has run out since it took the effect")
        try:
            return (self._driver.apply(effect) if self._posting is None else self._post(claim, began)), False
        except Exception as error:  # the call may have succeeded before the driver raised
            log.exception("apply raised", effect=effect.id)
            return Unknown(f"{type(error).__name__}: {error}"), False

    def _post(self, claim: EffectClaim, began: float) -> Answer | None:
        assert self._posting is not None
        effect, posted = claim.record, Posted(claim, began)
        self._posted[effect.id] = posted
        try:
            answer = self._posting.post(effect, partial(self._take_answer, posted=posted))
        except Exception:
            self._posted.pop(effect.id, None)
            raise
        if answer is not None:
            del self._posted[effect.id]
        return answer

    def _observe(self, effect: EffectRecord) -> Observation:
        try:
            with self._store.read() as tx:
                return self._driver.observe(effect, self._domain.reader(tx, self._started_at))
        except Exception as error:  # the record stays as it is
            raise ObserveFailed(f"{type(error).__name__}: {error}") from error

    def _deleting(self, claims: Sequence[EffectClaim]) -> frozenset[str] | None:
        """The owners that are being deleted or are gone, by uid. None if the database cannot be read now."""
        creating = {claim.record.uid for claim in claims if claim.record.kind in self._driver.creates}
        if not creating:
            return frozenset()
        try:
            with self._store.read() as tx:
                return frozenset(creating - resource_rows.find_living(tx, sorted(creating)))
        except Failed as failed:
            log.warning("the owners of effects cannot be read", error=str(failed))
            return None
        except Exception:  # whether the effects are still wanted is unknown: they are tried again later
            log.exception("the owners of effects cannot be read")
            return None

    def _receipt(self, tx: Tx, *, claim: EffectClaim, answer: Answer, recovered: bool) -> None:
        stored = effects.answer(tx, claim, answer)
        event = _event(stored, recovered=recovered)
        if event is not None:
            events.add(tx, stored.owner, stored.uid, event)
        elif stored.state == "applied":
            events.add_new(
                tx, stored.owner, stored.uid, Event("EffectApplied", f"{stored.words}: {stored.external_ref}")
            )
        if resources.wake(tx, stored.uid) and stored.final:
            owner = resources.by_uid(tx, stored.uid)
            if owner is not None:
                resources.remove_if_free(tx, owner)

    def _unobserved(self, tx: Tx, *, claim: EffectClaim, error: str) -> None:
        effects.release(tx, claim, OBSERVE_AGAIN_SECONDS)
        event = Event("EffectObserveFailed", f"{claim.record.kind} {claim.record.key}: {error}", "Warning")
        events.add(tx, claim.record.owner, claim.record.uid, event)


class ObserveFailed(Exception):
    """The driver could not observe the effect; its record stays unchanged."""


def _event(effect: EffectRecord, *, recovered: bool) -> Event | None:
    """The event for an effect that failed, or that had already happened; None for the others."""
    words = effect.words
    match effect.state:
        case "applied" if recovered:
            return Event("EffectRecovered", f"{words}: found as {effect.external_ref}")
        case "rejected" if effect.code != "cancelled":
            return Event("EffectRejected", f"{words}: {effect.error}", "Warning")
        case "indeterminate":
            return Event("EffectIndeterminate", f"{words}: {effect.error}", "Warning")
        case _:
            return None
