"""Carries out the writes of passes, logs their outcomes, and reports failing passes on the resource."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any

import structlog

from rmctl.controllers.runtime.retry import RetryingWriter, backoff
from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.custom import DefinedStatus
from rmctl.resources.records.event import Event
from rmctl.resources.resource import Resource
from rmctl.store import events, queue, resources
from rmctl.store.db.transaction import Tx, translate_error
from rmctl.store.environment import Environment
from rmctl.store.errors import ClaimLost, Conflict, Corrupt, Failed, TooLarge, TransactionLost
from rmctl.store.queue import Claim
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.pass")
Write = Callable[[Tx], None]
Pass = Generator[Write, None, None]
"""Yields its writes one by one. It is resumed after COMMIT, or with the error that refused the write."""
Steps = Generator[Write, None, str]
"""Part of a pass; returns the outcome."""
FAILING_REASON = "ReconcileFailed"
EXPECTED = ("settled", "requeued", "gone", "stopped")
"""Outcomes of a pass without an error. At the usual level the log leaves them out: there are many of them."""
MAX_MESSAGE = 1024


class Stopped(Exception):
    """The server stops: the pass is dropped, its key is due at once, and no error is counted."""


class Outcomes:
    """Commits the writes of passes, and records how each pass ended. Each worker pool has its own.

    `patience` is the retrying writer of that pool.
    """

    def __init__(self, store: Store, environment: Environment, patience: RetryingWriter) -> None:
        self._store = store
        self._environment = environment
        self._patience = patience

    def backoff(self, errors: int) -> float:
        return backoff(errors, self._environment.random())

    def carry_out(self, passes: list[tuple[Pass, Write]]) -> None:
        """Commit the pending writes together, resume each pass, and repeat while passes yield more writes."""
        while passes:
            answers = self._store.write_all([write for _, write in passes])
            failed = next((a.error for a in answers if isinstance(a.error, Failed)), None)
            if failed is not None:
                self._patience.rest(failed)
            unfinished = []
            with self._store.turn.acquire():
                for (running, _), answer in zip(passes, answers, strict=True):
                    try:
                        write = running.send(None) if answer.error is None else running.throw(answer.error)
                    except StopIteration:
                        continue
                    unfinished.append((running, write))
            passes = unfinished

    def run_here(self, tx: Tx, claim: Claim, run: Callable[[], str], about: dict[str, Any]) -> None:
        """Call `run`, which returns the outcome of a pass, within a transaction.

        An error is recorded, and the key retried. Raises Failed if the database refuses writes.
        """
        began = self._environment.monotonic()
        try:
            outcome = run()
        except ClaimLost:
            outcome = "claim lost"
        except (Failed, TransactionLost):
            raise
        except Exception as error:  # an error in a controller delays its own key, and never stops the server
            if not tx.is_open:  # whatever the error is, the controller is not to blame
                raise TransactionLost from translate_error(error)
            outcome = "failed"
            about["reason"] = str(error) if isinstance(error, ExpectedFailure) else type(error).__name__
            if not isinstance(error, ExpectedFailure):
                log.exception("pass failed", kind=claim.ref.kind, name=claim.ref.name)
            try:
                tx.attempt(partial(self._fail, claim=claim, error=error))
            except (Failed, TransactionLost):
                raise
            except ClaimLost:
                outcome = "claim lost"
            except Exception:  # the row is damaged: only the key is retried
                log.exception("the failure of a pass could not be stored")
                tx.attempt(partial(queue.fail, claim=claim, delay=self.backoff(claim.errors + 1)))
        self._log(claim, outcome, began, about)

    def run_logged(self, claim: Claim, steps: Steps, about: dict[str, Any]) -> Pass:
        """Run `steps`, log the outcome with the fields in `about`, and retry the key after an error."""
        began = self._environment.monotonic()
        try:
            outcome = yield from steps
        except ClaimLost:
            outcome = "claim lost"
        except Stopped:
            outcome = yield from self._stored(partial(queue.release, claim=claim), "stopped")
        except Conflict as conflict:
            about["reason"] = str(conflict)
            outcome = yield from self._stored(partial(self._rerun, claim=claim, conflict=conflict), "conflict")
        except Exception as error:  # an error in a controller delays its own key, and never stops the server
            expected = isinstance(error, ExpectedFailure | Failed)
            about["reason"] = str(error) if expected else type(error).__name__
            if not expected:
                log.exception("pass failed", kind=claim.ref.kind, name=claim.ref.name)
            outcome = yield from self._stored(partial(self._fail, claim=claim, error=error), "failed")
        self._log(claim, outcome, began, about)

    def _log(self, claim: Claim, outcome: str, began: float, about: dict[str, Any]) -> None:
        if outcome in EXPECTED and not log.is_enabled_for(logging.DEBUG):
            return
        (log.debug if outcome in EXPECTED else log.info)(
            "pass",
            kind=claim.ref.kind,
            project=claim.ref.project,
            name=claim.ref.name,
            pass_id=claim.token_hash[:12],
            outcome=outcome,
            seconds=round(self._environment.monotonic() - began, 6),
            **about,
        )

    def release(self, left: Sequence[Claim]) -> None:
        """Make the keys due at once whose passes a stopped pool has not begun."""
        self._store.write_all([partial(queue.release, claim=claim) for claim in left])

    def _rerun(self, tx: Tx, claim: Claim, conflict: Conflict) -> None:
        queue.rerun(tx, claim, self.backoff(claim.errors + 1))
        if claim.conflicts >= queue.RERUNS:
            note(tx, claim, Event("ReconcileConflict", str(conflict), "Warning"))

    def _fail(self, tx: Tx, claim: Claim, error: Exception) -> None:
        queue.fail(tx, claim, self.backoff(claim.errors + 1))
        record_failure(tx, claim, error)

    def _stored(self, write: Write, outcome: str) -> Steps:
        """Retry the write until the store accepts it. Otherwise the key would wait until its lease runs out."""
        while True:
            try:
                yield write
            except ClaimLost:
                return "claim lost"
            except Failed:
                if self._patience.over:
                    return "untold"
            except Exception:  # the row is damaged: the key is retried once its lease runs out
                log.exception("the failure of a pass could not be stored")
                return "untold"
            else:
                return outcome


class ExpectedFailure(Exception):
    """An error whose text is shown to people without the name of its class."""


def record_failure(tx: Tx, claim: Claim, error: Exception) -> None:
    """Add an event, and set Ready to False; the rest of the status stays.

    The first error in a row does not change a Ready condition that is about the current generation. Stalled is removed
    from a custom resource: its definition could be loaded. A damaged row is left alone.
    """
    text = str(error) if isinstance(error, ExpectedFailure) else f"{type(error).__name__}: {_cause(error)}"
    message = text[:MAX_MESSAGE]
    resource = note(tx, claim, Event(FAILING_REASON, message, "Warning"))
    if resource is None or (not claim.errors and _is_ready_current(resource)):
        return
    replaced = ("Ready", "Stalled") if isinstance(resource.status, DefinedStatus) else ("Ready",)
    others = tuple(one for one in resource.status.conditions if one.type not in replaced)
    ready = condition("Ready", False, FAILING_REASON, f"cannot be reconciled, and is retried: {message}")
    resources.replace_status(tx, resource, resource.status.model_copy(update={"conditions": (ready, *others)}))


def _is_ready_current(resource: Resource[Any, Any]) -> bool:
    """Whether the Ready condition is about the current generation."""
    ready = conditions.find(resource.status.conditions, "Ready")
    return ready is not None and ready.observed_generation >= resource.generation


def _cause(error: Exception) -> str:
    """Without figures that vary, so that equal errors are counted in one event."""
    return f"{error.what} is over its limit of {error.limit} bytes" if isinstance(error, TooLarge) else str(error)


def note(tx: Tx, claim: Claim, event: Event) -> Resource[Any, Any] | None:
    """Add the event, and return the resource; None if it is gone or damaged."""
    try:
        resource = resources.find(tx, claim.ref)
    except Corrupt:
        return None
    if resource is not None:
        events.add(tx, claim.ref, resource.uid, event)
    return resource
