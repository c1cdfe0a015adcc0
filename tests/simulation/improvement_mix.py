"""The `improvements` workload: the `clouds` bundle and several small ones, in a pool with `disruption.improve`."""

from __future__ import annotations

import sys
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, get_args

from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_protection import PROTECTED_UNTIL
from rmctl.resources.kinds.pool_improvement import Reason
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import cloud_features, stories
from tests.simulation.cloud_mix import CloudMix
from tests.simulation.features import register
from tests.simulation.hardware import GPU, GPU_MODEL, SMALL
from tests.simulation.improvement_laws import ImprovementLaws
from tests.support.builders import POOL, a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.world import World

TRAITS = list(cloud_features.TRAITS)
ACTIONS = list(cloud_features.ACTIONS)


class EagerSweeper(ImprovementSweeper):
    """Proposes often enough for actions to meet the faults of a short run."""

    poll_seconds = 1.0
    interval_seconds = urgent_interval_seconds = 6.0


class ImprovementMix(CloudMix):
    features = sys.modules[__name__]

    def __init__(self, world: World) -> None:
        self.small: dict[Ref, Document] = {}
        self.fillers: dict[Ref, Document] = {}
        """Deleted before the actions begin, which leaves holes to close."""
        self.late: dict[Ref, Document] = {}
        """Applied once the fillers are gone."""
        self.promise: Document = {}
        super().__init__(world)
        reasons = [reason for reason in get_args(Reason) if world.random.random() < 0.8]
        self.disruption = {"maxMoving": self.pick(1, 3), "improve": reasons, "quietSeconds": self.pick(0, 0, 5)}
        self.pool |= self.promise | self.pick({}, {"disruption": self.disruption}, {"disruption": self.disruption})
        self.finale = self._hold_the_load_constant

    def add_bundle(self, bundles: dict[Ref, Document], vcpu: float, gpu: bool = False, **fields: object) -> Document:
        needs = {"requiredCapacity": vcpu, **({"requiredGpuCapacity": 1, "requiredGpuModel": GPU_MODEL} if gpu else {})}
        ref = Ref("bundle", f"s{len(self.small) + len(self.fillers) + len(self.late)}", "default")
        bundles[ref] = a_bundle(a_job_entry("small", requirements=needs, **fields), update=self.update)
        return bundles[ref]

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

    def _hold_the_load_constant(self) -> None:
        self.update_pool(disruption=self.disruption)
        next(laws for laws in self.world.feature_laws if isinstance(laws, ImprovementLaws)).check_convergence()


@register(TRAITS, 1.0)
def small_bundles(mix: ImprovementMix) -> None:
    mix.web |= mix.pick({}, {"movable": True}, {"movable": True})
    for _ in range(mix.pick(2, 3)):
        mix.add_bundle(mix.fillers, mix.pick(1, 2, 3))
        movable = mix.pick({}, {"movable": False, "migrationStrategy": "overlap"}, *[{"movable": True}] * 2)
        mix.add_bundle(mix.small, mix.pick(0.5, 1), **mix.pick(movable, {"migrationStrategy": "overlap"}))


@register(TRAITS, 0.4)
def late_zone(mix: ImprovementMix) -> None:
    """A pair of replicas starts while the only other zone may be out of capacity."""
    mix.add_bundle(mix.small, 0.5)["resiliencePolicy"] = {"sameNode": "forbid", "sameAz": mix.pick("forbid", "allow")}
    for node in ("node-a", "node-b"):
        mix.later(partial(_cordon, mix, node, cordoned=True), seconds=0.0)
        mix.later(partial(_cordon, mix, node, cordoned=False), seconds=12.0)


def _cordon(mix: ImprovementMix, name: str, *, cordoned: bool) -> None:
    def write(tx: Tx) -> None:
        if (node := resources.find(tx, Ref("node", name))) is not None:
            resources.replace(tx, node, document=node.document | {"cordoned": cordoned})

    stories.write(mix.world, write)


@register(TRAITS, 0.5, excludes=("several_types", "discovered_types", "capability"))
def cheaper_type(mix: ImprovementMix) -> None:
    for tier in mix.tiers:
        tier["candidateInstanceTypes"].append(SMALL.declaration)


@register(TRAITS, 0.3, excludes=("gpu", "spend_limit", "third_tier"))
def scattered_gpus(mix: ImprovementMix) -> None:
    """Each of the two GPU instances is left with one small job, and a third job needs a whole instance."""
    mix.add_tier()
    mix.tiers[-1] |= {"maxNodes": 2, "candidateInstanceTypes": [GPU.declaration]}
    for bundles, vcpu in ((mix.small, 1), (mix.fillers, 2.5), (mix.small, 1), (mix.late, 3.5)):
        mix.add_bundle(bundles, vcpu, gpu=True, movable=True)


@register(TRAITS, 0.4)
def promise(mix: ImprovementMix) -> None:
    mix.promise = {"survive": {"nodes": 1, "launch": mix.pick(False, False, True)}}


@register(ACTIONS, 15)
def new_machine_settings(mix: ImprovementMix) -> None:
    machine = mix.pick_tier()["machine"]
    machine["labels"] = {**machine.get("labels", {}), "version": str(mix.next_version())}
    mix.update_pool(tiers=mix.pool["tiers"])


@register(ACTIONS, 8)
def protect(mix: ImprovementMix) -> None:
    ref = mix.pick(*mix.small)

    def write(tx: Tx) -> None:
        bundle = resources.get(tx, ref)
        resources.replace(tx, bundle, annotations={PROTECTED_UNTIL: rfc3339(int(tx.now) + 86_400)})

    stories.write(mix.world, write)


@register(ACTIONS, 8)
def new_bundle(mix: ImprovementMix) -> None:
    """It may take a target's capacity, or land on the node that is about to be drained."""
    mix.add_bundle(mix.late, mix.pick(0.5, 1, 2), migrationStrategy="overlap")
    mix.apply_manifest(*list(mix.late.items())[-1])
