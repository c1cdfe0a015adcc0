"""Records the outcome of each reconcile in the work queue, on the resource and in the log."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

import structlog

from rmctl.controllers.runtime.retry import RetryingWriter, backoff
from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.custom import DefinedStatus
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource
from rmctl.resources.seals import without_seals
from rmctl.store import events, queue, resources
from rmctl.store.db.transaction import Tx, translate_error
from rmctl.store.environment import Environment
from rmctl.store.errors import ClaimLost, Conflict, Corrupt, Failed, TooLarge, TransactionLost
from rmctl.store.queue import QueueClaim

log = structlog.get_logger("rmctl.pass")
LogFields = dict[str, Any]
FAILING_REASON: Final = "ReconcileFailed"
ROUTINE_OUTCOMES = ("settled", "requeued", "gone", "stopped", "derived", "not started")
"""These are frequent, so they are logged at debug level."""
MAX_MESSAGE_LENGTH = 1024


class Stopped(Exception):
    """The server is shutting down: the reconcile is abandoned, and its key is released without an error."""


class ExpectedFailure(Exception):
    """An error whose message is shown to users without its class name."""


class Outcomes:
    """Runs the reconciles of built-in and custom kinds. An error delays only its own key."""

    def __init__(self, environment: Environment, writer: RetryingWriter, *, is_logged: bool = True) -> None:
        self._is_logged = is_logged
        self._environment = environment
        self._writer = writer
        self._log_numbers = count()

    def backoff(self, errors: int) -> float:
        return backoff(errors, self._environment.random())

    def run(
        self, claim: QueueClaim, reconcile: Callable[[LogFields], str], tx: Tx | None = None, since: float | None = None
    ) -> None:
        """Call `reconcile`, which releases the claim and returns its outcome. If it raises, release the claim here.

        For an unleased claim, `tx` is the transaction that holds it. Errors that abort `tx` are raised, not recorded.
        `since` is the monotonic time at which the reconcile began, if that was before this call.
        """
        started_at = self._environment.monotonic() if since is None else since
        fields: LogFields = {}
        try:
            outcome = reconcile(fields)
        except ClaimLost:
            outcome = "claim lost"
        except Exception as error:
            if tx is not None and isinstance(error, Failed | TransactionLost):
                raise
            if tx is not None and not tx.is_open:  # the transaction failed, so this is not a controller error
                raise TransactionLost from translate_error(error)
            outcome = self._handle_error(claim, error, fields, tx)
        self._log(claim, outcome, started_at, fields)

    def _handle_error(self, claim: QueueClaim, error: Exception, fields: LogFields, tx: Tx | None) -> str:
        end: Callable[[Tx], None]
        match error:
            case Stopped():
                outcome, end = "stopped", partial(queue.release, claim=claim)
            case Conflict() if tx is None:  # a conflict inside a transaction cannot be a race
                outcome, end = "conflict", partial(self._rerun, claim=claim, conflict=error)
                fields["reason"] = str(error)
            case ExpectedFailure() | Failed():
                outcome, end = "failed", partial(self._fail, claim=claim, error=error)
                fields["reason"] = str(error)
            case _:
                outcome, end = "failed", partial(self._fail, claim=claim, error=error)
                fields["reason"] = type(error).__name__
                log.error("reconcile failed", kind=claim.ref.kind, name=claim.ref.name, exc_info=error)
        write = partial(self._end_claim, claim=claim, end=end)
        try:
            self._writer.write(write) if tx is None else write(tx)
        except ClaimLost:
            return "claim lost"
        except Exception:
            if tx is not None:
                raise
            return "unrecorded"  # the key is retried when its lease expires
        return outcome

    def _end_claim(self, tx: Tx, claim: QueueClaim, end: Callable[[Tx], None]) -> None:
        try:
            tx.attempt(end)
        except (ClaimLost, Failed, TransactionLost):
            raise
        except Exception:  # the resource's rows are damaged, but the key still has to back off
            log.exception("cannot record the reconcile failure")
            queue.fail(tx, claim, self.backoff(claim.errors + 1))

    def _rerun(self, tx: Tx, claim: QueueClaim, conflict: Conflict) -> None:
        queue.rerun(tx, claim, self.backoff(claim.errors + 1))
        if claim.conflicts >= queue.MAX_CONFLICT_RETRIES:
            _add_event(tx, claim, Event("ReconcileConflict", str(conflict), "Warning"))

    def _fail(self, tx: Tx, claim: QueueClaim, error: Exception) -> None:
        queue.fail(tx, claim, self.backoff(claim.errors + 1))
        record_failure(tx, claim, error)

    def _log(self, claim: QueueClaim, outcome: str, started_at: float, fields: LogFields) -> None:
        if not self._is_logged or (outcome in ROUTINE_OUTCOMES and not log.is_enabled_for(logging.DEBUG)):
            return
        (log.debug if outcome in ROUTINE_OUTCOMES else log.info)(
            "pass",
            kind=claim.ref.kind,
            project=claim.ref.project,
            name=claim.ref.name,
            pass_id=queue.hashed(claim.token or f"{claim.claimed_at}/{next(self._log_numbers)}")[:12],
            outcome=outcome,
            seconds=round(self._environment.monotonic() - started_at, 6),
            **fields,
        )


def record_failure(tx: Tx, claim: QueueClaim, error: Exception) -> None:
    """Record an event and set Ready to False, and otherwise freeze the status. Damaged rows are skipped.

    The first error does not change a Ready condition for the current generation. A custom resource's Stalled condition
    is removed, because its definition has evidently loaded.
    """
    text = str(error) if isinstance(error, ExpectedFailure) else f"{type(error).__name__}: {_cause(error)}"
    message = without_seals(text)[:MAX_MESSAGE_LENGTH]
    resource = _add_event(tx, claim, Event(FAILING_REASON, message, "Warning"))
    if resource is None or (not claim.errors and _is_ready_current(resource)):
        return
    replaced = ("Ready", "Stalled") if isinstance(resource.status, DefinedStatus) else ("Ready",)
    others = tuple(other for other in resource.status.conditions if other.type not in replaced)
    ready = condition("Ready", False, FAILING_REASON, f"failed to reconcile and will be retried: {message}")
    status = tx.watches.frozen_status(tx, resource).model_copy(update={"conditions": (ready, *others)})
    resources.replace_status(tx, resource, status, is_frozen=True)


def _is_ready_current(resource: ManagedResource[Any, Any]) -> bool:
    ready = conditions.find(resource.status.conditions, "Ready")
    return ready is not None and ready.observed_generation >= resource.generation


def _cause(error: Exception) -> str:
    """Describe the error without numbers that vary, so that repeated errors are aggregated into one event."""
    return f"{error.what} exceeds the limit of {error.limit} bytes" if isinstance(error, TooLarge) else str(error)


def _add_event(tx: Tx, claim: QueueClaim, event: Event) -> ManagedResource[Any, Any] | None:
    """Record the event and return the resource, or return None if the resource is deleted or damaged."""
    try:
        resource = resources.find(tx, claim.ref)
    except Corrupt:
        return None
    if resource is not None:
        events.add(tx, claim.ref, resource.uid, event)
    return resource
