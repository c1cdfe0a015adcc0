"""What an undo returns to. The first rule in `TARGETS` that applies chooses the resources and their generations."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from rmctl.api.http.failed_versions import VersionHistory
from rmctl.api.http.operations.history import check_kind, current_generation
from rmctl.api.http.operations.undo_cause import (
    Reversal,
    find_current_cause,
    find_reversals,
)
from rmctl.api.http.operations.undo_counts import ScaledCounts
from rmctl.api.http.operations.undo_end_times import find_later_end
from rmctl.api.http.operations.undo_keeps import revert_spec
from rmctl.api.http.operations.undo_step import UndoRequest, UndoStep
from rmctl.api.http.operations.undo_tiers import find_last_good_tiers
from rmctl.api.http.problems import Problem, being_deleted, conflict, not_found
from rmctl.api.http.undo_guarding import undone_fields
from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.controllers.workloads.rollout.cause import is_waiting_to_start
from rmctl.controllers.workloads.rollout.spec_fields import (
    changed_fields,
    entries,
)
from rmctl.controllers.workloads.rollout.version_records import describe_failure
from rmctl.resources.commands import command
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.rollout import Restart
from rmctl.resources.kinds.template import Template
from rmctl.resources.merge import same
from rmctl.resources.names import Ref
from rmctl.resources.records.images import name_of
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import generations, managed_fields
from rmctl.store.specs.generations import Deleted, Generation


@dataclass(frozen=True)
class Subject:
    """The resource to undo, which is either `live` or `deleted`. `named` holds all the resources of the request."""

    request: UndoRequest
    named: Collection[Ref]
    live: AnyResource | None
    deleted: Deleted | None
    history: Sequence[Generation]

    def step_to(self, target: Generation) -> UndoStep:
        return UndoStep(self.request.ref, self.live, self.deleted, target)


def choose_steps(tx: Tx, request: UndoRequest, named: Collection[Ref]) -> list[UndoStep]:
    """Choose the resources to revert, and their generations. Raises a problem if there are none."""
    ref = request.ref
    check_kind(ref)
    live = resources.find(tx, ref)
    deleted = generations.find_deleted(tx, ref) if live is None else None
    found = live if live is not None else deleted
    if found is None:
        raise Problem(404, "NotFound", f"{not_found(ref).message}, and was not deleted within the last day", ref=ref)
    current = found.generation
    if request.expected_generation is not None and (live is None or request.expected_generation != current):
        state = f"is now at generation {current}" if live is not None else "has been deleted"
        raise conflict(ref, f"{state}, so it was not reverted", hint=command("history", ref))
    subject = Subject(request, named, live, deleted, generations.of(tx, found.uid))
    return next(steps for rule in TARGETS if (steps := rule(tx, subject)) is not None)


def _to_requested(tx: Tx, subject: Subject) -> list[UndoStep] | None:
    request, live, history = subject.request, subject.live, subject.history
    if request.to is None:
        return None
    target = _generation_by_number(request.ref, history, request.to, None if live is None else live.generation)
    step = replace(subject.step_to(target), restart=_restart_after(tx, live, target))
    if request.automatic and isinstance(live, Bundle | NodeService | Template):
        applied = {str(field) for field in changed_fields(target.document, live.document)} - set(request.kept)
        by_field = replace(step, fields=tuple(sorted(applied)))
        if VersionHistory.read(tx, live).list_obstacles(target):
            return [_skipping_failure(tx, by_field)]
        if (finished := _find_before_unfinished(history, target)) is not None:
            warning = f"skipping generation {target.number}, which was replaced before it became ready"
            return [_skipping_failure(tx, _going_back(by_field, finished, warning))]
        step = by_field if request.kept else step
    step = _warning_of_failure(tx, step)
    return [replace(step, warnings=(*step.warnings, *_describe_kept_images(step)))]


def _to_deleted(_tx: Tx, subject: Subject) -> list[UndoStep] | None:
    return [subject.step_to(subject.history[0])] if subject.live is None else None


def _to_before_deletion(tx: Tx, subject: Subject) -> list[UndoStep] | None:
    live = subject.live
    if live is None or live.deletion_timestamp is None:
        return None
    if not hooks_of(live.ref.kind).revivable:
        raise being_deleted(live.ref, live.deletion_timestamp)
    return [subject.step_to(current_generation(tx, live, subject.history))]


def _to_last_good_tiers(tx: Tx, subject: Subject) -> list[UndoStep] | None:
    live = subject.live
    if not isinstance(live, Pool) or (good := find_last_good_tiers(live, subject.history)) is None:
        return None
    return [subject.step_to(replace(good, owners=managed_fields.everything(tx, live.uid)))]


def _to_before_cause(tx: Tx, subject: Subject) -> list[UndoStep] | None:
    assert subject.live is not None
    reversals = find_reversals(tx, subject.live, subject.named, automatic=subject.request.automatic)
    if reversals is None:
        return None
    return [_skipping_failure(tx, _step_of(tx, reversal)) for reversal in reversals]


def _to_newest_ready(tx: Tx, subject: Subject) -> list[UndoStep]:
    """Go back to the newest generation that became ready, was not undone, and differs from the current spec.

    If none became ready, fall back to one that was only waiting: a pipeline is not ready until its last step starts.
    If there is none either, a user can only mean a change of `endDateTime`.
    """
    live, history, automatic = subject.live, subject.history, subject.request.automatic
    assert live is not None
    earlier = [generation for generation in history if generation.number < live.generation]
    if not earlier:
        raise conflict(live.ref, "has no earlier generation")
    scaled = ScaledCounts.read(tx, live, history)
    steps = (UndoStep(live.ref, live, None, other, scaled=scaled) for other in earlier)
    different = [step.target for step in steps if _is_different(tx, step, history)]
    candidates = [other for other in different if other.undone_at is None]
    ready = (other for other in candidates if other.ready_at is not None)
    waiting = (other for other in candidates if is_waiting_to_start(live.ref.kind, other.reason))
    if (target := next(ready, None) or next(waiting, None)) is not None:
        return [_skipping_failure(tx, UndoStep(live.ref, live, None, target, scaled=scaled))]
    if isinstance(live, Bundle) and not automatic and (target := find_later_end(live, earlier)) is not None:
        return [_skipping_failure(tx, UndoStep(live.ref, live, None, target, keeps_fields=False))]
    raise _no_target(live, earlier, different, automatic=automatic)


TARGETS = (_to_requested, _to_deleted, _to_before_deletion, _to_last_good_tiers, _to_before_cause, _to_newest_ready)


def _generation_by_number(ref: Ref, history: Sequence[Generation], number: int, current: int | None) -> Generation:
    if number == current:
        raise conflict(ref, f"is already at generation {number}")
    target = next((generation for generation in history if generation.number == number), None)
    if target is None:
        others = ", ".join(str(generation.number) for generation in history if generation.number != current)
        raise conflict(ref, f"generation {number} is not in the history; available generations: {others or 'none'}")
    return target


def _restart_after(tx: Tx, live: AnyResource | None, target: Generation) -> Restart | None:
    """Return the restart that is being rolled out, if it was requested after the target generation."""
    cause = find_current_cause(tx, live) if isinstance(live, Bundle | NodeService) else None
    restart = None if cause is None else cause.restart
    return restart if restart is not None and target.number < restart.generations[0] else None


def _step_of(tx: Tx, reversal: Reversal) -> UndoStep:
    live = resources.find(tx, reversal.ref)
    if live is None or live.deleting:
        return choose_steps(tx, UndoRequest(reversal.ref), ())[0]
    target = _generation_by_number(live.ref, generations.of(tx, live.uid), reversal.to, live.generation)
    return UndoStep(live.ref, live, None, target, reversal.fields, reversal.restart)


def _skipping_failure(tx: Tx, step: UndoStep) -> UndoStep:
    """Go further back if the step's target is marked as failed, provided that there is an unmarked generation."""
    if step.live is None or step.live.deleting:
        return step
    versions, skipped = VersionHistory.read(tx, step.live), step.target
    if not (obstacles := versions.list_obstacles(skipped)):
        return step
    target = versions.find_fallback(generations.of(tx, step.live.uid), skipped.number, obstacles)
    if target is None:
        return _warning_of_failure(tx, step)
    warning = f"skipping generation {skipped.number}, which is marked as failed: {describe_failure(obstacles[0])}"
    return _going_back(step, target, warning, failed={record.entry for record in obstacles})


def _find_before_unfinished(history: Sequence[Generation], target: Generation) -> Generation | None:
    """If `target` was replaced during its rollout or its guard, return the generation that it was to replace."""
    for generation in (each for each in history if each.number <= target.number):
        if generation.ready_at is not None or generation.repeats is not None:
            return None if generation is target else generation
        if generation.guard is None and generation.reason != "RollingOut":
            break
    return None


def _going_back(step: UndoStep, target: Generation, warning: str, failed: Collection[str] = ()) -> UndoStep:
    """Give the step an earlier target. `failed` names the entries for which its own is skipped."""
    fields, skipped = step.fields, step.target
    if fields is not None:
        # Removing a working entry that came with the skipped version would stop it, and could delete its data.
        added = entries("", skipped.document).keys() - entries("", target.document).keys()
        kept = added.difference(failed)
        further = (field for field in changed_fields(target.document, skipped.document) if field.entry not in kept)
        fields = tuple(sorted({*fields, *(str(field) for field in further if not field.is_separable)}))
    return replace(step, target=target, fields=fields, warnings=(warning,))


def _describe_kept_images(step: UndoStep) -> Iterator[str]:
    """An undo leaves an unchanged entry running, even if a completed restart has given it another image."""
    if step.restart is not None or not isinstance(step.live, Bundle | NodeService):
        return
    earlier = {(pin.entry, pin.version): pin.digest for pin in step.target.images}
    for pin in step.live.status.images:
        if pin.digest and (digest := earlier.get((pin.entry, pin.version))) not in (None, pin.digest):
            remedy = f"for that of generation {step.target.number}, apply `image: {name_of(pin.image)}@{digest}`"
            yield f"{pin.entry} keeps the image that a restart has given it; {remedy}"


def _warning_of_failure(tx: Tx, step: UndoStep) -> UndoStep:
    failure = None if step.live is None else VersionHistory.read(tx, step.live).find_failure(step.target.number)
    if failure is None:
        return step
    return replace(step, warnings=(f"generation {step.target.number} is marked as failed: {failure}",))


def _is_different(tx: Tx, step: UndoStep, history: Sequence[Generation]) -> bool:
    """A change that is kept with a note counts until an undo has shown the note.

    Someone who undoes a rotated password should learn that it stays, and not get an older release instead.
    """
    assert step.live is not None
    spec, _, notes = revert_spec(tx, step)
    is_noted = any(later.repeats is not None for later in history if later.number > step.target.number)
    return not same(spec, step.live.document) or (bool(notes) and not is_noted)


def _no_target(
    live: AnyResource, earlier: Sequence[Generation], different: Sequence[Generation], *, automatic: bool
) -> Problem:
    if not different and not same(undone_fields(earlier[0].document), undone_fields(live.document)):
        fields = changed_fields(earlier[0].document, live.document)
        kept, rule = ", ".join(sorted(map(str, fields))), "which an undo keeps"
        if all(field.name == "endDateTime" for field in fields):
            rule = "which an automatic undo keeps" if automatic else "and an undo never brings an end forward"
        if any(field.name == "count" for field in fields):
            rule = "and an undo keeps a count that a scaler has raised from zero"
        problem = f"differs from generation {earlier[0].number} only in {kept}, {rule}"
        return conflict(live.ref, problem, hint=command("edit", live.ref))
    hint = f"{command('history', live.ref)}, then {command('undo', live.ref, '--to', 'GENERATION')}"
    previous = next(iter(different), None)
    if previous is not None and previous.undone_at is None:
        undo = command("undo", live.ref, "--to", str(previous.number))
        hint = f"to revert to the previous spec anyway: {undo}; to list the others: {command('history', live.ref)}"
    return conflict(
        live.ref,
        "has no generation to revert to: each earlier one is identical, never became ready, or was undone",
        hint=hint,
    )
