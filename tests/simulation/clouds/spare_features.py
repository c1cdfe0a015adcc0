"""The `spares` group of `everything`: a spare pool, jobs that fail wherever they go, and outages that hit spares."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from tests.simulation import stories
from tests.simulation.model.hardware import LARGE
from tests.simulation.workloads.features import Feature, register
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.clouds.cloud_mix import CloudMix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
FAILING_SECONDS = 50.0
"""Long enough for four attempts."""


@register(TRAITS, 1.0)
def two_spares(mix: CloudMix) -> None:
    mix.limits["machinesPerJobPerHour"] = mix.pick(1, 2, 2)
    shape = {"instanceType": LARGE.name, "region": mix.tiers[0]["region"]}
    create = partial(stories.put, Ref("spare-pool", "local"), {"pool": "local", "targetCount": 2, "shape": shape})
    mix.later(partial(stories.write, mix.world, create), seconds=0.0)


@register(TRAITS, 0.9)
def prefer_spare(mix: CloudMix) -> None:
    mix.web["requirements"]["onRuntimeFailure"] = "preferSpare"


@register(ACTIONS, 1)
def mistyped_command(mix: CloudMix) -> None:
    _run_failing_job(mix, {"mistyped": True})


@register(ACTIONS, 1)
def crash_on_spares(mix: CloudMix) -> None:
    _run_failing_job(mix, {"exits": 0.5})


def _run_failing_job(mix: CloudMix, parameters: Document) -> None:
    """The job is too large for the fixed nodes."""
    ref = Ref("bundle", f"failing{mix.next_version()}", "default")
    needs = {"requiredCapacity": 3, "onRuntimeFailure": "preferSpare", "essential": False}
    entry = a_job_entry("failing", requirements=needs, parameters={"version": 0, **parameters})
    mix.apply_manifest(ref, a_bundle(entry))
    mix.later(partial(stories.write, mix.world, partial(stories.delete, ref)), FAILING_SECONDS)


@register(ACTIONS, 1)
def silent_spares(mix: CloudMix) -> None:
    """The spares are cut off together with one other node, for long enough to be lost."""
    world, spares = mix.world, mix.world.watcher.spares.unused()
    other = mix.pick(*(node for node in world.nodes if node.name not in spares))
    seconds = world.lost_seconds + 15
    for node in [node for node in world.nodes if node.name in spares or node is other]:
        node.link.cut()
        mix.later(node.link.restore, seconds)
    world.disturb(seconds)
