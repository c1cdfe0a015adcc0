"""The features that every run of `everything` has, whichever groups it draws: moves, faults and a plain update."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.model.machine import always_exits
from tests.simulation.rollouts.advice_mix import TEMPLATE
from tests.simulation.workloads import features
from tests.simulation.workloads.features import register
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import POOL

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix
    from tests.simulation.workloads.mix import Mix

SHARED_ACTIONS = ("good_update", "drain", "interrupt", "migrate", "unready", "crash", "lost_node", "restart_job")
TRAITS = [trait for trait in features.TRAITS if trait.name in ("count", "image", "final_drain")]
ACTIONS = [action for action in features.ACTIONS if action.name in SHARED_ACTIONS]


@register(TRAITS, 0.5)
def bystander(mix: Mix) -> None:
    """A service that no release changes."""
    mix.add_entry("side", parameters={})


@register(TRAITS, 0.5)
def template(mix: EverythingMix) -> None:
    mix.template = {"env": {"RELEASE": "0"}}
    mix.web["template"] = TEMPLATE.name


@register(ACTIONS, 6)
def short_silence(mix: Mix) -> None:
    """A node with jobs goes silent, but returns before it is lost. An update may arrive before or during that."""
    if (running := mix.pick_process(entry=mix.pick("web", None))) is None:
        return
    world, link = mix.world, mix.world.node(running[0].name).link
    link.cut()
    world.disturb()
    mix.later(link.restore, seconds=world.silent_seconds + mix.pick(3, 7))
    if mix.pick(True, False):
        world.scheduler.sleep(mix.pick(0.0, world.silent_seconds + 1))
        mix.release()


@register(ACTIONS, 6, requires=("template",))
def delete_template(mix: EverythingMix) -> None:
    """The bundle's spec can no longer be expanded, and its jobs then fail or move."""
    world = mix.world
    stories.write(world, lambda tx: stories.delete(TEMPLATE, tx))
    world.scheduler.sleep(1.0)
    running = mix.pick_process(entry="web")
    if running is not None and mix.pick(True, False):
        link = world.node(running[0].name).link
        link.cut()
        world.disturb()
        mix.later(link.restore, seconds=mix.pick(50.0, 80.0))
        world.scheduler.sleep(mix.pick(45.0, 78.0))
    elif running is not None:
        mix.movers.drain([running[0].name])
        mix.later(lambda: mix.movers.uncordon(running[0].name), seconds=25.0)
        world.scheduler.sleep(25.0)
    assert mix.template is not None
    await_deletion(mix, TEMPLATE)
    mix.apply_manifest(TEMPLATE, mix.template)


def calm_down(mix: Mix) -> None:
    """A preview foresees neither a crash nor the planner, so replace a broken release and turn the planner off."""

    def write(tx: Tx) -> None:
        pool = resources.get(tx, POOL)
        resources.replace(tx, pool, document=pool.document | {"disruption": {"maxMoving": 3}})

    stories.write(mix.world, write)
    if any(always_exits(job.spec) for job in mix.world.watcher.jobs.values() if job.spec.entry == "web"):
        stories.write(mix.world, _clear_protection)
        mix.release()


def _clear_protection(tx: Tx) -> None:
    bundle = resources.get(tx, BUNDLE)
    if PROTECTED_UNTIL in bundle.annotations:
        resources.replace(tx, bundle, annotations={})


def await_deletion(mix: Mix, ref: Ref) -> None:
    def is_deleting(tx: Tx) -> bool:
        resource = resources.find(tx, ref)
        return resource is not None and resource.deleting

    while mix.world.client.write(is_deleting) is not False:
        mix.world.scheduler.sleep(1.0)
