"""The `mixed` workload: one bundle with a random subset of the features in features.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from types import ModuleType
from typing import TYPE_CHECKING, Any, TypeVar

from rmctl.api.http.operations import promotion
from rmctl.api.http.problems import Problem
from rmctl.api.http.undo_guarding import guard_rollout
from rmctl.controllers.fleet import drains
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.model.machine import Machine, Process, always_exits
from tests.simulation.model.undoing import CALLER
from tests.simulation.traits import BASE_TRAITS
from tests.simulation.workloads import features
from tests.simulation.workloads.features import Feature
from tests.simulation.workloads.moving import Movers
from tests.support.builders import a_job_entry

if TYPE_CHECKING:
    from tests.simulation.world import World

T = TypeVar("T")
BUNDLE = Ref("bundle", "b0", "default")
SERVICE = Ref("node-service", "s0")
STARTUP_SECONDS = 4.0
READY_TIMEOUT_SECONDS = 25
FINAL_DRAIN_SECONDS = 90


class Mix:
    """Holds the manifests as a user would: each action edits them and applies them in full."""

    features: ModuleType = features
    """The module that provides `TRAITS` and `ACTIONS`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.movers = Movers(world, world.client.write)
        self.update: Document = {"readyTimeoutSeconds": READY_TIMEOUT_SECONDS}
        self.bundle: Document = {"pool": "local", "jobs": [], "update": self.update}
        self.web = self.add_entry("web", parameters={"version": 0})
        self.web["requirements"]["requiredHostPorts"] = ["8000+/tcp"]
        self.updated = [self.web]
        """The entries that `release` changes."""
        self.service: Document | None = None
        self.applied: set[tuple[str, int]] = set()
        """The UID and generation of each update by `apply_manifest`."""
        self.finales: list[Callable[[], None]] = []
        """Run in turn after the fleet has settled from the last fault. The fleet must settle again after each."""
        self.traits: set[str] = set()
        self.pool: Document = {}
        """Extra fields for the pool's spec."""
        self._version = 0
        self.draw_traits()

    def draw_traits(self) -> None:
        for trait in self.features.TRAITS:
            fits = trait.fits(self.traits) and trait.name not in self.world.profile.excluded
            if fits and self._selects(trait):
                self.traits.add(trait.name)
                self.use(trait)

    def draw_volume_lifetime(self) -> None:
        """Unless another trait has stated it, the bundle says either nothing about its volumes, or that they may go."""
        is_drawn = "persistentVolumes" in self.bundle or "unstated_lifetime" in self.world.traits.selected
        if not is_drawn and not self.world.traits.select("unstated_lifetime", 0.6):
            self.bundle["persistentVolumes"] = False

    def _selects(self, trait: Feature) -> bool:
        if trait.name in BASE_TRAITS:
            return self.world.random.random() < trait.weight
        return self.world.traits.select(trait.name, trait.weight)

    def run(self) -> None:
        world = self.world
        self.apply()
        if self.service is not None:
            self.apply_service()
        self.await_startup()
        for action in self.draw_actions():
            self.use(action)
            world.scheduler.sleep(self.pick(*world.profile.pauses))

    def draw_actions(self) -> list[Feature]:
        return self.draw_from(self.features.ACTIONS, self.world.profile.changes)

    def draw_from(self, actions: Sequence[Feature], count: int) -> list[Feature]:
        possible = [action for action in actions if action.fits(self.traits)]
        weights = [self.world.profile.emphasis.get(action.name, action.weight) for action in possible]
        return self.world.random.choices(possible, weights, k=count) if any(weights) else []

    def await_startup(self) -> None:
        self.world.scheduler.sleep(STARTUP_SECONDS)

    def use(self, feature: Feature) -> None:
        self.world.counts[f"with {feature.name}"] += 1
        feature.apply(self)

    def pick(self, *choices: T) -> T:
        return self.world.random.choice(choices)

    def pick_process(self, entry: str | None = None) -> tuple[Machine, Process] | None:
        running = [(node.machine, process) for node in self.world.nodes for process in node.machine.alive()]
        running = [pair for pair in running if entry in (None, pair[1].command.spec.entry)]
        return self.pick(*running) if running else None

    def next_version(self) -> int:
        self._version += 1
        return self._version

    def add_entry(self, name: str, **fields: Any) -> Document:
        requirements = {"requiredCapacity": self.pick(0.5, 1), "maxRestartsPerHour": 2, "essential": False}
        disconnect = self.pick(*self.world.profile.disconnect)
        entry = a_job_entry(name, requirements=requirements, onDisconnect=disconnect, **fields)
        self.bundle["jobs"].append(entry)
        return entry

    def release(self, defect: Document | None = None) -> None:
        """Apply a new version of every entry in `updated`. `defect` holds parameters that break `web`."""
        version = self.next_version()
        for entry in self.updated:
            entry["parameters"]["version"] = version
        self.web["parameters"] = {"version": version, **(defect or {})}
        self.apply()

    @property
    def owners(self) -> list[Ref]:
        return [BUNDLE] if self.service is None else [BUNDLE, SERVICE]

    def apply(self) -> None:
        self.apply_manifest(BUNDLE, self.bundle)

    def apply_service(self) -> None:
        assert self.service is not None
        self.apply_manifest(SERVICE, self.service)

    def apply_manifest(self, ref: Ref, manifest: Document) -> None:
        """Retry the request until it succeeds."""
        document = deepcopy(manifest)

        def apply(tx: Tx) -> bool:
            stored = resources.find(tx, ref)
            if stored is None:
                resources.create(tx, ref, document, finalizers=("rmctl/jobs",) if ref == BUNDLE else ())
            elif stored.document != document:
                written = resources.replace(tx, stored, document=document)
                self.applied.add((written.uid, written.generation))
                guard_rollout(tx, CALLER, written)
            return True

        while self.world.client.write(apply) is not True:
            self.world.scheduler.sleep(0.5)

    def promote(self, ref: Ref) -> None:
        def write(tx: Tx) -> None:
            with suppress(Problem):  # its generation has not been reconciled yet
                promotion.promote(tx, ref, CALLER.name)

        self.world.client.write(write)

    def patch_job(self, patch: Callable[[float], Document], where: Callable[[Job], bool] = lambda _job: True) -> None:
        """Merge `patch(now)` into the spec of a random job."""
        draw = self.world.random.random()

        def write(tx: Tx) -> None:
            jobs = [job for job in resources.list_all(tx, "job") if not job.deleting and where(job)]
            if jobs:
                job = jobs[int(draw * len(jobs))]
                resources.replace(tx, job, document=job.document | patch(tx.now))

        self.world.client.write(write)

    def later(self, work: Callable[[], None], seconds: float | None = None) -> None:
        """Run `work` concurrently with the next actions. The final checks wait for it."""
        delay = self.pick(1.0, 4.0, 10.0) if seconds is None else seconds

        def run() -> None:
            self.world.scheduler.sleep(delay)
            work()
            self.world.disturb()

        self.world.run_fault("later", run)

    @contextmanager
    def temporarily(self, document: Document, field: str, value: object) -> Iterator[None]:
        """Set a field for a few seconds, and then apply the manifest without it."""
        before = deepcopy(document.get(field))
        document[field] = value
        yield
        self.world.scheduler.sleep(self.pick(1.0, 4.0))
        if before is None:
            del document[field]
        else:
            document[field] = before
        self.apply()

    def fit_elsewhere(self, _jobs: list[Job]) -> bool:
        """Whether the jobs are guaranteed to fit elsewhere when any one of their nodes is drained."""
        if "node_selector" in self.traits or not all(node.has_driver("process") for node in self.world.nodes):
            return False
        claimed = sum(claim.capacity_milli for claim in self.world.watcher.allocations.values())
        return claimed <= self.world.profile.capacity_milli

    def drain_a_settled_node(self) -> None:
        """Without faults, a drain must empty its node if the jobs fit, their peers are ready and their runs finish."""
        world = self.world
        jobs = [job for job in world.watcher.jobs.values() if not job.spec.runs_to_completion]
        fits = self.fit_elsewhere(jobs)
        healthy = all(ready_instance(job) and job.spec.active and job.status.deferred is None for job in jobs)
        has_data = not self.traits.isdisjoint({"volume", "host_directory"}) or world.profile.volumes
        if not (jobs and fits and healthy) or has_data or any(always_exits(job.spec) for job in jobs):
            return
        for node in world.nodes:
            self.movers.uncordon(node.name)
        node_name = self.pick(*jobs).status.node or ""
        seconds = FINAL_DRAIN_SECONDS + world.machines.max_boot_seconds
        document = {"timeoutMs": round(seconds * 1000), "whenEmpty": "keep"}
        world.client.write(lambda tx: drains.request(tx, node_name, document))
        while (drain := world.watcher.drains.latest(node_name)).is_active:
            world.scheduler.sleep(1.0)
        world.counts["final drains"] += 1
        if drain.status.phase != "done":
            world.fail(f"{drain.ref} of a healthy fleet ended as {drain.status.phase}: {drain.status.jobs}")
