"""The server task that watches open undo guards and reverts failed changes.

It lives in the API because an undo is an ordinary write: admission, field ownership and the audit log all apply.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import structlog

from rmctl.api.http.operations.undo import result_of, undo_all
from rmctl.api.http.operations.undo_cause import describe_cause, list_halted
from rmctl.api.http.operations.undo_claims import take_back_claims
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.operations.undo_verdict import GuardWait, Undo, Verdict, verdict_of
from rmctl.api.http.problems import Problem, conflict
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller, Services
from rmctl.api.http.threads import Threads, changed_within
from rmctl.controllers.runtime.task_failures import TaskFailures
from rmctl.controllers.runtime.task_watch import keep_running
from rmctl.controllers.workloads.rollout.cause import ref_of
from rmctl.resources.canonical_json import without
from rmctl.resources.records.event import Event
from rmctl.store import events, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from rmctl.store.specs import generations, undo_guards
from rmctl.store.specs.undo_guards import Guard, GuardOutcome

log = structlog.get_logger("rmctl.undo")
POLL_SECONDS = 0.25
IDLE_POLL_SECONDS = 60.0
"""Fallback poll interval, in case another server's notification about a new guard is lost."""
SLEEP_PER_READ_SECOND = 10
"""Seconds to sleep per second spent reading, so that guards with thousands of members cannot saturate a CPU."""
TRANSIENT_CODES = (429, 500, 503, 504)


class UndoWatcher:
    """Runs on every server. Each verdict is applied exactly once, in the transaction that closes its guard."""

    def __init__(self, services: Services, threads: Threads) -> None:
        self._services = services
        self._threads = threads
        self._written = asyncio.Event()

    def start(self, failures: TaskFailures) -> asyncio.Task[None]:
        self._services.store.subscribe(partial(_notify_on_new_generation, asyncio.get_running_loop(), self._written))
        return keep_running(failures, "undo-guards", self._run_round)

    async def _run_round(self) -> None:
        self._written.clear()
        delay = await self.settle_all()
        await (changed_within(self._written, IDLE_POLL_SECONDS) if delay is None else asyncio.sleep(delay))

    async def settle_all(self) -> float | None:
        """Settle every open guard. Return the seconds until the next round, or None if no guard is open."""
        started = time.monotonic()
        verdicts = await self._threads.read(_open_verdicts)
        delay = max(POLL_SECONDS, (time.monotonic() - started) * SLEEP_PER_READ_SECOND)
        errors = []
        for guard, verdict in verdicts:
            try:
                await self._settle(guard, verdict)
            except Exception as error:  # noqa: BLE001  one guard must not block the others
                log.warning("cannot resolve an undo guard; retrying", guard=guard.id, error=str(error))
                errors.append(error)
        if errors:
            await asyncio.sleep(delay)
            raise errors[0]
        return delay if verdicts else None

    async def _settle(self, guard: Guard, verdict: Verdict) -> None:
        if isinstance(verdict, GuardWait) and not _toggles_timeout(guard, verdict):
            return
        write = partial(settle, guard_id=guard.id, options=WriteOptions("rmctl"), criteria=self._services.criteria)
        try:
            await self._threads.write(write, rehearse=isinstance(verdict, Undo))
        except Problem as problem:
            if problem.code in TRANSIENT_CODES:
                raise
            await self._threads.write(partial(_record_rejection, guard_id=guard.id, refusal=problem.message))


def _notify_on_new_generation(
    loop: asyncio.AbstractEventLoop, written: asyncio.Event, notifications: Sequence[object]
) -> None:
    """Wake the watcher when a resource that has a history gets a new generation. Guards are opened only then."""
    for notification in notifications:
        if (
            isinstance(notification, ResourceWritten)
            and notification.resource.generation > max(notification.resource.status.observed_generation, 1)
            and notification.resource.ref.kind not in generations.WITHOUT_HISTORY
        ):
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(written.set)
            return


def _open_verdicts(tx: Tx) -> list[tuple[Guard, Verdict]]:
    return [(guard, verdict_of(tx, guard)) for guard in undo_guards.list_open(tx)]


def _toggles_timeout(guard: Guard, wait: GuardWait) -> bool:
    return guard.deadline is not None and (wait.suspended is None) != (guard.suspended_at is None)


def settle(tx: Tx, guard_id: str, options: WriteOptions, criteria: Sequence[str] = ()) -> None:
    """Re-evaluate a guard inside the write transaction and apply the verdict. Raises the same errors as `undo_all`."""
    guard = undo_guards.find(tx, guard_id)
    if guard is None or guard.outcome is not None:
        return
    match verdict_of(tx, guard):
        case Undo() as undo:
            undo_guards.end(tx, guard, _undo(tx, guard, undo, options, criteria))
        case GuardOutcome() as outcome:
            undo_guards.end(tx, guard, outcome)
        case GuardWait() as wait if _toggles_timeout(guard, wait):
            undo_guards.replace(tx, _toggled(guard, tx.now))
        case GuardWait():
            pass


def _toggled(guard: Guard, now: float) -> Guard:
    if guard.suspended_at is None or guard.deadline is None:
        return guard.model_copy(update={"suspended_at": now})
    return guard.model_copy(update={"suspended_at": None, "deadline": guard.deadline + now - guard.suspended_at})


def _undo(tx: Tx, guard: Guard, undo: Undo, options: WriteOptions, criteria: Sequence[str]) -> GuardOutcome:
    """Revert the guarded change.

    An apply is reverted to the generations that it replaced, and a single rollout to its last good version.
    """
    caller = Caller(guard.by, "operator", None if guard.projects is None else frozenset(guard.projects))
    is_apply = guard.timeout_seconds is not None
    if is_apply:
        _check_is_cause(tx, guard, undo)
        take_back_claims(tx, guard.members, replace(options, caller=caller), caller, criteria)
    requests = [
        UndoRequest(
            member.ref,
            member.generation - 1 if is_apply else None,
            member.expected_generation,
            automatic=True,
            kept=member.scaled,
        )
        for member in guard.members
        if member.changed
    ]
    _add_events(tx, guard, Event("UndoTriggered", undo.failure, "Warning"))
    trigger = "--undo-on-failure" if is_apply else "update.onFailure"
    reverted = undo_all(tx, requests, replace(options, caller=caller), caller, criteria, trigger=trigger)
    for step, written in reverted:  # no client may be waiting for the result
        for warning in (*step.warnings, *written.interrupted.job_warnings):
            events.add(tx, step.ref, written.resource.uid, Event("Undone", str(warning), "Warning"))
    items = tuple(without(result_of(step, written), "object") for step, written in reverted)
    return GuardOutcome(state="undone", failure=undo.failure, culprit=undo.culprit, items=items)


def _check_is_cause(tx: Tx, guard: Guard, undo: Undo) -> None:
    """Raise a conflict if the apply failed only because it met a rollout that other changes had caused."""
    applied = {(member.ref, member.generation) for member in guard.members if member.changed}
    culprit = next((member.ref for member in guard.members if str(member.ref) == undo.culprit), None)
    refusal = None
    for owner in () if culprit is None else list_halted(tx, resources.get(tx, culprit)):
        cause = owner.status.rollout.cause
        if cause is None:
            return
        writes = {(ref_of(change, owner), number) for change in cause.changes for number in change.generations}
        writes |= {(owner.ref, number) for number in (cause.restart.generations if cause.restart else ())}
        if not (cause.changes or cause.restart) or writes & applied:
            return
        refusal = conflict(owner.ref, f"its rollout was caused by {describe_cause(cause)} outside this apply")
    if refusal is not None:
        raise refusal


def _record_rejection(tx: Tx, guard_id: str, refusal: str) -> None:
    guard = undo_guards.find(tx, guard_id)
    undo = None if guard is None or guard.outcome is not None else verdict_of(tx, guard)
    if guard is not None and isinstance(undo, Undo):
        _add_events(tx, guard, Event("UndoRefused", f"nothing was undone: {refusal}", "Warning"))
        outcome = GuardOutcome(state="refused", failure=undo.failure, culprit=undo.culprit, refusal=refusal)
        undo_guards.end(tx, guard, outcome)


def _add_events(tx: Tx, guard: Guard, event: Event) -> None:
    for member in guard.members:
        if member.changed:
            events.add(tx, member.ref, member.uid, event)
