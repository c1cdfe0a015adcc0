"""An `ElasticFleet` with one job on EC2 or OCI, whose test decides which instances boot and which agents stay."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rmctl.controllers.providers.agent_commands import Command, StopJob
from rmctl.controllers.providers.machines.booting import POLL_SECONDS
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG, NODE_TAG, TIER_TAG
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory
from rmctl.resources.records.effect import Applied, ApplyResult
from rmctl.store import resources
from tests.simulation.model.cloud import SimInstance
from tests.support.builders import POOL, a_bundle, a_job_entry
from tests.support.cloud_stage import REGIONS, Clouds, join_token
from tests.support.elastic_fleet import Agent, ElasticFleet

BUNDLE, JOB = Ref("bundle", "b", "default"), Ref("job", "b.primary.web", "default")
ZONES = {"aws": ("eu-central-1a", "eu-central-1b", "eu-central-1c"), "oci": ("AD-1", "AD-2", "AD-3")}
TYPES = {
    "aws": ("m5.large", "c5.large", "r5.large"),
    "oci": ("VM.Standard.E4.Flex", "VM.Standard.E5.Flex", "VM.Standard3.Flex"),
}
MACHINES = {"aws": {"image": "ami-12c6146b"}, "oci": {"image": "image-1", "subnets": ["subnet-1"]}}
STEP_SECONDS = 5.0


@dataclass
class CloudAgent(Agent):
    stops: bool = True
    """If false, it acknowledges a stop, but the job keeps running."""
    outlives_instance: bool = False
    """Whether it stays connected although its provider reports the instance as terminated."""

    def execute(self, command: Command) -> ApplyResult:
        if isinstance(command, StopJob) and not self.stops:
            return Applied(command.instance)
        return super().execute(command)


class CloudFleet(ElasticFleet):
    def __init__(self, directory: Path, clouds: Clouds, provider: str) -> None:
        self.zones, self.types = ZONES[provider], TYPES[provider]
        self.boots: Callable[[SimInstance], bool] = lambda _machine: True
        """Decides whether an instance's agent connects. If so, it connects at the next step."""
        self.all_agents: dict[str, CloudAgent] = {}
        """By node name. Unlike `agents`, it includes those that have disconnected."""
        super().__init__(directory, clouds, provider)

    def _start_server(self) -> None:
        super()._start_server()
        self._poll_at = self.clock.time + POLL_SECONDS

    def restart_without_agents(self) -> None:
        """Restart the server. Agents stay disconnected until `connect`."""
        self.agents.clear()
        self.restart_server()

    def tier(self, name: str, *, zones: slice = slice(1), types: int = 1, **fields: Any) -> Document:
        size = {"totalCapacity": 2, "totalCores": 2, "memoryMiB": 4096}
        return {
            "name": name,
            "kind": self.provider,
            "scaleOut": "elastic",
            "region": REGIONS[self.provider],
            "zones": list(self.zones[zones]),
            "machine": MACHINES[self.provider],
            "candidateInstanceTypes": [{"instanceType": name, **size} for name in self.types[:types]],
            **fields,
        }

    def deploy(self, *tiers: Document, job: Document | None = None, **pool: Any) -> None:
        """Create the pool and one job. No launch is sent before the next `run` or `settle`."""
        self.store.write(lambda tx: resources.create(tx, POOL, {"tiers": list(tiers), **pool}))
        self.store.write(lambda tx: resources.create(tx, BUNDLE, a_bundle(job or a_job_entry())))

    def run(self, seconds: float, until: Callable[[], object] | None = None, step: float = STEP_SECONDS) -> None:
        """Advance the clock by `seconds`. With `until`, stop as soon as it holds, and fail if it never does."""
        end = self.clock.time + seconds
        self.settle()
        while not (until and until()) and self.clock.time < end:
            self.advance(step, step)
        assert until is None or until(), self.text(JOB if self.get(JOB) else POOL)

    def settle(self) -> None:
        """Do everything that is due now."""
        self._settle()

    def connect(self, agent: Agent) -> None:
        self._connect(agent)

    def get(self, name: Ref | str) -> Any:
        if isinstance(name, str):
            return super().get(name)
        with self.store.read() as tx:
            return resources.find(tx, name)

    def nodes(self) -> list[Any]:
        return list(self.list("node"))

    def is_running(self) -> bool:
        return bool(self.get(JOB).status.phase == "running")

    def launched(self) -> list[tuple[str, str | None]]:
        """The tier and zone of every instance that ever existed."""
        return [(instance.tags[TIER_TAG], instance.request.zone) for instance in self.cloud.instances.values()]

    def degraded(self) -> tuple[str, str] | None:
        condition = conditions.find(self.get(POOL).status.conditions, "ProviderDegraded")
        return (condition.reason, condition.message) if condition and condition.status == "True" else None

    def text(self, ref: Ref) -> str:
        """Return the full output of `why` as text."""
        reasons = self.why(ref)
        rows = (row for section in reasons.sections for row in (section.title, *section.rows))
        return "\n".join((reasons.headline, *(r if isinstance(r, str) else "  ".join(r) for r in rows), *reasons.steps))

    def _sync_agents_with_instances(self) -> None:
        for machine in self.cloud.live_instances:
            if machine.tags[NODE_TAG] not in self.all_agents and self.boots(machine):
                self._connect(self._agent_of(machine))
        for name, agent in self.all_agents.items():
            if name in self.agents and self.cloud.is_off(agent.machine) and not agent.outlives_instance:
                self.disconnect(name)
        if self.clock.time >= self._poll_at:
            self._poll_at = self.clock.time + POLL_SECONDS
            self.boot_watch.poll()

    def _agent_of(self, machine: SimInstance) -> CloudAgent:
        name = machine.tags[NODE_TAG]
        inventory = Inventory(2000, 2, 4096, f"10.0.0.{len(self.all_agents) + 1}", machine.request.zone or "")
        self.all_agents[name] = CloudAgent(self, name, join_token(machine.tags[EFFECT_TAG]), inventory, machine)
        return self.all_agents[name]


@contextmanager
def cloud_fleet(directory: Path, clouds: Clouds, provider: str) -> Iterator[CloudFleet]:
    fleet = CloudFleet(directory, clouds, provider)
    try:
        yield fleet
    finally:
        fleet.store.close()
