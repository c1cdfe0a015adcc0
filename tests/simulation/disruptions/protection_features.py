"""Protection of the bundle or of single jobs, for the `protection` group."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.workloads import features
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE

if TYPE_CHECKING:
    from tests.simulation.storage.volume_mix import VolumeMix
    from tests.simulation.workloads.mix import Mix

ACTIONS: list[Feature] = []


@register(ACTIONS, 1)
def protect_something(mix: Mix) -> None:
    """Protect the bundle, or a few of the running jobs of any bundle."""
    jobs = mix.world.watcher.jobs
    running = [jobs[process.facts.uid].ref for process in mix.world.processes() if process.facts.uid in jobs]
    refs = [ref for ref in running if mix.pick(True, False)] if mix.pick(True, True, False) else []
    _protect(mix, refs or [BUNDLE])


def _protect(mix: Mix, refs: list[Ref]) -> None:
    """The run does not settle before the protection has ended."""
    seconds = mix.pick(20, 45, 45)
    stories.write(mix.world, partial(_annotate, refs, seconds))
    mix.world.run_fault("protection", partial(mix.world.scheduler.sleep, seconds))


def _protect_only(mix: Mix, entry: str) -> None:
    everything = [BUNDLE, *(job.ref for job in mix.world.watcher.jobs.values())]
    stories.write(mix.world, partial(_annotate, everything, 0))
    _protect(mix, [job.ref for job in mix.world.watcher.jobs.values() if job.spec.entry == entry])


def _annotate(refs: list[Ref], seconds: int, tx: Tx) -> None:
    for ref in refs:
        if (resource := resources.find(tx, ref)) is not None and not resource.deleting:
            annotations = {**resource.annotations, PROTECTED_UNTIL: rfc3339(int(tx.now) + seconds)}
            resources.replace(tx, resource, annotations=annotations)


@register(ACTIONS, 4)
def disrupt_protected(mix: Mix) -> None:
    """The protection arrives before the disruption, or just after it."""
    steps = [protect_something, mix.pick(features.good_update, features.good_update, features.drain, features.migrate)]
    for step in mix.pick(steps, steps, steps[::-1]):
        step(mix)
        mix.world.scheduler.sleep(mix.pick(0.0, 0.5, 2.0))


@register(ACTIONS, 8, requires=("bystander",))
def update_beside_protected(mix: Mix) -> None:
    """The update does not concern the protected job, but a planned switch would."""
    _protect_only(mix, "side")
    mix.release()


@register(ACTIONS, 8, requires=("private",))
def move_volume_beside_protected(mix: VolumeMix) -> None:
    """The protected job does not mount the volume, but shares a network with a job that does."""
    _protect_only(mix, "web")
    mix.begin("move")
