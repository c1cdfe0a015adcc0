"""What an undo keeps of the current spec.

The spec that is written, its "except for …", its field ownership, and whether an earlier generation counts as different
all follow from `KEEPS`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rmctl.api.http.operations.undo_disconnect import find_kept_rules, with_kept_rules
from rmctl.api.http.operations.undo_migrations import find_kept_steps
from rmctl.api.http.operations.undo_step import UndoStep
from rmctl.api.http.operations.undo_values import without_retired_values
from rmctl.api.http.undo_guarding import undone_fields
from rmctl.controllers.workloads.rollout.spec_fields import (
    ALWAYS_KEPT_FIELDS,
    ONE_SHOT_FIELDS,
    SpecField,
    changed_fields,
    entries,
    reverted,
    with_current_values,
)
from rmctl.controllers.workloads.rollout.undone_restart import with_restart_time
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.merge import same
from rmctl.store.db.transaction import Tx


class Kept(NamedTuple):
    """A spec after one rule, with a note on each thing that the user may not expect it to keep."""

    spec: Document
    notes: tuple[str, ...] = ()


class Reverted(NamedTuple):
    """The spec that an undo writes, and the fields in which it differs from the target generation."""

    spec: Document
    kept: frozenset[SpecField]
    notes: tuple[str, ...]


def revert_spec(tx: Tx, step: UndoStep) -> Reverted:
    spec, live = step.target.document, step.live
    if live is not None and step.fields is not None:
        spec = reverted(live.document, spec, step.fields)
    notes: list[str] = []
    for keep in KEEPS:
        spec, added = keep(tx, step, spec)
        notes += added
    return Reverted(spec, changed_fields(step.target.document, spec), tuple(notes))


def keeping_less(step: UndoStep) -> UndoStep | None:
    """Return the step to try if this one is invalid, since a field that it keeps may need one that it reverts."""
    if step.fields is not None:
        return replace(step, fields=None)
    return replace(step, keeps_fields=False) if step.keeps_fields else None


def keep_requests(_tx: Tx, step: UndoStep, spec: Document) -> Kept:
    """An earlier request, such as a restart, must not be repeated."""
    if step.live is None:
        return Kept(spec)
    spec = undone_fields(spec) | {key: value for key, value in step.live.document.items() if key in ONE_SHOT_FIELDS}
    return Kept(spec if step.restart is None else with_restart_time(spec, step.restart.restores))


def keep_end_times(_tx: Tx, step: UndoStep, spec: Document) -> Kept:
    if not isinstance(step.live, Bundle) or not step.keeps_fields or step.fields is not None:
        return Kept(spec)
    return Kept(with_current_values(spec, step.live.document, ALWAYS_KEPT_FIELDS))


def keep_scaled_counts(_tx: Tx, step: UndoStep, spec: Document) -> Kept:
    if step.live is None or not step.keeps_fields:
        return Kept(spec)
    return Kept(step.scaled.kept_in(spec, step.live.document))


def keep_disconnect_rules(tx: Tx, step: UndoStep, spec: Document) -> Kept:
    rules = find_kept_rules(tx, step.live, spec)
    return Kept(with_kept_rules(spec, rules), tuple(rule.warning for rule in rules))


def keep_completed_steps(tx: Tx, step: UndoStep, spec: Document) -> Kept:
    """The step stays in the spec. If only one run were skipped, the next change would run the old version."""
    if not isinstance(step.live, Bundle):
        return Kept(spec)
    earlier, current = entries("", spec), entries("", step.live.document)
    found = find_kept_steps(tx, step.live, step.target.number)
    steps = {name: entry for name, entry in found.items() if earlier.get(name) != current.get(name)}
    names = [name for name, entry in steps.items() if earlier.get(name, entry) != entry]
    if not names:
        return Kept(spec)
    kept = spec | {"jobs": [steps.get(name, entry) for name, entry in earlier.items()]}
    if not same(kept, step.live.document):
        return Kept(kept)
    note = f"the undo keeps {', '.join(names)}, which has run; to run the earlier version, apply its file"
    return Kept(kept, (note,))


def keep_rotated_passwords(tx: Tx, step: UndoStep, spec: Document) -> Kept:
    spec, notes = without_retired_values(tx, step.ref, {} if step.live is None else step.live.document, spec)
    return Kept(spec, tuple(notes))


KEEPS = (
    keep_requests,
    keep_end_times,
    keep_scaled_counts,
    keep_disconnect_rules,
    keep_completed_steps,
    keep_rotated_passwords,
)
