"""Traits and invariants of a tier's rollout, for the `planner` workload.

- The planner gives a bad image at most one instance per tier before the halt, if it fails within the proving time.
- If the image breaks only some programs, only one of their jobs crashes, only once, and all of them end up running.
- Jobs that fit a smaller type end up on it, and a job that fell back to on-demand returns to spot.
- A replacement either finishes or is reported as stalled.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.providers.machines.cloud import NODE_TAG
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.drain import DRAIN_LABEL
from rmctl.store import resources
from tests.simulation.clouds.cloud_mix import TIMEOUTS
from tests.simulation.model.hardware import LARGE, REGIONS, SMALL, InstanceType, zones_of
from tests.simulation.model.machine import Machine, Process
from tests.simulation.promises import NotServing, WrongStop
from tests.simulation.workloads.features import Feature, register
from tests.support.builders import POOL

if TYPE_CHECKING:
    from tests.simulation.planning.improvement_mix import ImprovementMix

TRAITS: list[Feature] = []
BAD = "ami-bad-"
IDLE_SECONDS = 10.0
PAUSES = (301.0, HOUR + 1, 301.0)
"""A canary's proving time, a moved job's rest, and the time until an obstacle is a stall."""


class CloudProcess(NamedTuple):
    request: MachineRequest
    machine: Machine
    process: Process


def draw(mix: ImprovementMix) -> None:
    for trait in TRAITS:
        if mix.world.traits.select(trait.name, trait.weight):
            mix.finales.append(partial(mix.use, trait))


@register(TRAITS, 0.4)
def bad_image(mix: ImprovementMix) -> None:
    """Some time into a job's run on the new image, it crashes or its machine freezes. Then the change is reverted."""
    world, good, lifetime = mix.world, _pool(mix).document["tiers"], mix.pick(8.0, 40.0, 40.0)
    freezes = world.traits.select("freezing_image", 1.0) and mix.pick(True, False)
    frozen = []
    mix.laws.is_load_constant = False
    for _ in range(2):  # each needs an instance of its own, so free capacity cannot hide a second replacement
        mix.add_bundle(mix.late, 3, migrationStrategy="overlap")
        mix.apply_manifest(*list(mix.late.items())[-1])
    world.disturb(IDLE_SECONDS)
    world.scheduler.sleep(IDLE_SECONDS)
    _set_images(mix, BAD)
    given: dict[str, set[str]] = defaultdict(set)
    for _ in range(int(lifetime + (world.lost_seconds if freezes else 0)) + 20):
        world.disturb()
        world.scheduler.sleep(1.0)
        bad = {each.tags[NODE_TAG] for each in mix.cloud.live_instances if each.request.image.startswith(BAD)}
        for move in mix.laws.migrations.values():
            if DRAIN_LABEL in move.labels and (node := move.spec.target_node_id) in bad:
                given[node.rpartition("-")[0]].add(node)
        for tier, nodes in given.items():
            if len(nodes) > 1:
                world.fail(f"the planner moves jobs to several instances of {tier} with a bad image: {sorted(nodes)}")
        for agent in (agent for agent in world.nodes if agent.name in bad):
            doomed = [each for each in agent.machine.alive() if world.scheduler.monotonic >= each.began + lifetime]
            if freezes and doomed:
                agent.link.cut()
                frozen.append(agent)
                continue
            for process in doomed:
                agent.machine.end(process, "exited", code=1)
    for agent in dict.fromkeys(frozen):
        agent.link.restore()
    world.counts["bad images halted"] += _stall(mix) == "RolloutFailed"
    mix.update_pool(tiers=good)
    _check_finished_or_stalled(mix)


@register(TRAITS, 0.3)
def blocked_replacement(mix: ImprovementMix) -> None:
    """The tiers get a new image while one bundle is protected."""
    if not any(job.status.deferred for job in mix.world.watcher.jobs.values()):  # or that change would wait for a day
        mix.protect(mix.pick(*mix.small or mix.manifests), 86_400)
    mix.laws.is_load_constant = False
    _set_images(mix, "ami-next-")
    _check_finished_or_stalled(mix)


@register(TRAITS, 0.25)
def bad_program(mix: ImprovementMix) -> None:
    """The new image suits the job that moves first, and crashes the later ones."""
    world, lifetime, crashes = mix.world, mix.pick(8.0, 40.0), []
    tier = _own_tier("programs", LARGE)
    _put_tiers(mix, "outdated", tier)
    _, *victims = [_run(mix, "programs", 3) for _ in range(mix.pick(2, 3))]
    _put_tiers(mix, "outdated", tier | {"machine": tier["machine"] | {"image": f"{BAD}programs"}})

    def crash_victims() -> bool:
        """Return True while the clock must not skip ahead, which would let a doomed job pass its proof."""
        doomed = [each for each in _processes(mix, victims) if each.request.image.startswith(BAD)]
        for _, machine, process in doomed:
            if world.scheduler.monotonic >= process.began + lifetime:
                machine.end(process, "exited", code=1)
                crashes.append(process.command.job)
        if len(crashes) > 1:
            world.fail(WrongStop(f"a bad image crashes more than one job, or one job twice: {crashes}"))
        return bool(doomed) and len(crashes) < 2

    _let_the_planner_finish(mix, crash_victims)
    world.counts["bad programs halted"] += len(crashes)
    if len(_processes(mix, victims)) != len(victims):
        world.fail(NotServing(f"a bad image has left one of {victims} down"))
    if len(bad := [each.id for each in mix.cloud.live_instances if each.request.image == f"{BAD}programs"]) > 1:
        world.fail(f"several instances are left with a bad image: {bad}")
    _put_tiers(mix, "outdated", tier)
    _let_the_planner_finish(mix)


@register(TRAITS, 0.15)
def smaller_type(mix: ImprovementMix) -> None:
    _put_tiers(mix, "outdated", _own_tier("shrinking", LARGE))
    bundles = [_run(mix, "shrinking", mix.pick(1.5, 2)) for _ in range(2)]
    _put_tiers(mix, "outdated", _own_tier("shrinking", SMALL))
    _let_the_planner_finish(mix)
    if (types := [each.request.instance_type for each in _processes(mix, bundles)]) != [SMALL.name] * 2:
        mix.world.fail(f"two jobs that fit {SMALL.name} have ended up on {types}")


@register(TRAITS, 0.25)
def spot_restocked(mix: ImprovementMix) -> None:
    spot = _own_tier("market", SMALL) | {"name": "market-spot", "launchMode": "spot"}
    _put_tiers(mix, "spot", spot, _own_tier("market", LARGE))
    mix.cloud.refused_types[spot["region"], SMALL.name] = "NO_CAPACITY"
    bundle = _run(mix, "market", 1)
    for pause in PAUSES[: mix.pick(0, 2)]:
        mix.world.scheduler.offset += pause
        _idle(mix)
    mix.cloud.refused_types.clear()
    _let_the_planner_finish(mix)
    is_held = any(job.status.phase == "pending" for job in mix.world.watcher.jobs.values())  # savings wait for them
    if (modes := [each.request.launch_mode for each in _processes(mix, [bundle])]) != ["spot"] and not is_held:
        mix.world.fail(f"spot is cheaper and in stock, but {bundle} is running on {modes}")


@register(TRAITS, 0.25)
def earlier_tier_freed(mix: ImprovementMix) -> None:
    """The earlier tier has the same price, as a reservation does, and capacity for one of the two jobs."""
    first = _own_tier("ordered", SMALL) | {"name": "ordered-first", "maxNodes": 0}
    _put_tiers(mix, "earlierTier", first, _own_tier("ordered", SMALL))
    bundles = [_run(mix, "ordered", 1.5) for _ in range(2)]
    _put_tiers(mix, "earlierTier", first | {"maxNodes": 1})
    _let_the_planner_finish(mix)
    is_held = any(job.status.phase == "pending" for job in mix.world.watcher.jobs.values())
    tiers = sorted(each.request.tier for each in _processes(mix, bundles))
    if tiers != ["ordered", "ordered-first"] and not is_held:
        mix.world.fail(f"the earlier tier has capacity for one job, but the jobs are running in {tiers}")


def _own_tier(label: str, instance_type: InstanceType) -> Document:
    """Return a tier for the jobs that select its label, so that the rest of the workload cannot excuse a failure."""
    location = {"region": REGIONS[2], "zones": list(zones_of(REGIONS[2])[:1])}
    machine = {"image": f"ami-{label}", "labels": {"for": label}}
    launch = {"machine": machine, "candidateInstanceTypes": [instance_type.declaration]}
    return {"name": label, "kind": "aws", "scaleOut": "elastic", **location, **launch, **TIMEOUTS}


def _put_tiers(mix: ImprovementMix, reason: str, *tiers: Document) -> None:
    mix.laws.is_load_constant = False
    by_name = {tier["name"]: tier for tier in (*_pool(mix).document["tiers"], *tiers)}
    mix.update_pool(tiers=list(by_name.values()), disruption=mix.disruption | {"improve": [reason]})


def _run(mix: ImprovementMix, label: str, vcpu: float) -> str:
    mix.add_bundle(mix.late, vcpu, migrationStrategy="overlap", nodeSelector=f"for={label}")
    ref, document = list(mix.late.items())[-1]
    mix.apply_manifest(ref, document)
    _idle(mix)
    return ref.name


def _processes(mix: ImprovementMix, bundles: list[str]) -> list[CloudProcess]:
    requests = {each.tags[NODE_TAG]: each.request for each in mix.cloud.live_instances}
    return [
        CloudProcess(requests[agent.name], agent.machine, process)
        for agent in mix.world.nodes
        for process in agent.machine.alive()
        if agent.name in requests and process.command.spec.bundle in bundles
    ]


def _let_the_planner_finish(mix: ImprovementMix, is_busy: Callable[[], bool] = lambda: False) -> None:
    pauses = iter(PAUSES)
    while True:
        started = _pool(mix).status.improvement.started
        _idle(mix)
        if is_busy() or mix.laws.action is not None or _pool(mix).status.improvement.started != started:
            pauses = iter(PAUSES)
        elif (pause := next(pauses, None)) is None:
            return
        else:
            mix.world.scheduler.offset += pause


def _idle(mix: ImprovementMix) -> None:
    mix.world.disturb(IDLE_SECONDS)
    mix.world.scheduler.sleep(IDLE_SECONDS)


def _set_images(mix: ImprovementMix, prefix: str) -> None:
    tiers = deepcopy(_pool(mix).document["tiers"])
    for machine in (tier["machine"] for tier in tiers if "machine" in tier):
        machine["image"] = prefix + machine["image"].removeprefix("ami-")
    mix.update_pool(tiers=tiers, disruption=mix.disruption | {"improve": ["outdated"]})


def _check_finished_or_stalled(mix: ImprovementMix) -> None:
    """Let time pass for as long as the provider still runs an old image, and the pool says nothing about it."""
    world, pauses = mix.world, iter(PAUSES)
    images = {tier.machine.image for tier in _pool(mix).spec.tiers if tier.machine is not None}
    while True:
        started = _pool(mix).status.improvement.started
        world.disturb(IDLE_SECONDS)
        world.scheduler.sleep(IDLE_SECONDS)
        old = [each.tags[NODE_TAG] for each in mix.cloud.live_instances if each.request.image not in images]
        if mix.laws.action is not None or _pool(mix).status.improvement.started != started:
            pauses = iter(PAUSES)
        elif not old or _stall(mix):
            world.counts["rollouts stalled" if old else "rollouts finished"] += 1
            return
        elif (pause := next(pauses, None)) is None:
            world.fail(f"{', '.join(old)} still run an old image, but the pool is not stalled")
            return
        else:
            world.scheduler.offset += pause


def _pool(mix: ImprovementMix):
    with mix.world.committed() as tx:
        return resources.get(tx, POOL)


def _stall(mix: ImprovementMix) -> str:
    stalled = conditions.find(_pool(mix).status.conditions, "Stalled")
    return stalled.reason if stalled is not None and stalled.status == "True" else ""
