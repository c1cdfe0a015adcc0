"""The `clouds` workload: the `mixed` bundle in a pool with elastic tiers."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from tests.simulation.clouds import cloud_features
from tests.simulation.model.cloud import SimInstance
from tests.simulation.model.hardware import BARE_IMAGE_SUFFIX, LARGE, REGIONS, zones_of
from tests.simulation.workloads.mix import Mix
from tests.support.builders import a_pool

if TYPE_CHECKING:
    from tests.simulation.world import World

TIMEOUTS = {"idleSeconds": 6, "placementLeadMs": 0, "provisionTimeoutMs": 25_000, "startupGraceMs": 30_000}


class CloudMix(Mix):
    features = cloud_features

    def __init__(self, world: World) -> None:
        assert world.machines.cloud is not None
        assert world.machines.cloud_laws is not None
        self.cloud, self._laws = world.machines.cloud, world.machines.cloud_laws
        self.tiers: list[Document] = []
        """The elastic tiers."""
        self.limits: Document = {}
        self.scenarios: list[Callable[[], None]] = []
        """Run in turn after the actions."""
        super().__init__(world)
        self.pool |= {"tiers": [*a_pool()["tiers"], *self.tiers], "limits": self.limits}

    def draw_traits(self) -> None:
        self.add_tier()
        self.add_tier()
        self.web["requirements"]["requiredCapacity"] = self.pick(1.5, 1.5, 3)
        super().draw_traits()

    def add_tier(self) -> None:
        """Some tiers share the first tier's region, and therefore its outages."""
        name, region = f"tier{len(self.tiers)}", self.pick(REGIONS[0], *[REGIONS[len(self.tiers)]] * 3)
        location = {"region": region, "zones": list(zones_of(region)[:2])}
        launch = {"machine": {"image": f"ami-{name}{BARE_IMAGE_SUFFIX}"}, "candidateInstanceTypes": [LARGE.declaration]}
        self.tiers.append({"name": name, "kind": "aws", "scaleOut": "elastic", **location, **launch, **TIMEOUTS})

    def some_tiers(self) -> list[Document]:
        return self.pick(self.tiers, self.tiers, self.tiers[1:])

    def pick_tier(self) -> Document:
        """Pick a tier, favoring the one that the cascade tries first."""
        return self.pick(self.tiers[0], self.tiers[0], *self.tiers)

    def pick_zone(self) -> str:
        zones = zones_of(self.pick_tier()["region"])
        return self.pick(zones[0], zones[0], zones[1])

    def pick_instance(self, launch_mode: str | None = None) -> SimInstance | None:
        candidates = [
            instance for instance in self.cloud.live_instances if launch_mode in (None, instance.request.launch_mode)
        ]
        return self.pick(*candidates) if candidates else None

    def await_startup(self) -> None:
        """In some runs, actions begin while instances are still launching."""
        self.world.scheduler.sleep(1.0)
        if self.pick(True, True, True, False):
            self.wait_for_nodes()
            super().await_startup()

    def run(self) -> None:
        """Provider failures persist until the invariants have had time to check the server's reaction."""
        super().run()
        for scenario in self.scenarios:
            self.wait_for_nodes()
            scenario()
        self.wait_for_nodes()
        while self.cloud.termination_refusal is not None and self._laws.idle.pending():
            self.world.scheduler.sleep(2.0)

    def wait_for_nodes(self) -> None:
        while self._laws.supply.pending():
            self.world.scheduler.sleep(2.0)

    def fit_elsewhere(self, jobs: list[Job]) -> bool:
        return self._laws.supply.could_replace_nodes_of(jobs)
