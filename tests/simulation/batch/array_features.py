"""Arrays, for the `batch` profile."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


def _entry(mix: Mix) -> Document:
    return next(entry for entry in mix.bundle["jobs"] if "tasks" in entry)


@register(TRAITS, 0.6)
def array(mix: Mix) -> None:
    """Short tasks are sent in batches, and a slow one among them makes its slot return the rest."""
    seconds, total = mix.pick((0.25, 80), (3, 12), (10, 5))
    script = {"seconds": seconds, "flaky": 1, "slow": 9, "fails": mix.pick(2, -1)}
    tasks = {"total": total, "retries": mix.pick(0, 1, 2)}
    mix.updated.append(mix.add_entry("sweep", tasks=tasks, parameters=script, **mix.pick({}, {"count": 2})))


@register(ACTIONS, 2, requires=("array",))
def add_tasks(mix: Mix) -> None:
    _entry(mix)["tasks"]["total"] += 4
    mix.apply()


@register(ACTIONS, 1.5, requires=("array",))
def change_task_count(mix: Mix) -> None:
    _entry(mix)["count"] = mix.pick(1, 3)
    mix.apply()


@register(ACTIONS, 2, requires=("array",))
def retry_failed_tasks(mix: Mix) -> None:
    mix.patch_job(lambda now: {"retriedAt": rfc3339(now)}, where=lambda job: job.spec.tasks is not None)


@register(ACTIONS, 1.5, requires=("array",))
def rerun_all_tasks(mix: Mix) -> None:
    mix.patch_job(lambda now: {"rerunAt": rfc3339(now)}, where=lambda job: job.spec.tasks is not None)


@register(ACTIONS, 2, requires=("array",))
def kill_slot(mix: Mix) -> None:
    if (running := mix.pick_process(entry="sweep")) is not None:
        machine, process = running
        machine.end(process, "exited", signal=9)
