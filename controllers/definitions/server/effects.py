"""Answers the requests of a pass for effects and child runs, from the store."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from rmctl.controllers.runtime.outcomes import ExpectedFailure
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.canonical_json import MAX_DEPTH, Document, canonical, depth
from rmctl.resources.model import spelled
from rmctl.resources.names import TYPE
from rmctl.resources.records.effect import Absent, Applied, Deferred, Effect, EffectRecord, Rejected, Unknown
from rmctl.resources.records.event import Event
from rmctl.resources.records.workflow_run import ACTIVE, RunRecord, RunRequest
from rmctl.resources.resource import Resource
from rmctl.store import effects, events, pauses, queue, workflow_runs
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import EffectClaim, claim_one, shortened
from rmctl.store.environment import Environment
from rmctl.store.errors import EffectMismatch
from rmctl.store.queue import Claim
from rmctl.store.store import Store

PROVIDER = "definition"
MAX_KEY = 512
HELD_SECONDS = 30.0
LONGEST_PAUSE_SECONDS = 60.0
"""Between two attempts at a child run, or two observations of an effect that stays indeterminate."""


class ProtocolError(ExpectedFailure):
    """A runner sent a message that the protocol does not allow."""


class EffectBroker:
    """Keeps the effects and child runs of one pass on record, for the runner that carries them out.

    Every write checks that the pass still holds its key, so that a runner whose claim has expired changes nothing. The
    claims of effects never leave this process.
    """

    def __init__(
        self,
        store: Store,
        environment: Environment,
        claim: Claim,
        resource: Resource[Any, Any],
        lease: float,
        has_workflow: Callable[[str, str], bool],
    ) -> None:
        self._store = store
        self._environment = environment
        self._claim = claim
        self._resource = resource
        self._lease = lease
        self._has_workflow = has_workflow
        self.run: RunRecord | None = None
        """The child run that the pass requested last."""
        self.asked: set[str] = set()
        """Keys of the effects that the pass requested."""
        self._open: dict[str, EffectClaim] = {}
        self.made = False
        """Whether this pass applied an effect; then another pass follows."""

    def answer(self, ask: Document) -> Document:
        """Raises ClaimLost, ProtocolError."""
        match ask:
            case {"effect": "reserve", "key": str() as key, "kind": str() as kind, "request": request}:
                self.asked.add(key)
                wrong = _find_problem(key, kind, request)
                if wrong:
                    return {"next": "mismatch", "reason": wrong}
                return self._store.write(lambda tx: self._reserve(tx, Effect(kind, key, PROVIDER, request)))
            case {"effect": ("observed" | "unobserved" | "answered") as step, "key": str() as key} if key in self._open:
                return self._store.write(lambda tx: self._record_result(tx, step, self._open[key], ask))
            case {"workflow": "ensure", "key": str() as key, "name": str() as name, "input": asked}:
                wrong = _find_problem(key, name, asked)
                if wrong:
                    return {"next": "mismatch", "reason": wrong}
                if not self._has_workflow(name, self._resource.project):
                    return {"next": "missing", "reason": f'no workflow {name} in project "{self._resource.project}"'}
                return self._store.write(lambda tx: self._ensure_run(tx, RunRequest(key, name, asked)))
            case {"workflow": "cancel", "key": str() as key, "reason": str() as reason}:
                return self._store.write(lambda tx: self._cancel_run(tx, key, reason))
            case _:
                raise ProtocolError("the definition process sent an invalid request")

    def release_unanswered(self) -> None:
        """Release the claims of effects without a result; the next pass that asks for one observes it first."""
        for claim in self._open.values():
            self._store.write(partial(effects.release, claim=claim, delay=0.0))
        self._open.clear()

    def _reserve(self, tx: Tx, effect: Effect) -> Document:
        queue.check_claim(tx, self._claim)
        found = effects.find(tx, self._resource.uid, effect.key)
        if (found is None or not found.final) and (refusal := self._refuse(tx, found)):
            return refusal
        try:
            record = effects.record(tx, self._resource, effect)
        except EffectMismatch as mismatch:
            return {"next": "mismatch", "reason": str(mismatch)}
        if record.final:
            return _final_result(record)
        claim = claim_one(tx, record, token=self._environment.token, lease=self._lease)
        self._open[effect.key] = claim
        return {"next": "apply" if claim.record.attempts == 1 else "observe"}

    def _ensure_run(self, tx: Tx, request: RunRequest) -> Document:
        queue.check_claim(tx, self._claim)
        last = workflow_runs.find(tx, self._resource.uid, request.key)
        if last is not None and last.state == "interrupted" and (wait := _retry_time(last) - tx.now) > 0:
            return _end_pass(wait, f"attempt {last.attempt} of {request.workflow} was interrupted: {last.error}")
        try:
            run = workflow_runs.ensure(tx, self._resource, request)
        except EffectMismatch as mismatch:
            return {"next": "mismatch", "reason": str(mismatch)}
        self.run = run
        return {
            "next": "run",
            "run_id": run.run_id,
            "attempt": run.attempt,
            "state": run.state,
            "result": run.result,
            "error": run.error,
        }

    def _cancel_run(self, tx: Tx, key: str, reason: str) -> Document:
        queue.check_claim(tx, self._claim)
        run = workflow_runs.find(tx, self._resource.uid, key)
        if run is not None and run.state in ACTIVE:
            workflow_runs.cancel(tx, run, reason)
        return {"next": "done"}

    def _refuse(self, tx: Tx, found: EffectRecord | None) -> Document | None:
        """The message that ends the pass if it may not apply this effect at present."""
        hold = pauses.find_hold(tx)
        if hold is not None:
            return _end_pass(HELD_SECONDS, f"effects are on hold: {hold.reason}")
        if self.made:
            return _end_pass(0.0, "each pass applies one effect; the next pass continues")
        return _defer(found, tx.now) if found is not None and _due_time(found) > tx.now else None

    def _record_result(self, tx: Tx, step: str, claim: EffectClaim, said: Document) -> Document:
        queue.check_claim(tx, self._claim)
        if step == "unobserved":
            unsure = effects.answer(tx, claim, Unknown(f"observe failed: {said.get('error')}"))
            self._open.pop(unsure.key, None)
            words = f"{unsure.words}: {shortened(str(said.get('error')))}"
            events.add(tx, unsure.owner, unsure.uid, Event("EffectObserveFailed", words, "Warning"))
            return {"next": "done", "state": unsure.state}
        answer = _parse_result(said, observed=step == "observed")
        if isinstance(answer, Absent):
            return {"next": "apply"}
        stored = effects.answer(tx, claim, answer)
        self._open.pop(stored.key, None)
        event = _describe_event(stored, recovered=step == "observed")
        if event is not None:
            events.add(tx, stored.owner, stored.uid, event)
        if step == "answered" and stored.state in ("applied", "indeterminate"):
            self.made = True
        return _final_result(stored) if stored.final else _defer(stored, tx.now)


def _find_problem(key: str, kind: str, request: Any) -> str | None:
    if not 0 < len(key) <= MAX_KEY or any(ord(c) < 32 or ord(c) == 127 for c in key):
        return f"key: expected 1 to {MAX_KEY} characters without control characters"
    if not TYPE.fullmatch(kind):
        return f"kind: must match {TYPE.pattern}"
    if not isinstance(request, dict):
        return f"request: expected an object, got {spelled(request)}"
    if len(canonical(request).encode()) > 1024 * 1024:
        return "request: at most 1 MiB"
    if depth(request) > MAX_DEPTH:
        return f"request: nested deeper than {MAX_DEPTH}"
    return None


def _parse_result(said: Document, *, observed: bool) -> Applied | Absent | Rejected | Deferred | Unknown:
    match said:
        case {"state": "applied", "ref": str() as ref}:
            return Applied(ref)
        case {"state": "absent"} if observed:
            return Absent()
        case {"state": "rejected", "error": str() as error, "code": str() as code} if not observed:
            return Rejected(error, code)
        case {"state": "deferred", "error": str() as reason, "after": int() | float() as after} if not observed:
            return Deferred(reason, max(float(after), 0.0))
        case {"state": "unknown", "error": str() as reason}:
            return Unknown(reason)
        case _:
            raise ProtocolError("the definition process sent an invalid effect result")


def _retry_time(last: RunRecord) -> float:
    """Retry the first interruption at once, and later ones with growing pauses, up to a minute."""
    if last.attempt == 1:
        return 0.0
    return (last.completed_at or 0.0) + exponential_delay(last.attempt - 1, 1.0, LONGEST_PAUSE_SECONDS)


def _due_time(found: EffectRecord) -> float:
    """An effect of unknown outcome is observed at once, then with growing pauses, up to a minute."""
    if found.state != "indeterminate":
        return found.available_at
    if found.attempts < 2 or found.started_at is None:
        return 0.0
    return found.started_at + exponential_delay(found.attempts, 1.0, LONGEST_PAUSE_SECONDS)


def _final_result(record: EffectRecord) -> Document:
    return {"next": "done", "state": record.state, "ref": record.external_ref, "error": record.error}


def _defer(record: EffectRecord, now: float) -> Document:
    """Ends the pass until the effect is due. The resource is not ready meanwhile."""
    unready = "EffectUnknown" if record.state == "indeterminate" else "EffectDeferred"
    return _end_pass(max(_due_time(record) - now, 0.0), f"{record.words}: {record.error or 'deferred'}", unready)


def _end_pass(after: float, reason: str, unready: str = "") -> Document:
    return {"next": "over", "after": after, "reason": reason, "unready": unready}


def _describe_event(record: EffectRecord, *, recovered: bool) -> Event | None:
    match record.state:
        case "applied":
            type_ = "EffectRecovered" if recovered else "EffectApplied"
            reference = f" as {record.external_ref}" if record.external_ref else ""
            return Event(type_, f"{record.words}: {'found' if recovered else 'done'}{reference}")
        case "rejected":
            return Event("EffectRejected", f"{record.words}: {record.error}", "Warning")
        case "indeterminate":
            return Event("EffectIndeterminate", f"{record.words}: {record.error}", "Warning")
        case _:
            return None
