"""The `improvements` workload: the `clouds` bundle and several small ones, in a pool with `disruption.improve`."""

from __future__ import annotations

import sys
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, get_args

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.controllers.planning.loss_forecast import decide_loss
from rmctl.controllers.planning.survival import SurvivalCheck
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_improvement import Action, Reason
from rmctl.resources.names import Ref, job_ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.clouds import cloud_features
from tests.simulation.clouds.cloud_mix import CloudMix
from tests.simulation.model.hardware import GPU, GPU_MODEL, SMALL
from tests.simulation.planning.improvement_laws import ImprovementLaws
from tests.simulation.workloads.features import register
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import POOL, a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.model.server import SimServer
    from tests.simulation.world import World

REASONS = tuple(reason for reason in get_args(Reason) if reason not in ("spot", "earlierTier"))
OPENING_SECONDS = 10
WEIGHTS = {"count": 0.3, "backup": 0.12}
"""These traits multiply the instances, and so the cost of a run."""
TRAITS = [replace(trait, weight=WEIGHTS.get(trait.name, trait.weight)) for trait in cloud_features.TRAITS]
ACTIONS = list(cloud_features.ACTIONS)


class EagerSweeper(ImprovementSweeper):
    """Proposes often enough for actions to meet the faults of a short run, and afterwards at the normal pace."""

    poll_seconds = 1.0

    def __init__(self, server: SimServer) -> None:
        assert server.manager is not None
        super().__init__(server.store, server.environment, server.manager.fleet)
        self._world = server.world

    def step(self) -> float:
        self.interval_seconds = ImprovementSweeper.interval_seconds if self._world.healing else 6.0
        self.urgent_interval_seconds = self.interval_seconds
        return super().step()


class ImprovementMix(CloudMix):
    features = sys.modules[__name__]

    def __init__(self, world: World) -> None:
        self.small: dict[Ref, Document] = {}
        self.fillers: dict[Ref, Document] = {}
        """Deleted before the actions begin, which leaves holes to close."""
        self.late: dict[Ref, Document] = {}
        """Applied once the fillers are gone."""
        self.promise: Document = {}
        self.cordoned: tuple[str, ...] = ()
        """The fixed nodes that are cordoned before the first job is placed."""
        super().__init__(world)
        reasons = [reason for reason in REASONS if world.random.random() < 0.8]
        if world.traits.select("spot", 0.8):
            reasons.append("spot")
        self.disruption = {"maxMoving": self.pick(1, 3), "improve": reasons, "quietSeconds": self.pick(0, 0, 5)}
        self.pool |= self.promise | self.pick({}, {"disruption": self.disruption}, {"disruption": self.disruption})
        self.finales.append(self._hold_the_load_constant)

    @property
    def laws(self) -> ImprovementLaws:
        return next(laws for laws in self.world.feature_laws if isinstance(laws, ImprovementLaws))

    @property
    def manifests(self) -> dict[Ref, Document]:
        return {BUNDLE: self.bundle} | self.small

    def add_bundle(self, bundles: dict[Ref, Document], vcpu: float, gpu: bool = False, **fields: object) -> Document:
        needs = {"requiredCapacity": vcpu, **({"requiredGpuCapacity": 1, "requiredGpuModel": GPU_MODEL} if gpu else {})}
        prefix = "s" if self.service is None else "m"  # a bundle cannot share the node service's name
        ref = Ref("bundle", f"{prefix}{len(self.small) + len(self.fillers) + len(self.late)}", "default")
        bundles[ref] = a_bundle(a_job_entry("small", requirements=needs, **fields), update=self.update)
        return bundles[ref]

    def run(self) -> None:
        if self.cordoned:
            timeout = 86_400  # at startup, the scheduler's drift can skip ahead to an hourly timer
            stories.until(self.world, timeout, lambda: all(node.connected_at is not None for node in self.world.nodes))
            self.cordon(cordoned=True)
        super().run()

    def survives(self, pool: Pool) -> bool:
        """False for a pool without a promise."""
        server = self.world.server
        assert server is not None

        def test_every_case() -> bool:
            fleet = server.manager.fleet.copy()
            with server.store.read() as tx:
                check = SurvivalCheck(FleetReader(tx, fleet, 0.0), fleet, pool)
                outcomes = map(check.test, check.cases())
                return not any(decide_loss(tx, fleet, pool, outcome, lambda: True).broken for outcome in outcomes)

        return pool.spec.survive is not None and server.call(test_every_case, 60.0) is True

    def cordon(self, *, cordoned: bool) -> None:
        def write(tx: Tx) -> None:
            for node in resources.list_all(tx, "node"):
                if node.name in self.cordoned:
                    resources.replace(tx, node, document=node.document | {"cordoned": cordoned})

        stories.write(self.world, write)

    def await_startup(self) -> None:
        for ref, document in sorted((self.small | self.fillers).items(), key=lambda item: int(item[0].name[1:])):
            self.apply_manifest(ref, document)
        super().await_startup()
        for ref in self.fillers:
            stories.write(self.world, partial(stories.delete, ref))
        self.world.scheduler.sleep(self.pick(1.0, 5.0))
        for ref, document in self.late.items():
            self.apply_manifest(ref, document)

    def update_pool(self, **fields: object) -> None:
        document = deepcopy(fields)

        def write(tx: Tx) -> None:
            pool = resources.get(tx, POOL)
            resources.replace(tx, pool, document=pool.document | document)

        stories.write(self.world, write)

    def protect(self, ref: Ref, seconds: int) -> None:
        def write(tx: Tx) -> None:
            until = rfc3339(int(tx.now) + seconds)
            resources.replace(tx, resources.get(tx, ref), annotations={PROTECTED_UNTIL: until})

        stories.write(self.world, write)

    def _hold_the_load_constant(self) -> None:
        is_deferring = any(job.status.deferred for job in self.world.watcher.jobs.values())
        if self.pick(True, False, False) and not is_deferring:  # otherwise the change would wait for a day
            self.protect(self.pick(*self.manifests), 86_400)
        self.update_pool(disruption=self.disruption)
        self.laws.check_convergence()


@register(TRAITS, 0.7)
def busy_machines(mix: ImprovementMix) -> None:
    """The fixed nodes are cordoned at first, so jobs start in the cloud. If they stay so, no job can `return`."""
    mix.cordoned = ("node-a", "node-b")
    if mix.pick(True, True, False):
        mix.later(partial(mix.cordon, cordoned=False), seconds=12.0)


@register(TRAITS, 0.5, excludes=("several_types", "discovered_types", "capability"))
def cheaper_type(mix: ImprovementMix) -> None:
    for tier in mix.tiers:
        tier["candidateInstanceTypes"].append(SMALL.declaration)


@register(TRAITS, 0.8)
def movable_web(mix: ImprovementMix) -> None:
    mix.web["movable"] = True


# Each run has one of the next three traits, since actions are serial and a larger fleet only costs time.


@register(TRAITS, 0.3, excludes=("gpu", "spend_limit", "third_tier"))
def scattered_gpus(mix: ImprovementMix) -> None:
    """Each of the two GPU instances is left with one small job, and a third job needs a whole instance."""
    mix.add_tier()
    mix.tiers[-1] |= {"maxNodes": 2, "candidateInstanceTypes": [GPU.declaration]}
    for bundles, vcpu in ((mix.small, 1), (mix.fillers, 2.5), (mix.small, 1), (mix.late, 3.5)):
        mix.add_bundle(bundles, vcpu, gpu=True, movable=True)


@register(TRAITS, 0.3, excludes=("scattered_gpus",))
def crowded_node(mix: ImprovementMix) -> None:
    """A bundle's two jobs start while only one fixed node is schedulable."""
    if "busy_machines" not in mix.traits:
        mix.later(partial(mix.cordon, cordoned=False), seconds=8.0)
    mix.cordoned = ("node-b",)
    if mix.pick(True, False):
        mix.add_bundle(mix.small, 0.25, count=2, migrationStrategy="overlap")
        return
    mix.add_bundle(mix.small, 0.25)["resiliencePolicy"] = {"sameNode": "forbid", "sameAz": mix.pick("forbid", "allow")}


@register(TRAITS, 1.0, excludes=("scattered_gpus", "crowded_node"))
def holes(mix: ImprovementMix) -> None:
    """One unmovable job keeps a whole instance, so most jobs are movable."""
    unmovable = mix.pick({}, {"movable": False, "migrationStrategy": "overlap"})
    for _ in range(2):
        mix.add_bundle(mix.fillers, mix.pick(2.5, 3))
        fields = mix.pick(unmovable, *[{"movable": True}] * 2, *[{"migrationStrategy": "overlap"}] * 3)
        mix.add_bundle(mix.small, mix.pick(0.5, 1), **fields)


@register(TRAITS, 0.4)
def promise(mix: ImprovementMix) -> None:
    mix.promise = {"survive": {"nodes": 1, "launch": mix.pick(False, False, True)}}


@register(TRAITS, 0.75)
def interference(mix: ImprovementMix) -> None:
    """Random faults rarely hit the few seconds in which jobs move, so these aim at an action in progress."""

    def watch() -> None:
        previous = None
        while not mix.world.healing:
            action = mix.laws.action
            if action not in (None, previous) and action.moves and mix.pick(True, action.phase == "moving"):
                strike = mix.pick(*[_kill_server] * 2, *[_crash_moved_job] * 2, _cut_node, _drain_node, _change_bundle)
                mix.later(partial(strike, mix, action), seconds=mix.pick(0.0, 0.1, 0.5))
            previous = action
            mix.world.scheduler.sleep(0.2)

    mix.world.outside.spawn("interference", watch)


def _kill_server(mix: ImprovementMix, _action: Action) -> None:
    if (server := mix.world.pick_server()) is not None:
        mix.world.kill_server(server)
        mix.world.scheduler.sleep(mix.pick(0.0, 1.0, 12.0))
        mix.world.boot()


def _crash_moved_job(mix: ImprovementMix, action: Action) -> None:
    """Kill the job's instance on its source, or as soon as it has started on its target."""
    move = mix.pick(*action.moves)
    node, ref = mix.pick(action.node, move.node, move.node), job_ref(move.job, move.project)
    while mix.laws.action is not None and mix.laws.action.moves == action.moves:
        agent, jobs = mix.world.find_node(node), mix.world.watcher.jobs
        for process in [] if agent is None else agent.machine.alive():
            if process.facts.uid in jobs and jobs[process.facts.uid].ref == ref:
                agent.machine.end(process, "exited", signal=9)
                return
        mix.world.scheduler.sleep(0.1)


def _cut_node(mix: ImprovementMix, action: Action) -> None:
    if (agent := mix.world.find_node(mix.pick(action.node, action.moves[0].node))) is not None:
        agent.link.cut()
        mix.world.disturb()
        mix.later(agent.link.restore, seconds=mix.pick(12, mix.world.lost_seconds + 8))


def _drain_node(mix: ImprovementMix, action: Action) -> None:
    mix.pick(lambda: mix.movers.uncordon(action.node), lambda: mix.movers.drain([action.moves[0].node]))()


def _change_bundle(mix: ImprovementMix, action: Action) -> None:
    ref = Ref("bundle", mix.pick(*action.moves).job.partition("/")[0], "default")
    if ref in mix.manifests:
        mix.pick(protect, protect, end, update)(mix, ref)


@register(ACTIONS, 15)
def new_machine_settings(mix: ImprovementMix) -> None:
    machine = mix.pick_tier()["machine"]
    machine["labels"] = {**machine.get("labels", {}), "version": str(mix.next_version())}
    mix.update_pool(tiers=mix.pool["tiers"])


def outdate_every_tier(mix: ImprovementMix) -> None:
    """Give the planner work, and let it begin before other features keep it from acting."""
    for tier in mix.tiers:
        tier["machine"]["labels"] = {**tier["machine"].get("labels", {}), "version": str(mix.next_version())}
    mix.disruption["improve"] = sorted({"outdated", *mix.disruption["improve"]})
    mix.update_pool(tiers=mix.pool["tiers"], disruption=mix.disruption)
    for _ in range(OPENING_SECONDS):
        if mix.laws.action is None:
            mix.world.scheduler.sleep(1.0)


@register(ACTIONS, 8)
def protect(mix: ImprovementMix, ref: Ref | None = None) -> None:
    """The protection is short, because the run cannot settle while a user's drain, move or update waits for it."""
    mix.protect(ref or mix.pick(*mix.manifests), mix.pick(8, 20))


@register(ACTIONS, 6)
def end(mix: ImprovementMix, ref: Ref | None = None) -> None:
    """Give a bundle or its first entry an `endDateTime`, which passes before the load becomes constant."""
    ref, seconds = ref or mix.pick(BUNDLE, *mix.manifests), mix.pick(0.5, 2.0, 8.0)
    manifest = mix.manifests[ref]
    if not any("endDateTime" in each for each in (manifest, *manifest["jobs"])):
        mix.world.counts["ends"] += 1
        mix.pick(manifest, manifest["jobs"][0])["endDateTime"] = rfc3339(mix.world.scheduler.now + seconds)
        mix.apply_manifest(ref, manifest)
        mix.world.run_fault("end", partial(mix.world.scheduler.sleep, seconds))


@register(ACTIONS, 4)
def update(mix: ImprovementMix, ref: Ref | None = None) -> None:
    ref = ref or mix.pick(*mix.small)
    mix.manifests[ref]["jobs"][0].setdefault("parameters", {})["version"] = mix.next_version()
    mix.apply_manifest(ref, mix.manifests[ref])


@register(ACTIONS, 6)
def new_bundle(mix: ImprovementMix) -> None:
    """It may take a target's capacity, or land on the node that is about to be drained."""
    mix.add_bundle(mix.late, mix.pick(0.5, 1, 2), migrationStrategy="overlap")
    mix.apply_manifest(*list(mix.late.items())[-1])
