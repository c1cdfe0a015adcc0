"""A pool of GPU nodes with a `queue`, on a real store with all controllers and scripted agents."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from rmctl.controllers.planning.preview import Preview
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver, Inventory
from rmctl.store import resources
from rmctl.store.auth import node_credentials
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import DRIVERS, Agent, ElasticFleet


def a_gpu_bundle(gpus: int = 1, seconds: int | None = None, priority: int = 0, **entry: Any) -> Document:
    devices = [{"class": "gpu", "count": gpus}] if gpus else []
    requirements = {"requiredCapacity": 0.1, "devices": devices, **entry.pop("requirements", {})}
    limit = {} if seconds is None else {"timeLimitSeconds": seconds}
    fields = {"restartOn": "failure", "stopGraceSeconds": 0, **limit, **entry}
    return a_bundle(a_job_entry("j", requirements=requirements, **fields), priority=priority)


class QueueStage:
    """Bundles are named NAME or PROJECT/NAME, and usually have one entry. A `user--` project is personal."""

    def __init__(self, fleet: ElasticFleet, queue: Document | None, nodes: int = 1, gpus: int = 4, **pool: Any) -> None:
        self.fleet = fleet
        fleet.apply("pool/local", a_pool(**pool) if queue is None else a_pool(queue=queue, **pool))
        for number in range(1, nodes + 1):
            self.join(f"n{number}", gpus)

    def join(self, name: str, gpus: int = 4, *, runs_owners: bool = False, **counted: int) -> None:
        fleet, devices = self.fleet, tuple(Device(f"{name}-{index}", "gpu") for index in range(gpus))
        inventory = Inventory(32_000, 32, 65_536, capabilities=("devices.limits",), drivers=DRIVERS, devices=devices)
        inventory = replace(inventory, counted=counted, address=f"{name}.test")
        if runs_owners:
            inventory = replace(inventory, drivers=(*DRIVERS, Driver("owner")))
        fleet.write(lambda tx: node_credentials.issue_join(tx, f"join-{name}", name, pool="local", ttl=60))
        fleet._connect(Agent(fleet, name, f"join-{name}", inventory))
        fleet.write(lambda _tx: None)

    def submit(self, name: str, gpus: int = 1, others: Sequence[Document] = (), **fields: Any) -> None:
        bundle = a_gpu_bundle(gpus, **fields)
        self._put(_ref("bundle", name), bundle | {"jobs": [*bundle["jobs"], *others]})

    def reserve(self, name: str, gpus: int, **spec: Any) -> None:
        self._put(_ref("reservation", name), {"pool": "local", "devices": [{"class": "gpu", "count": gpus}], **spec})

    def _put(self, ref: Ref, document: Document) -> None:
        def write(tx: Any) -> None:
            stored = resources.find(tx, ref)
            if stored is not None:
                resources.replace(tx, stored, document=document)
            elif (user := ref.project.removeprefix("user--")) != ref.project:
                resources.create(tx, ref, document, labels={"rmctl/personal": "true"}, annotations={"rmctl/user": user})
            else:
                resources.create(tx, ref, document)

        self.fleet.clock.time += 0.01
        self.fleet.write(write)

    def delete(self, name: str, kind: str = "bundle") -> None:
        self.fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, _ref(kind, name))))

    def finish(self, name: str, code: int = 0) -> None:
        """End the first running job of the bundle."""
        status = next(job.status for job in self.jobs(name) if job.status.phase == "running")
        self.fleet.clock.time += 0.01
        ended = {"state": "exited", "code": code, "cause": "exited", "ran_seconds": 1.0}
        self.fleet.agents[status.node].report(status.instance_id, **ended)
        self.fleet.write(lambda _tx: None)

    def get(self, kind: str, name: str) -> Any:
        with self.fleet.store.read() as tx:
            return resources.get(tx, _ref(kind, name))

    def jobs(self, name: str) -> list[Job]:
        with self.fleet.store.read() as tx:
            return sorted(resources.children(tx, self.get("bundle", name).uid), key=lambda job: job.spec.member)

    def job(self, name: str) -> Job:
        return self.jobs(name)[0]

    def running(self, name: str) -> int:
        return sum(job.status.phase == "running" for job in self.jobs(name))

    def states(self, *names: str) -> list[str]:
        """Each bundle's first job's node if it is running, and otherwise its Ready reason."""
        jobs = map(self.job, names)
        return [job.status.node if job.status.phase == "running" else ready(job)[0] for job in jobs]

    def held(self, name: str) -> list[str]:
        """The nodes on which the bundle's first job is nominated."""
        queued = self.job(name).status.queue
        return [] if queued is None or queued.nomination is None else [held.node for held in queued.nomination.nodes]

    def why(self, name: str) -> str:
        job = self.job(name)
        return self.fleet.why_of(job).headline.partition(" ")[2]

    def plan(self, **bundles: Document) -> list[Preview]:
        """Preview new bundles in the default project, in order."""
        return self.fleet.plan(**bundles)


def ready(resource: Any) -> tuple[str, str]:
    condition = conditions.find(resource.status.conditions, "Ready")
    return condition.reason, condition.message


def _ref(kind: str, name: str) -> Ref:
    project, _, plain = name.rpartition("/")
    return Ref(kind, plain, project or "default")
