"""Converts a runner's reconcile result into a decision that the runtime can commit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import Field, ValidationError

from rmctl.controllers.definitions.ipc.errors import bounded
from rmctl.controllers.definitions.server.effects import ProtocolError
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.retry import RandomSource
from rmctl.resources import conditions, deletion
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.conditions import Condition, condition, custom_condition
from rmctl.resources.kinds.custom import RESERVED, DefinedStatus, WorkflowRun, status_of
from rmctl.resources.model import Frozen, Number, Text, updated
from rmctl.resources.names import TYPE
from rmctl.resources.reasons import ReadyReason
from rmctl.resources.records.effect import EFFECTS_FINALIZER
from rmctl.resources.records.event import Event
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.resources.resource import ManagedResource
from rmctl.resources.seals import opened_size
from rmctl.resources.status.health import health_of

MAX_CONDITIONS = 100
MAX_EVENTS = 100
MAX_EVENT_BYTES = 64 * 1024
MAX_FILES = 100
JITTER = (0.8, 1.2)
MAX_REQUEUE_SECONDS = 365 * 86_400.0
HELD_BACK_SECONDS = 900.0
HELD_BACK: Final = "RunHeldBack"
NOT_REPORTED = condition("Ready", None, "NotReported", "the definition did not report this condition")


class ReportedEvent(Frozen):
    type: Text
    message: Text
    severity: Annotated[Text, Field(pattern="^(Normal|Warning)$")] = "Normal"


class ReconcileResponse(Frozen):
    """A runner's final message for a reconcile. If `status` is absent, the stored status is unchanged."""

    after: Annotated[Number, Field(ge=0)] | None = None
    status: dict[str, Any] | None = None
    conditions: tuple[Condition, ...] = ()
    finalizers: tuple[Text, ...] | None = None
    events: tuple[ReportedEvent, ...] = ()
    reason: Text = ""
    partial: bool = False
    """Whether an effect or a child run ended the reconcile before the definition returned."""
    inspected: tuple[Text, ...] | None = None
    """The children's fields that the definition has looked at. None unless the kind has `derive_ready`."""
    defaulted: tuple[Text, ...] = ()
    """The spec's fields that have the model's default, because the stored spec omits them."""
    busy: bool = False
    every: Annotated[Number, Field(ge=1)] | None = None
    at: Number | None = None
    files: Annotated[dict[str, tuple[int, int, int] | None], Field(max_length=MAX_FILES)] = Field(default_factory=dict)


def parse_response(message: Document) -> ReconcileResponse:
    """Parse and validate a runner's response. Raises ProtocolError."""
    try:
        response = ReconcileResponse.model_validate(message)
    except ValidationError as error:
        first = error.errors()[0]
        raise ProtocolError(f"invalid result field {'.'.join(map(str, first['loc']))}: {first['msg']}") from None
    _validate(response)
    return response


def decision_of(
    resource: ManagedResource[Any, Any],
    response: ReconcileResponse,
    *,
    again: bool,
    run: RunRecord | None,
    now: float,
    random: RandomSource,
) -> Decision:
    """Build the decision for a response. If `again` is true, the resource is requeued even if it has settled."""
    own = resource.status.own if response.status is None else response.status
    merged = merge_conditions(resource, tuple(map(_as_new, response.conditions)))
    after = 0.0 if again and response.after is None else _earliest_timer(response, now, random)
    return Decision(
        status_of(own, conditions=merged, workflow_run=_summarize(run) or resource.status.workflow_run),
        finalizers=response.finalizers,
        events=tuple(Event(event.type, event.message, event.severity) for event in response.events),  # type: ignore[arg-type]
        requeue_after=None if after is None else min(after, MAX_REQUEUE_SECONDS),
    )


def report_held_back(decision: Decision, runs: Sequence[RunRecord], now: float) -> Decision:
    """Stall a resource whose run has long been waiting for an earlier generation's, or set a timer for that."""
    if not runs:
        return decision
    run = min(runs, key=lambda each: each.created_at)
    remaining = run.created_at + HELD_BACK_SECONDS - now
    if remaining > 0:
        after = remaining if decision.requeue_after is None else min(decision.requeue_after, remaining)
        return replace(decision, requeue_after=after)
    assert isinstance(decision.status, DefinedStatus)
    message = run.error or ""
    new = (condition("Ready", False, HELD_BACK, message), condition("Stalled", True, HELD_BACK, message))
    others = (each for each in decision.status.conditions if each.type not in ("Ready", "Stalled"))
    return replace(decision, status=updated(decision.status, conditions=(*new, *others)))


def explain_blocked_deletion(
    resource: ManagedResource[Any, Any], decision: Decision, abandoned: Sequence[str]
) -> Decision:
    """If a deletion is blocked only by effects with unknown outcomes, report the commands that unblock it.

    `abandoned` lists the keys of such effects that the definition no longer requests.
    """
    finalizers = resource.finalizers if decision.finalizers is None else decision.finalizers
    blocked = resource.deleting and not set(finalizers) - {EFFECTS_FINALIZER}
    if not abandoned or not blocked or not isinstance(decision.status, DefinedStatus):
        return decision
    key, more = abandoned[0], f" (and {len(abandoned) - 1} more)" if len(abandoned) > 1 else ""
    name = f"{resource.ref.kind}/{resource.key}"
    resolve = command("effects resolve", f"{resource.uid}:{key}", "--adopt", "REF", "--reason", "WHY")
    message = deletion.progress(
        f"the outcome of effect {key}{more} is unknown: "
        f"run {resolve} if it happened, "
        f"otherwise {command('delete', name, '--force', '--reason', 'WHY', project=resource.project)}"
    )
    new = (condition("Ready", False, "Deleting", message), condition("Stalled", True, "EffectUnknown", message))
    status = decision.status.model_copy(update={"conditions": merge_conditions(resource, new)})
    return replace(decision, status=status)


def _summarize(run: RunRecord | None) -> WorkflowRun | None:
    if run is None:
        return None
    return WorkflowRun(request_id=run.key, run_id=run.run_id, state=run.state, attempt=run.attempt)


def _earliest_timer(response: ReconcileResponse, now: float, random: RandomSource) -> float | None:
    """Return the seconds until the earliest of `requeue_after`, `every` and `cron`."""
    times = [] if response.after is None else [response.after]
    if response.every is not None:
        times.append(response.every * random.uniform(*JITTER))
    if response.at is not None:
        times.append(max(response.at - now, 0.0))
    return min(times, default=None)


def stalled(resource: ManagedResource[Any, Any], reason: ReadyReason, message: str, *, after: float) -> Decision:
    """Return the decision for a resource whose definition cannot be loaded, or whose result was refused."""
    new = (condition("Ready", False, reason, message), condition("Stalled", True, reason, message))
    run = resource.status.workflow_run
    return Decision(
        status_of(resource.status.own, conditions=merge_conditions(resource, new), workflow_run=run),
        requeue_after=after,
    )


def postponed(resource: ManagedResource[Any, Any], *, after: float) -> Decision:
    """Return the decision that replaces a result which cannot be stored yet."""
    return Decision(updated(resource.status, conditions=merge_conditions(resource, ())), requeue_after=after)


def awaiting_children(resource: ManagedResource[Any, Any], children: Sequence[ManagedResource[Any, Any]]) -> Decision:
    """Return the decision for a deleted resource that remains only until its children are gone."""
    child = max(children, key=lambda each: health_of(each).stalled)
    health = health_of(child)
    waiting = f"waiting for {child.display_ref}"
    message = deletion.progress(f"{waiting}: {health.message}" if health.stalled else waiting)
    new: tuple[Condition, ...] = (condition("Ready", False, "Deleting", message).because_of(child.ref),)
    if health.stalled:
        new += (condition("Stalled", True, "ChildNotReady", message),)
    return Decision(updated(resource.status, conditions=merge_conditions(resource, new)))


def merge_conditions(resource: ManagedResource[Any, Any], new: tuple[Condition, ...]) -> tuple[Condition, ...]:
    """Merge new conditions with the existing ones. Existing conditions from an older generation become Unknown."""
    replaced = {entry.type for entry in new}
    lasting = (entry for entry in resource.status.conditions if entry.type != "Stalled" and entry.reason != HELD_BACK)
    old = [entry for entry in lasting if entry.type not in replaced]
    retained = tuple(entry if entry.observed_generation == resource.generation else _outdated(entry) for entry in old)
    merged = (*new, *retained)
    if conditions.find(merged, "Ready") is None:
        return (NOT_REPORTED, *merged)
    return merged


def _as_new(reported: Condition) -> Condition:
    return reported.model_copy(update={"message": bounded(reported.message), "observed_generation": 0})


def _outdated(old: Condition) -> Condition:
    return custom_condition(old.type, None, "NotReported", f"was {old.status} for generation {old.observed_generation}")


def _validate(response: ReconcileResponse) -> None:
    for name in (*(entry.type for entry in response.conditions), *(response.finalizers or ())):
        if not TYPE.fullmatch(name):
            raise ProtocolError(f'"{name[:80]}": types and finalizers must match {TYPE.pattern}')
    malformed = next(
        (entry for entry in response.conditions if entry.reason and not TYPE.fullmatch(entry.reason)), None
    )
    if malformed is not None:
        problem = f'condition {malformed.type}: the reason "{malformed.reason[:80]}" must be one word in PascalCase'
        raise ProtocolError(f"{problem}; put any details in the message")
    for event in response.events:
        if not TYPE.fullmatch(event.type) or opened_size(event.message) > MAX_EVENT_BYTES:
            raise ProtocolError(
                f'event "{event.type[:80]}": the type must match {TYPE.pattern}, and the message is limited to 64 KiB'
            )
    if len(response.conditions) > MAX_CONDITIONS:
        raise ProtocolError(f"too many conditions: the limit is {MAX_CONDITIONS}")
    if len(response.events) > MAX_EVENTS:
        raise ProtocolError(f"too many events: the limit is {MAX_EVENTS} per reconcile")
    if len(set(response.finalizers or ())) != len(response.finalizers or ()):
        raise ProtocolError("the same finalizer appears twice")
    reserved = [name for name in (response.status or {}) if name in (*RESERVED, *DefinedStatus.model_fields)]
    if reserved:
        raise ProtocolError(f"status.{reserved[0]} is reserved: the runtime sets it")
