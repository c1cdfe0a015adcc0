"""Turns the result of a pass, as a runner sends it, into a decision that the runtime can commit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from shlex import quote
from typing import Annotated, Any

from pydantic import Field, ValidationError

from rmctl.controllers.definitions.ipc.errors import bounded
from rmctl.controllers.definitions.server.effects import ProtocolError
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.retry import Draws
from rmctl.resources import conditions, deletion
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.custom import RESERVED, DefinedStatus, WorkflowRun, status_of
from rmctl.resources.model import Frozen, Number, Text
from rmctl.resources.names import TYPE
from rmctl.resources.records.effect import EFFECTS_FINALIZER
from rmctl.resources.records.event import Event
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.resources.resource import Resource

MAX_CONDITIONS = 100
MAX_EVENTS = 100
MAX_EVENT = 64 * 1024
MAX_FILES = 100
JITTER = (0.8, 1.2)
LONGEST_SECONDS = 365 * 86_400.0


class ReportedEvent(Frozen):
    type: Text
    message: Text
    severity: Annotated[Text, Field(pattern="^(Normal|Warning)$")] = "Normal"


class Answer(Frozen):
    """The last message of a pass. Without a status the stored one stays."""

    after: Annotated[Number, Field(ge=0)] | None = None
    status: dict[str, Any] | None = None
    conditions: tuple[Condition, ...] = ()
    finalizers: tuple[Text, ...] | None = None
    events: tuple[ReportedEvent, ...] = ()
    reason: Text = ""
    busy: bool = False
    every: Annotated[Number, Field(ge=1)] | None = None
    at: Number | None = None
    files: Annotated[dict[str, tuple[int, int, int] | None], Field(max_length=MAX_FILES)] = Field(default_factory=dict)


def read_answer(said: Document) -> Answer:
    """Raises ProtocolError."""
    try:
        answer = Answer.model_validate(said)
    except ValidationError as error:
        first = error.errors()[0]
        raise ProtocolError(f"the result's {'.'.join(map(str, first['loc']))}: {first['msg']}") from None
    _check(answer)
    return answer


def decision_of(
    resource: Resource[Any, Any], answer: Answer, *, again: bool, run: RunRecord | None, now: float, random: Draws
) -> Decision:
    """`again` asks for another pass even if this one was settled."""
    own = resource.status.own if answer.status is None else answer.status
    merged = merge_conditions(resource, tuple(map(_shorten, answer.conditions)))
    after = answer.after
    if after is None:
        after = 0.0 if again else _next_poll(answer, now, random)
    return Decision(
        status_of(own, conditions=merged, workflow_run=_summarize(run) or resource.status.workflow_run),
        finalizers=answer.finalizers,
        events=tuple(Event(one.type, one.message, one.severity) for one in answer.events),  # type: ignore[arg-type]
        requeue_after=None if after is None else min(after, LONGEST_SECONDS),
    )


def explain_blocked_deletion(resource: Resource[Any, Any], decision: Decision, forgotten: Sequence[str]) -> Decision:
    """Adds the commands that unblock a deletion which only waits for effects of unknown outcome.

    `forgotten` are the keys of such effects that the definition does not ask for.
    """
    kept = resource.finalizers if decision.finalizers is None else decision.finalizers
    blocked = resource.deleting and not set(kept) - {EFFECTS_FINALIZER}
    if not forgotten or not blocked or not isinstance(decision.status, DefinedStatus):
        return decision
    key, more = forgotten[0], f" (and of {len(forgotten) - 1} more)" if len(forgotten) > 1 else ""
    name = f"{resource.ref.kind}/{resource.key}"
    words = deletion.progress(
        f"the outcome of effect {key}{more} is unknown: "
        f"rmctl effects resolve {quote(f'{resource.uid}:{key}')} --adopt REF --reason WHY if it happened, "
        f"else rmctl delete {quote(name)} --force --reason WHY"
    )
    new = (condition("Ready", False, "Deleting", words), condition("Stalled", True, "EffectUnknown", words))
    status = decision.status.model_copy(update={"conditions": merge_conditions(resource, new)})
    return replace(decision, status=status)


def _summarize(run: RunRecord | None) -> WorkflowRun | None:
    if run is None:
        return None
    return WorkflowRun(request_id=run.key, run_id=run.run_id, state=run.state, attempt=run.attempt)


def _next_poll(answer: Answer, now: float, random: Draws) -> float | None:
    """Seconds until a settled resource is reconciled again without a change, from `every` and `cron`."""
    times = [] if answer.every is None else [answer.every * random.uniform(*JITTER)]
    if answer.at is not None:
        times.append(max(answer.at - now, 0.0))
    return min(times, default=None)


def stalled(resource: Resource[Any, Any], reason: str, message: str, *, after: float) -> Decision:
    """For a resource whose definition is missing or cannot be loaded."""
    new = (condition("Ready", False, reason, message), condition("Stalled", True, reason, message))
    run = resource.status.workflow_run
    return Decision(
        status_of(resource.status.own, conditions=merge_conditions(resource, new), workflow_run=run),
        requeue_after=after,
    )


def merge_conditions(resource: Resource[Any, Any], new: tuple[Condition, ...]) -> tuple[Condition, ...]:
    """The new conditions, and the old ones of other types, which are unknown if they describe an older generation."""
    replaced = {one.type for one in new}
    old = [one for one in resource.status.conditions if one.type not in replaced and one.type != "Stalled"]
    kept = tuple(one if one.observed_generation == resource.generation else _outdated(one) for one in old)
    merged = (*new, *kept)
    if conditions.find(merged, "Ready") is None:
        return (condition("Ready", None, "NotReported", "the definition did not report it"), *merged)
    return merged


def _shorten(reported: Condition) -> Condition:
    return reported.model_copy(update={"message": bounded(reported.message)})


def _outdated(old: Condition) -> Condition:
    return condition(old.type, None, "NotReported", f"was {old.status} for generation {old.observed_generation}")


def _check(answer: Answer) -> None:
    for name in (*(one.type for one in answer.conditions), *(answer.finalizers or ())):
        if not TYPE.fullmatch(name):
            raise ProtocolError(f'"{name[:80]}": types and finalizers must match {TYPE.pattern}')
    sentence = next((one for one in answer.conditions if one.reason and not TYPE.fullmatch(one.reason)), None)
    if sentence is not None:
        words = f'condition {sentence.type}: the reason "{sentence.reason[:80]}" must be one word in PascalCase'
        raise ProtocolError(f"{words}; put the rest into the message")
    for one in answer.events:
        if not TYPE.fullmatch(one.type) or len(one.message.encode()) > MAX_EVENT:
            raise ProtocolError(
                f'event "{one.type[:80]}": types must match {TYPE.pattern}, messages have at most 64 KiB'
            )
    if len(answer.conditions) > MAX_CONDITIONS:
        raise ProtocolError(f"at most {MAX_CONDITIONS} conditions")
    if len(answer.events) > MAX_EVENTS:
        raise ProtocolError(f"at most {MAX_EVENTS} events in a pass")
    if len(set(answer.finalizers or ())) != len(answer.finalizers or ()):
        raise ProtocolError("the same finalizer appears twice")
    reserved = [name for name in (answer.status or {}) if name in (*RESERVED, *DefinedStatus.model_fields)]
    if reserved:
        raise ProtocolError(f"status.{reserved[0]} is reserved: the runtime sets it")
