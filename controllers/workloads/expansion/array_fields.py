"""Admission rules for arrays: the settings that they cannot be combined with, and the changes that they allow."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_fields.parameters import name_clash
from rmctl.resources.kinds.job_fields.tasks import change_problem
from rmctl.resources.resource import Spec
from rmctl.resources.substitution import PARAMETER, TASK_INDEX, reference_names
from rmctl.resources.validation import FieldError


def array_problems(spec: JobSpec, texts: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield (field, error) for each misuse of tasks. `texts` holds the job's strings with references, by field."""
    yield from _conflicts(spec)
    yield from _misplaced_references(spec, texts)


def _conflicts(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Report the settings that assume that the job has a single instance."""
    if spec.tasks is None:
        return
    conflicts = {
        "a backup replica (resiliencePolicy)": spec.role == "backup",
        "schedule": spec.schedule is not None,
        "co-location (coLocateWith, sameNodeDefault)": bool(spec.co_locate_with),
        "restartOn: always": spec.restart_on == "always",
        "readiness": spec.readiness is not None,
        "liveness": spec.liveness is not None,
        "requiredHostPorts": bool(spec.requirements.required_host_ports),
        "named volumes": spec.container is not None and spec.container.has_named_volumes,
    }
    yield from (("tasks", f"cannot be combined with {name}") for name, is_set in conflicts.items() if is_set)
    if clash := name_clash(sorted(spec.tasks.parameter_names | spec.parameters.keys())):
        yield "tasks", clash


def _misplaced_references(spec: JobSpec, texts: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Report references to a task's index or parameters in places where they have no value."""
    names = () if spec.tasks is None else spec.tasks.parameter_names
    per_task = {TASK_INDEX, *(f"{PARAMETER}{name}" for name in names)}
    for field, text in texts:
        for name in sorted(per_task.intersection(reference_names(text))):
            if spec.tasks is None:
                yield field, f"${{{name}}} is only available in jobs with tasks"
            elif field.startswith("files."):
                yield field, f"${{{name}}} differs between tasks, which share their files; use it in command or env"


def change_errors(spec: BundleSpec, stored: Spec | None) -> Iterator[FieldError]:
    """Report the changes that would invalidate the results of an existing job's tasks."""
    before = {entry.job_name: entry.tasks for entry in stored.jobs} if isinstance(stored, BundleSpec) else {}
    for index, entry in enumerate(spec.jobs):
        if entry.job_name in before and (problem := change_problem(before[entry.job_name], entry.tasks)):
            yield FieldError(f"spec.jobs[{index}].{problem[0]}", problem[1])
