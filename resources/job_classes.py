"""Whether a job is finite work, a server, or neither. Every rule that depends on this asks here.

The class is derived and never stored: whether a job is finite can depend on the `after` of another bundle.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, auto

from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_fields.dependencies import EntryKey


class JobClass(Enum):
    FINITE = auto()
    """A run, an array, a gang, a cron job, a job with a time limit, or a step that a job awaits as `completed`."""
    SERVING = auto()
    """Any other job with a readiness probe, a route or an address."""
    PLAIN = auto()


def classify(spec: JobSpec, awaited: Collection[str]) -> JobClass:
    """`awaited` holds the entries of the job's bundle that any bundle awaits as `completed`.

    `endDateTime` does not make a job finite: a live channel has one, and must come back until then.
    """
    is_step = spec.entry in awaited and spec.restart_on != "always"
    if is_step or declares_finite(spec):
        return JobClass.FINITE
    if spec.readiness is not None or spec.routed or spec.address is not None:
        return JobClass.SERVING
    return JobClass.PLAIN


def is_finite(spec: JobSpec, awaited: Collection[str]) -> bool:
    return classify(spec, awaited) is JobClass.FINITE


def declares_finite(spec: JobSpec) -> bool:
    """Return True if the job is finite by its own spec. Use this where another bundle must have no say."""
    return spec.runs_to_completion or spec.schedule is not None


def awaited_entries(bundle: str, afters: Iterable[Mapping[str, str]]) -> frozenset[str]:
    """Return the bundle's entries that any of `afters` awaits as `completed`. A bare name is one of the bundle's."""
    keys = (EntryKey.parse(name, bundle) for after in afters for name, goal in after.items() if goal == "completed")
    return frozenset(key.entry for key in keys if key.bundle == bundle)
