"""A user's provider file for the simulated cloud: it has no tokens, and its listings omit instances."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG
from rmctl.controllers.providers.machines.file_cloud import LABEL_OF_TAG, UID_LABEL, FileCloud
from rmctl.controllers.providers.machines.provider_api import Instance, Launch
from rmctl.store.environment import Environment
from tests.simulation.model.cloud import CloudWorld, SimInstance

PROVIDER = "rentals"


class SimulatedProvider:
    """Survives server restarts. A deleted instance loses its power immediately, and is no longer listed."""

    def __init__(self, world: CloudWorld) -> None:
        self._world = world
        world.terminates_unlisted = True
        self._launches = 0
        self.hidden: set[str] = set()
        """The instances that every listing omits."""
        self.revealed_at: dict[str, float] = {}
        """When each instance first appeared in a response."""
        self.billing_period_seconds = 0.0
        self.shuts_down_first = False
        """Whether a termination without `force` only stops the instance."""

    def client(self, environment: Environment, region: str) -> FileCloud:
        return FileCloud(PROVIDER, region, self, environment.monotonic)

    def launch(self, request: Launch) -> Instance:
        self._launches += 1
        tags = {tag: request.labels[label] for tag, label in LABEL_OF_TAG.items()}
        tags[EFFECT_TAG] = f"{request.labels[UID_LABEL]}:run/1"
        fields = ("region", "zone", "subnet", "instance_type", "image", "user_data")
        machine = MachineRequest(
            node=request.name,
            pool=request.labels["rmctl-pool"],
            tier=request.labels["rmctl-tier"],
            launch_mode="spot" if request.spot else "on-demand",
            tags=dict(request.labels),
            **{name: getattr(request, name) for name in fields},
        )
        return self._reveal(self._world.launch((f"call-{self._launches}", machine, tags)))

    def list_instances(self, region: str) -> Sequence[Instance]:
        listed = (instance for instance in self._world.listed(region) if not self._world.is_off(instance))
        return [self._reveal(instance) for instance in listed if not self._is_omitted(instance)]

    def terminate(self, region: str, instance_id: str, *, force: bool) -> None:
        if self.shuts_down_first and not force:
            self._world.instances[instance_id].stopped = True
        else:
            self._world.terminate(instance_id)

    def console(self, region: str, instance_id: str) -> str:
        return ""

    def billing_period(self) -> float:
        return self.billing_period_seconds

    def _is_omitted(self, instance: SimInstance) -> bool:
        return instance.id in self.hidden or self._world.chance(self._world.odds.omitted)

    def _reveal(self, instance: SimInstance) -> Instance:
        self.revealed_at.setdefault(instance.id, self._world.environment.now())
        state = "stopped" if instance.stopped else "running"
        return Instance(instance.id, instance.request.tags, state, instance.request.instance_type, instance.zone)
