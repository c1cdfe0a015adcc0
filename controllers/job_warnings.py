"""Warnings about job settings that are valid, but do not have the effect that they suggest."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.controllers.expansion import Expected
from rmctl.controllers.messages import counted
from rmctl.resources.kinds.job_entry import PartialRequirements, Work
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.records.gpu_variables import GPU_VARIABLES
from rmctl.resources.resource import Spec


def of_bundle(jobs: Iterable[Expected]) -> list[str]:
    """One warning per entry and field. The jobs include what their templates supply."""
    warnings = (text for job in jobs for text in _of_job(f"spec.jobs[{job.entry}]", job.spec, job.spec.requirements))
    return list(dict.fromkeys(warnings))


def of_spec(spec: Spec) -> list[str]:
    """The warnings about a template or a node service; none for other kinds."""
    match spec:
        case TemplateSpec():
            return list(_of_job("spec", spec, spec.requirements))
        case NodeServiceSpec(job=job):
            return list(_of_job("spec.job", job, job.requirements))
    return []


def _of_job(path: str, work: Work, requirements: PartialRequirements | None) -> Iterator[str]:
    for field, variables in (("env", work.env), ("secretEnv", work.secret_env)):
        for name in GPU_VARIABLES:
            if name in variables:
                yield (
                    f"{path}.{field}.{name}: ignored on nodes with GPUs, where rmctl sets it to the job's own; "
                    "request GPUs in requirements.devices"
                )
    if requirements is None:
        return
    cores, capacity = requirements.required_cores, requirements.required_capacity
    if cores and capacity and capacity > cores:
        yield (
            f"{path}.requirements.requiredCores: the job is pinned to {counted(cores, 'core')}, "
            f"so it cannot use the {capacity:g} vCPU of requiredCapacity; raise requiredCores, or remove it"
        )
