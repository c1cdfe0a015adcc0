"""Job settings that are accepted with a warning."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.write_rules.hooks import admit
from rmctl.resources.names import Ref
from tests.support.admission_cluster import FakeCluster, an_entry, spec_of

ENV = {"env": {"CUDA_VISIBLE_DEVICES": "0"}}
EFFECTS = {
    "CUDA_VISIBLE_DEVICES": "ignored on nodes with GPUs unless the job has one",
    "NVIDIA_VISIBLE_DEVICES": "ignored on nodes with GPUs, where rmctl sets it to the job's GPUs",
}
KNOWN = FakeCluster(templates={("default", "cuda"): ENV}, secrets=frozenset({("default", "gpus", "ids")}))


def warnings_of(kind: str, spec: dict[str, Any]) -> list[str]:
    return admit(Ref(kind, "x", "default"), spec_of(kind, spec), KNOWN)


def a_bundle(**fields: Any) -> dict[str, Any]:
    return {"pool": "local", "jobs": [an_entry(**fields)]}


@pytest.mark.parametrize(
    ("kind", "spec", "field"),
    [
        ("bundle", a_bundle(count=3, **ENV), "spec.jobs[0].env.CUDA_VISIBLE_DEVICES"),
        ("bundle", a_bundle(template="cuda"), "spec.jobs[0].env.CUDA_VISIBLE_DEVICES"),
        (
            "bundle",
            a_bundle(secretEnv={"NVIDIA_VISIBLE_DEVICES": {"secret": "gpus", "key": "ids"}}),
            "spec.jobs[0].secretEnv.NVIDIA_VISIBLE_DEVICES",
        ),
        ("template", ENV, "spec.env.CUDA_VISIBLE_DEVICES"),
        ("node-service", {"pool": "local", "job": {"command": ["true"], **ENV}}, "spec.job.env.CUDA_VISIBLE_DEVICES"),
    ],
)
def test_setting_a_gpu_variable_gets_one_warning(kind: str, spec: dict[str, Any], field: str) -> None:
    effect = EFFECTS[field.rpartition(".")[2]]
    assert warnings_of(kind, spec) == [f"{field}: {effect}; request GPUs in requirements.devices"]


AMONG = "the job's 2 GPUs (0 to 1)"
REPLACED = "replaced with all of the job's GPUs, because it is not a list of their indices (0 to 1) or UUIDs; remove it"
UNKNOWN = f"counts among {AMONG}, and may select fewer; remove it to use them all"


@pytest.mark.parametrize(
    ("value", "fields", "expected"),
    [
        ("1,0", {}, None),
        ("0", {}, f"selects 1 of {AMONG}; remove it to use them all, or request fewer"),
        ("-1", {}, f"selects none of {AMONG}; remove it to use them all, or request fewer"),
        ("2,3", {}, REPLACED),
        ("${param.ids}", {"parameters": {"ids": "2,3"}}, REPLACED),
        ("${param.ids}", {"parameters": {"ids": "2,3"}, "tasks": {"matrix": {"ids": [0, 1]}}}, UNKNOWN),
        ("${task.index}", {"tasks": 2}, UNKNOWN),
        (
            "GPU-0123abcd",
            {},
            f"replaced with all of the job's GPUs unless it is given these UUIDs; use indices among {AMONG}",
        ),
    ],
)
def test_a_selection_gets_a_warning_unless_it_selects_the_jobs_gpus(value, fields, expected):
    requirements = {"requiredCapacity": 1, "requiredGpuCapacity": 0.5, "devices": [{"class": "gpu", "count": 1}]}
    bundle = a_bundle(env={"CUDA_VISIBLE_DEVICES": value}, requirements=requirements, **fields)
    assert warnings_of("bundle", bundle) == ([f"spec.jobs[0].env.CUDA_VISIBLE_DEVICES: {expected}"] if expected else [])


def test_fewer_cores_than_capacity_get_a_warning() -> None:
    def with_cores(cores: int) -> list[str]:
        return warnings_of("bundle", a_bundle(requirements={"requiredCapacity": 2, "requiredCores": cores}))

    warning = (
        "spec.jobs[0].requirements.requiredCores: the job is pinned to 1 core, so it cannot use the 2 vCPU of "
        "requiredCapacity; raise requiredCores, or remove it"
    )
    assert [with_cores(cores) for cores in (0, 1, 2)] == [[], [warning], []]
