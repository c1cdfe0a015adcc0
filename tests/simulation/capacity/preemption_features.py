"""A fleet that preemptible jobs keep full, for the `preemption` group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.controllers.fleet import drains
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.workloads.features import Feature, register
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
PATIENT_DRAIN_MS = 40_000


@register(TRAITS, 1.0)
def backfill(mix: Mix) -> None:
    mix.pool["queue"] = mix.pool.get("queue", {}) | {"backfill": True}


@register(TRAITS, 0.25)
def preemptible_web(mix: Mix) -> None:
    mix.web["preemptible"] = True


def fill_the_fleet(mix: Mix) -> None:
    """Submit one preemptible job for the free capacity of each machine, largest first so that each one fits."""
    world = mix.world
    claims = world.watcher.allocations.values()
    used = {node.name: sum(claim.capacity_milli for claim in claims if claim.node == node.name) for node in world.nodes}
    free = (world.capacity_of(name) - milli for name, milli in used.items() if world.node(name).has_driver("process"))
    for milli in sorted(filter(None, free), reverse=True):
        _submit(mix, "filler", max(milli, 100) / 1000, preemptible=True, parameters={})
        world.scheduler.sleep(0.5)
    world.scheduler.sleep(2.0)
    if world.machines.cloud is not None or mix.pick(True, True, False):
        urgent_job(mix)


def _submit(mix: Mix, name: str, vcpu: float, **fields: object) -> None:
    entry = a_job_entry(name, requirements={"requiredCapacity": vcpu, "essential": False}, **fields)
    mix.apply_manifest(Ref("bundle", f"{name}{mix.next_version()}", "default"), a_bundle(entry))


@register(ACTIONS, 4)
def urgent_job(mix: Mix) -> None:
    """An elastic pool launches an instance rather than preempt, so there the job is pinned to a filler's node."""
    filler = None if mix.world.machines.cloud is None else mix.pick_process(entry="filler")
    vcpu, pin = mix.pick(1, 2), {}
    if filler is not None:
        vcpu, pin = filler[1].command.capacity_milli / 1000, {"node": filler[0].name}
    _submit(mix, "urgent", vcpu, runToCompletion=True, parameters={"exits": 6, "code": 0}, **pin)


@register(ACTIONS, 3)
def drain_into_fillers(mix: Mix) -> None:
    if (running := mix.pick_process(entry="web")) is None:
        return
    node = running[0].name

    def request(tx: Tx) -> None:
        if resources.contains(tx, Ref("node", node)):
            drains.request(tx, node, {"timeoutMs": PATIENT_DRAIN_MS, "whenEmpty": "keep"})

    mix.world.client.write(request)
    mix.later(lambda: mix.movers.uncordon(node), seconds=PATIENT_DRAIN_MS / 1000)
    mix.world.scheduler.sleep(mix.pick(0.0, 20.0))


@register(ACTIONS, 3)
def grow_into_fillers(mix: Mix) -> None:
    mix.web["requirements"]["requiredCapacity"] += 0.5
    mix.apply()
