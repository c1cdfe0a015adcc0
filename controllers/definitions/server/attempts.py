"""The outcomes of a batch's reconciles, and how they are stored with one commit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from rmctl.controllers.definitions.server.definitions import (
    Readings,
    sharing_readings,
    validate_together,
    with_readings,
)
from rmctl.controllers.definitions.server.derivations import Derivation
from rmctl.controllers.definitions.server.fairness import MAX_WAKE_UPS, RunnerQuota, WakeUps, poll_instead
from rmctl.controllers.definitions.server.relations import Relations
from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.outcomes import ExpectedFailure, LogFields, Outcomes
from rmctl.store import queue, resources, subscriptions
from rmctl.store.db.transaction import Tx
from rmctl.store.db.writer import WriteRequest
from rmctl.store.queue import QueueClaim
from rmctl.store.resource_rows import RESOURCES, AnyResource
from rmctl.store.specs import last_reconcilers
from rmctl.store.store import Store

Write = Callable[[Tx], object]


@dataclass(frozen=True)
class NotStarted:
    pass


@dataclass(frozen=True)
class Gone:
    pass


@dataclass(frozen=True)
class Held:
    """The runtime has decided for a resource that is paused, or is waiting for its children's deletion."""

    resource: AnyResource
    decision: Decision


@dataclass(frozen=True)
class Derived:
    resource: AnyResource
    derivation: Derivation


@dataclass(frozen=True)
class Decided:
    """`is_retry` means that the next reconcile retries an effect, and `is_complete` that the definition returned."""

    resource: AnyResource
    relations: Relations
    decision: Decision
    is_retry: bool = False
    is_complete: bool = False
    inspected: Sequence[str] | None = None
    """None unless the kind has `derive_ready`."""
    digest: str = ""


@dataclass(frozen=True)
class Unvalidated:
    """The batch could not validate its children's specs. As after a conflict, the key runs again, alone."""


@dataclass(frozen=True)
class Raised:
    error: Exception
    relations: Relations | None = None


@dataclass
class Attempt:
    """One key's reconcile, from its claim to its commit. `started_at` is a monotonic time."""

    claim: QueueClaim
    started_at: float
    result: NotStarted | Gone | Held | Derived | Decided | Unvalidated | Raised = field(default_factory=NotStarted)
    fields: LogFields = field(default_factory=dict)
    store_output: Write | None = None


class Ending(NamedTuple):
    """`finish` takes the outcome of `write`, and returns the reconcile's outcome for the log, or raises its error."""

    write: Write | None
    finish: Callable[[WriteRequest], str]


class AttemptStore:
    """Each attempt is atomic by itself, and sees the writes of those before it. One that fails affects no other."""

    def __init__(self, store: Store, outcomes: Outcomes, quota: RunnerQuota, clock: Callable[[], float]) -> None:
        self._store = store
        self._outcomes = outcomes
        self._quota = quota
        self._clock = clock
        self._wake_ups = WakeUps()

    def store_all(self, attempts: Sequence[Attempt], *others: Write) -> None:
        """End the attempts' claims. The `others` share the commit, and their errors are ignored."""
        readings: Readings = {}
        with sharing_readings(readings):
            unvalidated = _validate_children(attempts)
        if len(attempts) + len(others) > 1:  # otherwise, nothing waits for its own validation
            for attempt in unvalidated:
                attempt.result = Unvalidated()
        endings = [self._prepare(attempt) for attempt in attempts]
        # Output is a separate write, because it matters most when the result is rolled back.
        extras = [*others, *(attempt.store_output for attempt in attempts if attempt.store_output)]
        writes = [ending.write for ending in endings if ending.write]
        requests = iter(self._write_all([*extras, *writes], readings)[len(extras) :])
        for attempt, ending in zip(attempts, endings, strict=True):
            request = next(requests) if ending.write else WriteRequest(id)
            finish = partial(_finish, attempt, ending, request)
            self._outcomes.run(attempt.claim, finish, since=attempt.started_at)

    def _write_all(self, writes: Sequence[Write], readings: Readings) -> list[WriteRequest]:
        try:
            return self._store.write_all([partial(with_readings, write, readings) for write in writes])
        except Exception as error:  # noqa: BLE001  each key records it
            requests = [WriteRequest(write) for write in writes]
            for request in requests:
                request.error = error
            return requests

    def _prepare(self, attempt: Attempt) -> Ending:
        claim = attempt.claim
        match attempt.result:
            case NotStarted():
                return Ending(partial(queue.unclaim, claim=claim), partial(_check, "not started"))
            case Gone():
                return Ending(partial(queue.settle, claim=claim), partial(_check, "gone"))
            case Held(resource, decision):
                write = partial(_commit, claim=claim, resource=resource, decision=decision)
                return Ending(write, partial(_check, _describe(attempt, decision)))
            case Derived() as derived:
                return Ending(partial(_derive, claim=claim, derived=derived), WriteRequest.get_result)
            case Decided() as decided:
                return self._prepare_decision(attempt, decided)
            case Unvalidated():
                return Ending(partial(queue.rerun, claim=claim, delay=0.0), partial(_check, "conflict"))
            case Raised(ExpectedFailure() as failure, relations) if relations is not None and relations.has_reads:
                return Ending(partial(_subscribe, claim=claim, relations=relations), partial(_raise, failure))
            case Raised(cause):
                return Ending(None, partial(_raise, cause))

    def _prepare_decision(self, attempt: Attempt, decided: Decided) -> Ending:
        claim, resource, relations = attempt.claim, decided.resource, decided.relations
        inspected = decided.inspected
        decision = self._quota.slow_down(claim.ref, decided.decision)
        wake_ups = self._wake_ups.count(claim.ref, attempt.started_at) if relations.has_reads else 0

        def store_decision(tx: Tx, final: Decision) -> None:
            if wake_ups > MAX_WAKE_UPS:
                subscriptions.replace(tx, resource.uid, set())
                final = poll_instead(final, wake_ups)
            if inspected is not None:
                last_reconcilers.record(tx, resource.uid)
            _commit(tx, claim, resource, final, is_retry=decided.is_retry)
            if inspected is not None and not resource.deleting and (rule := relations.find_ready_rule(tx, inspected)):
                due_at = None if final.requeue_after is None else tx.now + final.requeue_after
                Derivation(resource.uid, 0, decided.digest, rule, tx.now, due_at).publish(tx)

        def finish(request: WriteRequest) -> str:
            has_changed = relations.finish(request)
            self._wake_ups.record(claim.ref, wake_ups if has_changed else 0, self._clock())
            return _describe(attempt, decision)

        return Ending(relations.prepare(decision, store_decision, is_complete=decided.is_complete), finish)


def _validate_children(attempts: Sequence[Attempt]) -> list[Attempt]:
    """Validate ahead, since Unresolved would rerun the shared transaction. On failure, return the owners."""
    owners = []
    unresolved = []
    with suppress(Exception):  # only the write that meets an error again is blamed
        for attempt in attempts:
            if isinstance(attempt.result, Decided) and (errors := attempt.result.relations.list_unresolved()):
                owners.append(attempt)
                unresolved += errors
        if validate_together(unresolved):
            return []
    return owners


def _finish(attempt: Attempt, ending: Ending, request: WriteRequest, fields: LogFields) -> str:
    try:
        return ending.finish(request)
    finally:
        fields |= attempt.fields


def _check(outcome: str, request: WriteRequest) -> str:
    request.get_result()
    return outcome


def _raise(error: Exception, request: WriteRequest) -> str:
    raise request.error or error


def _describe(attempt: Attempt, decision: Decision) -> str:
    if decision.requeue_after is None:
        return "settled"
    attempt.fields["requeue_after"] = decision.requeue_after
    return "requeued"


def _subscribe(tx: Tx, claim: QueueClaim, relations: Relations) -> None:
    queue.check_claim(tx, claim)
    relations.subscribe(tx)


def _derive(tx: Tx, claim: QueueClaim, derived: Derived) -> str:
    resources.check(tx, derived.resource)
    decision = derived.derivation.decide(tx, derived.resource)
    if decision is None:
        queue.unclaim(tx, claim)  # its derivation has been taken, so the definition runs next
        return "not started"
    _commit(tx, claim, derived.resource, decision)
    derived.derivation.publish(tx)
    return "derived"


def _commit(tx: Tx, claim: QueueClaim, resource: AnyResource, decision: Decision, *, is_retry: bool = False) -> None:
    """Commit a decision, and choose the key's next lane. A change keeps its priority until it has to wait."""
    cached = RESOURCES.peek(tx, resource.uid)
    if cached is not None and cached.resource_version == resource.resource_version:
        resource = cached  # only an update of the writer's own copy can be buffered
    commit(tx, claim, resource, decision)
    continues_change = claim.lane == queue.CHANGED and decision.requeue_after == 0
    if (is_retry or continues_change) and decision.requeue_after is not None and resources.contains(tx, claim.ref):
        queue.enqueue(tx, claim.ref, tx.now + decision.requeue_after, lane=queue.RETRY if is_retry else queue.CHANGED)
