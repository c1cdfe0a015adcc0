"""The effect workers, which claim an effect, observe it if it was attempted before, apply it and store the result."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from rmctl.controllers.runtime.controller import Domain
from rmctl.controllers.runtime.driver import EffectDriver, PostingDriver
from rmctl.controllers.runtime.membership import Membership
from rmctl.controllers.runtime.worker_pool import ClaimSource, WorkerPool
from rmctl.resources.records.effect import (
    Absent,
    Applied,
    ApplyResult,
    Deferred,
    EffectRecord,
    Observation,
    Rejected,
    Unknown,
)
from rmctl.resources.records.effect_kinds import ROUTINE_KINDS
from rmctl.resources.records.event import Event
from rmctl.store import effects, events, pauses, resource_rows, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import EffectClaim
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import ClaimLost, Failed
from rmctl.store.notifications import EffectDue
from rmctl.store.store import Store, notifications_of

log = structlog.get_logger("rmctl.effect")
OBSERVE_RETRY_SECONDS = 5.0
ROUTINE_DELAY_SECONDS = 0.25
"""How long the owner of an applied routine effect may wait for a reconcile that it needs anyway."""
MAX_POSTED = 1000
"""The maximum number of in-flight commands per provider."""
MAX_RESPONSE_SECONDS = 60.0
"""The hard timeout for a command, which applies even if its target is still responding to other commands."""
CLAIM_MARGIN_SECONDS = 10.0
"""A claim must last at least this much longer when the effect is applied, so that the request arrives within it."""
UNWANTED = Rejected(effects.UNWANTED, code="cancelled")

Obstacles = Mapping[str, Rejected | Deferred]
"""By effect ID, the result to store instead of applying the effect."""


@dataclass(frozen=True)
class AttemptResult:
    """The outcome of one attempt, and the write that stores it."""

    claim: EffectClaim
    receipt: Callable[[Tx], None]
    outcome: str
    seconds: float


@dataclass(frozen=True)
class Posted:
    """An in-flight command, sent at the monotonic time `began`."""

    claim: EffectClaim
    began: float


class EffectWorkers:
    """Applies one provider's effects on a dedicated thread pool, so that a slow provider delays only its own effects.

    A `PostingDriver`'s in-flight commands do not occupy a worker.

    The manager starts and stops the workers. Every effect is recorded before its driver is called, and is observed
    before a retry if it may already have been applied. A separate task stores the outcomes, so workers never wait for
    writes.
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
        """Keyed by effect id."""
        self._last_response: dict[str, float] = {}
        """The monotonic time of each target's last response."""
        provider = driver.provider
        self._workers: WorkerPool[EffectClaim] = WorkerPool(
            store,
            environment,
            provider,
            ClaimSource(self._claim, self._next_due, self._soonest),
            self._work,
            workers=workers,
            max_claims=workers,
            extra_claims=lambda: 0 if self._posting is None else MAX_POSTED - len(self._posted),
        )
        self._results: deque[AttemptResult] = deque()
        self._result_signal = environment.signal()
        self._stopping = False
        self._stop_at = math.inf
        self._task: Task | None = None

    def start(self) -> None:
        if self._dry:
            return
        self._task = self._environment.spawn(f"{self._driver.provider}-receipts", self._write_receipts)
        self._workers.start()

    def stop(self, timeout: float = 5.0) -> None:
        """Store the outcomes of calls that finish within the timeout. The next server observes the rest."""
        self._workers.stop(timeout)
        self._stop_at = self._environment.monotonic() + timeout
        self._stopping = True
        self._result_signal.set()
        if self._task is not None:
            self._task.join(2 * timeout)

    def _claim(self, tx: Tx, limit: int) -> Sequence[EffectClaim]:
        if not self._may_claim(tx):
            return ()
        return effects.claim(tx, self._driver.provider, limit=limit, token=self._environment.token)

    def _next_due(self, tx: Tx) -> float | None:
        """Return when the next effect is due, or None while effects are held. Resuming makes them due."""
        return effects.next_due(tx, self._driver.provider) if self._may_claim(tx) else None

    def _may_claim(self, tx: Tx) -> bool:
        if self._membership is not None and self._membership.leaves_to_others(self._driver.provider):
            return False
        return pauses.find_hold(tx) is None

    def _soonest(self, notifications: Sequence[object]) -> float | None:
        provider = self._driver.provider
        return min(
            (
                notification.at
                for notification in notifications_of(notifications, EffectDue)
                if notification.provider == provider
            ),
            default=None,
        )

    def _work(self) -> None:
        while claims := self._workers.pop(1 if self._posting is None else MAX_POSTED):
            self._try_all(claims)

    def _try_all(self, claims: Sequence[EffectClaim]) -> None:
        obstacles = self._read_obstacles(claims)
        for claim in claims:
            result = self._try(claim, obstacles)
            if result is not None:
                self._results.append(result)
        self._result_signal.set()

    def _write_receipts(self) -> None:
        while True:
            self._result_signal.wait(self._seconds_left())
            self._result_signal.clear()
            stopping = self._stopping
            self._time_out_overdue()
            while results := self._drain_results():
                self._store_all(results)
            if stopping and (not self._posted or self._environment.monotonic() >= self._stop_at):
                return

    def _seconds_left(self) -> float | None:
        """Return the seconds until the next command times out, or None if no command is in flight."""
        first = min(map(self._deadline_of, tuple(self._posted.values())), default=None)
        return None if first is None else max(min(first, self._stop_at) - self._environment.monotonic(), 0.0)

    def _deadline_of(self, posted: Posted) -> float:
        """Return the monotonic deadline. Each response from a target extends the timeout of its other commands."""
        assert self._posting is not None
        last_activity = max(posted.began, self._last_response.get(posted.claim.record.target, 0.0))
        return min(last_activity + self._posting.timeout_seconds, posted.began + MAX_RESPONSE_SECONDS)

    def _time_out_overdue(self) -> None:
        if not self._posted:
            self._last_response.clear()
        now = self._environment.monotonic()
        for posted in tuple(self._posted.values()):
            if self._posting is not None and self._deadline_of(posted) <= now:
                response = self._posting.time_out(posted.claim.record)
                if response is not None:
                    self._on_response(response, posted, timed_out=True)

    def _on_response(self, response: ApplyResult, posted: Posted, *, timed_out: bool = False) -> None:
        """Handle a response. The driver may call this from any thread."""
        if self._posted.pop(posted.claim.record.id, None) is not None:
            if not (timed_out or isinstance(response, Unknown)):
                self._last_response[posted.claim.record.target] = self._environment.monotonic()
            self._results.append(self._result_of(posted.claim, response, posted.began))
            self._result_signal.set()

    def _drain_results(self) -> list[AttemptResult]:
        return [self._results.popleft() for _ in range(len(self._results))]

    def _store_all(self, results: list[AttemptResult]) -> None:
        failed: Failed | None = None
        debugging = log.is_enabled_for(logging.DEBUG)
        requests = self._store.write_all([attempt.receipt for attempt in results], background=True)
        for attempt, stored in zip(results, requests, strict=True):
            record = attempt.claim.record
            if isinstance(stored.error, ClaimLost):
                continue
            if isinstance(stored.error, Failed) and not self._stopping:
                self._results.append(attempt)
                failed = stored.error
                continue
            if stored.error is not None:
                log.error("failed to store effect outcome", effect=record.id, error=str(stored.error))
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
            self._workers.writer.back_off(failed)

    def _try(self, claim: EffectClaim, obstacles: Obstacles | None) -> AttemptResult | None:
        began = self._environment.monotonic()
        try:
            response, recovered = self._attempt(claim, obstacles, began)
        except ObserveFailed as error:
            receipt = partial(self._unobserved, claim=claim, error=str(error))
            return AttemptResult(claim, receipt, "unobserved", self._seconds_since(began))
        return None if response is None else self._result_of(claim, response, began, recovered=recovered)

    def _result_of(
        self, claim: EffectClaim, response: ApplyResult, began: float, *, recovered: bool = False
    ) -> AttemptResult:
        receipt = partial(self._receipt, claim=claim, response=response, recovered=recovered)
        return AttemptResult(claim, receipt, type(response).__name__.lower(), self._seconds_since(began))

    def _seconds_since(self, began: float) -> float:
        return round(self._environment.monotonic() - began, 6)

    def _attempt(
        self, claim: EffectClaim, obstacles: Obstacles | None, began: float
    ) -> tuple[ApplyResult | None, bool]:
        """Return the result, and whether an earlier attempt had already succeeded. A retried effect is observed first.

        The result is None if it will arrive asynchronously.
        """
        effect = claim.record
        if effect.kind in self._driver.creates and obstacles is None:
            raise ObserveFailed("cannot read the effect's owner")
        if effect.attempts > 1:
            observation = self._observe(effect)
            if not isinstance(observation, Absent):
                return observation, isinstance(observation, Applied)
        obstacle = UNWANTED if effect.cancelled else (obstacles or {}).get(effect.id)
        if obstacle is not None:
            return obstacle, False
        if not effect.is_intact:
            return Rejected("not applied: the stored record does not match its fingerprint", code="DAMAGED"), False
        if self._membership is not None and not self._membership.covers(effect.started_at or 0.0):
            raise ObserveFailed("this server's lease expired after it claimed the effect")
        if self._environment.now() > claim.expires_at - CLAIM_MARGIN_SECONDS:
            # Another worker may have found the effect absent and cancelled it, so that its owner has moved on.
            raise ObserveFailed("the claim expired before the effect could be applied")
        try:
            return (self._driver.apply(effect) if self._posting is None else self._post(claim, began)), False
        except Exception as error:  # the call may have succeeded before the driver raised
            log.exception("effect driver raised an exception", effect=effect.id)
            return Unknown(f"{type(error).__name__}: {error}"), False

    def _post(self, claim: EffectClaim, began: float) -> ApplyResult | None:
        assert self._posting is not None
        effect, posted = claim.record, Posted(claim, began)
        self._posted[effect.id] = posted
        try:
            response = self._posting.post(effect, partial(self._on_response, posted=posted))
        except Exception:
            self._posted.pop(effect.id, None)
            raise
        if response is not None:
            del self._posted[effect.id]
        return response

    def _observe(self, effect: EffectRecord) -> Observation:
        try:
            with self._store.read() as tx:
                observed = self._driver.observe(effect, self._domain.reader(tx, self._started_at))
            return observed() if callable(observed) else observed
        except Exception as error:  # leave the record unchanged
            raise ObserveFailed(f"{type(error).__name__}: {error}") from error

    def _read_obstacles(self, claims: Sequence[EffectClaim]) -> Obstacles | None:
        """Nothing is created for an owner that is being deleted. Return None if the database cannot be read."""
        creating = [claim.record for claim in claims if claim.record.kind in self._driver.creates]
        if not creating:
            return {}
        try:
            with self._store.read() as tx:
                live = resource_rows.find_live_uids(tx, sorted({effect.uid for effect in creating}))
                unwanted = {effect.id: UNWANTED for effect in creating if effect.uid not in live}
                return {**self._domain.defer_effects(tx, creating), **unwanted}
        except Failed as error:
            log.warning("cannot read effect owners", error=str(error))
            return None
        except Exception:  # the effects may no longer be wanted, so retry them later
            log.exception("cannot read effect owners")
            return None

    def _receipt(self, tx: Tx, *, claim: EffectClaim, response: ApplyResult, recovered: bool) -> None:
        stored = effects.record_result(tx, claim, response)
        event = _event(stored, recovered=recovered)
        is_routine = stored.kind in ROUTINE_KINDS and stored.state == "applied"
        if event is not None:
            events.add(tx, stored.owner, stored.uid, event)
        elif stored.state == "applied" and not is_routine:
            events.add_new(
                tx, stored.owner, stored.uid, Event("EffectApplied", f"{stored.description}: {stored.external_ref}")
            )
        if resources.enqueue_by_uid(tx, stored.uid, ROUTINE_DELAY_SECONDS if is_routine else 0.0) and stored.final:
            owner = resources.by_uid(tx, stored.uid)
            if owner is not None:
                resources.remove_if_free(tx, owner)

    def _unobserved(self, tx: Tx, *, claim: EffectClaim, error: str) -> None:
        effects.release(tx, claim, OBSERVE_RETRY_SECONDS)
        event = Event("EffectObserveFailed", f"{claim.record.kind} {claim.record.key}: {error}", "Warning")
        events.add(tx, claim.record.owner, claim.record.uid, event)


class ObserveFailed(Exception):
    """The driver could not observe the effect; its record stays unchanged."""


def _event(effect: EffectRecord, *, recovered: bool) -> Event | None:
    """Return the event for an effect that failed or had already been applied, or None otherwise."""
    description = effect.description
    match effect.state:
        case "applied" if recovered:
            return Event("EffectRecovered", f"{description}: already applied as {effect.external_ref}")
        case "rejected" if effect.code != "cancelled":
            return Event("EffectRejected", f"{description}: {effect.error}", "Warning")
        case "indeterminate":
            return Event("EffectIndeterminate", f"{description}: {effect.error}", "Warning")
        case _:
            return None
