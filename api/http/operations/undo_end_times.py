"""Chooses the previous `endDateTime` that an undo restores if it has nothing else to revert."""

from __future__ import annotations

import math
from collections.abc import Sequence

from rmctl.controllers.workloads.rollout.spec_fields import changed_fields
from rmctl.resources.instants import timestamp
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.store.specs.generations import Generation


def find_later_end(live: Bundle, earlier: Sequence[Generation]) -> Generation | None:
    """Return the newest generation that differs only in its ends and was not undone, unless a job would end sooner."""
    for generation in earlier:
        changed = {field.name for field in changed_fields(generation.document, live.document)}
        if changed == {"endDateTime"} and generation.undone_at is None:
            old = BundleSpec.model_validate(generation.document)
            ends_sooner = any(_end(old, job.job_name) < _end(live.spec, job.job_name) for job in old.jobs)
            return None if ends_sooner else generation
    return None


def _end(spec: BundleSpec, entry: str) -> float:
    end = spec.end_of(entry)
    return math.inf if end is None else timestamp(end)
