"""A tiny fleet in the simulation, together with what its user has asked for."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial

from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.write_rules.references import References
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from tests.explore.attempts import Attempts
from tests.simulation import stories
from tests.simulation.clouds.launch_laws import LaunchLaws
from tests.simulation.lab.lab_api import apply_document
from tests.simulation.laws import Laws
from tests.simulation.model.cloud import Odds
from tests.simulation.model.undoing import CALLER
from tests.simulation.profiles import TIER, Profile
from tests.simulation.world import STEP_LIMIT, World

SEED = 1
BUNDLE = Ref("bundle", "app", "default")
ELASTIC_POOL = {"tiers": [TIER | {"maxNodes": None}], "limits": {"machinesPerJobPerHour": 2}}
Promise = Callable[["Scene"], Iterator[str]]
"""Yields the evidence that it is broken. Its docstring states it."""


@dataclass(frozen=True)
class Fleet:
    """Events change the bundle `app`, which has one entry. Its jobs are numbered first, then those of `others`."""

    app: Document
    events: str
    always: Sequence[Promise]
    """Judged after every event."""
    once_healed: Sequence[Promise]
    others: Mapping[str, Document] = field(default_factory=dict)
    setup: Callable[[Scene], None] | None = None
    disconnect_seconds: tuple[float, float] = (8, 24)
    """The pool's `silentSeconds` and `lostSeconds`."""
    spares: int = 0
    """If set, the pool has no fixed nodes, but an elastic tier with this many spares."""


@dataclass
class Intent:
    """What the user has asked for. Jobs and nodes are listed by name."""

    protected: set[str] = field(default_factory=set)
    paused: set[str] = field(default_factory=set)
    drained: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    down_at_release: set[str] = field(default_factory=set)
    """The jobs that had no good version to keep when the user last changed the version."""
    version_on_trial: str = ""
    """The version that the primary had to pass when the user removed a backup that was active and serving."""
    holds: bool = False
    """Whether the user relies on `onDisconnect: hold`."""


class Scene:
    """The simulation advances only within `run`, so the process can be forked at any other time."""

    def __init__(self, fleet: Fleet, *, verbose: bool = False) -> None:
        self.fleet, self.intent, self._verbose = fleet, Intent(), verbose
        self.displacements = 0
        """How often a node has been cut off, or a job has been asked to move."""
        limits = (fleet.disconnect_seconds,)
        profile = Profile("explore", nodes=2, limits=limits, drift=0.0, varied=False, stops=(0.2,))
        if fleet.spares:
            profile = replace(profile, nodes=0, pool=ELASTIC_POOL, cloud=lambda _random: Odds(boot_seconds=4.0))
        self.world = World(SEED, profile)
        self.sleep = self.world.scheduler.sleep
        self.world._prepare()
        self.attempts = Attempts(self.world, self.log)
        self.world.feature_laws.append(self.attempts)
        if verbose:
            self.world.feature_laws.append(StatusLog(self.world, self.log))
        self.world.boot()
        if fleet.spares:
            self.run(self._launch_spares)
        self.run(self._deploy)
        self.names = sorted(self.jobs, key=lambda name: (not name.startswith("app."), ".backup." in name, name))
        first = self.attempts.running(self.names[0])[0].node
        self.nodes = sorted(self.world.nodes, key=lambda node: node.name != first)
        """Node 0 is where job 0 began."""
        if fleet.setup is not None:
            self.run(partial(fleet.setup, self))
            self.run(partial(self.sleep, 30))
        self.attempts.end_event()

    def _launch_spares(self) -> None:
        self.world.feature_laws.append(LaunchLaws(self.world))
        self.world.outside.spawn("machines", self.world.machines.boot_agents)
        shape = {"instanceType": "m", "region": TIER["region"]}
        spec = {"pool": "local", "targetCount": self.fleet.spares, "shape": shape}
        stories.write(self.world, partial(stories.put, Ref("spare-pool", "local"), spec))
        self.sleep(10)

    def _deploy(self) -> None:
        self.sleep(3)
        for name, spec in {**self.fleet.others, BUNDLE.name: self.fleet.app}.items():
            self.apply(name, {"pool": "local", **spec})
        self.sleep(self.world.lost_seconds)

    def run(self, story: Callable[[], None]) -> None:
        task = self.world.outside.spawn("story", story)
        self.world.scheduler.run(task.done.is_set, limit=STEP_LIMIT)

    def close(self) -> None:
        self.world.disk.close()
        self.world.scheduler.close()

    def log(self, text: str) -> None:
        if self._verbose:
            print(f"{self.world.scheduler.monotonic:7.1f}  {text}")

    @property
    def bundle(self) -> Bundle:
        return self.world.watcher.latest_owner(BUNDLE)

    @property
    def entry(self) -> Document:
        return self.bundle.document["jobs"][0]

    @property
    def version(self) -> str:
        """`good`, `crash` or `nofit`, followed by the generation that introduced it."""
        return self.entry["parameters"]["version"]

    @property
    def is_version_sound(self) -> bool:
        """Whether the version is good and has never crashed. Any crash may halt its rollout."""
        crashed = {each.version for each in self.attempts.all if each.outcome == "failed"}
        return self.version.startswith("good") and self.version not in crashed

    @property
    def jobs(self) -> dict[str, Job]:
        return {job.name: job for job in self.world.watcher.jobs.values()}

    @property
    def wanted_jobs(self) -> list[str]:
        return [name for name in self.names if name not in self.intent.removed]

    def write(self, work: Callable[[Tx], object]) -> None:
        self.world.server.store.write(work)

    @contextmanager
    def editing(self) -> Iterator[Document]:
        """Yield the spec of `app`, and then apply it."""
        spec = deepcopy(self.bundle.document)
        yield spec
        self.patch(BUNDLE, {"spec": dict.fromkeys(self.bundle.document) | spec})

    def patch(self, ref: Ref, document: Document) -> None:
        patch = patches.read_patch(patches.MERGE, document, BY_NAME[ref.kind])
        self.write(lambda tx: writes.change(tx, ref, patch, WriteOptions("rmctl", caller=CALLER), References(tx)))

    def annotate(self, job: str, key: str, value: str | None) -> None:
        if job in self.jobs and not self.jobs[job].deleting:
            self.patch(self.jobs[job].ref, {"metadata": {"annotations": {key: value}}})

    def apply(self, name: str, spec: Document) -> None:
        metadata = {"name": name, "namespace": BUNDLE.project}
        document = {"apiVersion": "rmctl/v1", "kind": "Bundle", "metadata": metadata, "spec": spec}
        self.write(lambda tx: apply_document(tx, CALLER, document))


class StatusLog(Laws):
    """Logs each change of a resource's `Ready` condition."""

    def __init__(self, world: World, log: Callable[[str], None]) -> None:
        super().__init__(world)
        self._log = log
        self._lines: dict[Ref, str] = {}

    def notified(self, note: object) -> None:
        if not isinstance(note, ResourceWritten):
            return
        ref, ready = note.resource.ref, conditions.find(note.resource.status.conditions, "Ready")
        if ready is not None and self._lines.get(ref) != (line := f"{ready.reason}: {ready.message}"):
            self._lines[ref] = line
            self._log(f"status     {ref.kind}/{ref.name} {line}")
