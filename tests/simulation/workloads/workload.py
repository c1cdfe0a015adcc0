"""The simulated client: issues random operations, and records which writes were acknowledged."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rmctl.controllers.kinds.node import machine
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.model.server import LOST
from tests.simulation.workloads.moving import Movers
from tests.support.builders import a_job_entry

if TYPE_CHECKING:
    from tests.simulation.world import World

PROJECT = "default"
TEMPLATES = ("encode", "mux")
REQUEST_TIMEOUT_SECONDS = 30.0
READY_TIMEOUT_SECONDS = 60
"""Well below `settle_seconds`, because an unschedulable job holds its permit and delays its rollout until then."""
INITIAL: dict[tuple[str, str], Document] = {
    ("reservation", "short"): {"pool": "local", "amounts": {"vcpuMilli": 100}, "durationSeconds": 90},
    ("reservation", "held"): {"pool": "local", "amounts": {"vcpuMilli": 1500}, "durationSeconds": 150, "holder": "b0"},
    ("reservation", "vain"): {"pool": "local", "devices": [{"class": "gpu", "count": 1}]},
    ("schedule", "often"): {"cron": "*/2 * * * *", "wakes": [{"kind": "bundle", "key": "b0"}]},
    ("webhook", "idle"): {
        "secret": {"secret": "forge", "key": "token"},
        "wakes": [{"kind": "bundle", "key": "b0"}],
    },
}
"""Initial resources: reservations that expire or never fit, a schedule and a webhook."""
ALERT: Document = {"to": [{"mail": "ops@example.org"}], "after": {"Available": 1, "Unschedulable": 5}}
DISCONNECT_TIMEOUTS = ((15, 60), (12, 45), (8, 30))
"""Pairs of silent and lost timeouts, in seconds."""


class Client:
    """`acknowledged` maps each bundle to its expected spec: None if it was deleted, no entry after a lost response."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.random
        self._last = ""
        self._movers = Movers(world, self.write)
        self.acknowledged: dict[str, str | None] = {}
        self._overwritten: set[str] = set()
        """Bundles whose last write came from a request that had already timed out."""
        self.abandoned: set[str] = set()
        """Nodes that an operator has declared lost."""

    def run(self) -> None:
        profile = self._world.profile
        if profile.varied:
            for name in TEMPLATES:
                self._template(name)
            for (kind, name), document in INITIAL.items():
                self._place(Ref(kind, name, PROJECT), document)
        else:
            for number in range(profile.bundles):
                self._put(f"b{number}", self._bundle())
        if profile.alerts:
            self._place(Ref("alert", "ops", PROJECT), ALERT)
        names, weights = list(profile.operations), list(profile.operations.values())
        for _ in range(profile.changes):
            self._world.scheduler.sleep(self._random.choice(profile.pauses))
            operation = self._random.choices(names, weights)[0]
            getattr(self, "_" + operation.replace(" ", "_"))()

    def write(self, work: Callable[[Tx], Any]) -> Any:
        while self._world.server is None:
            self._world.scheduler.sleep(0.5)
        server = self._world.pick_server()
        self._world.counts["writes"] += 1
        return server.call(lambda: server.store.write(work), REQUEST_TIMEOUT_SECONDS)

    def _pick_bundle(self) -> str:
        self._last = f"b{self._random.randrange(self._world.profile.bundles)}"
        return self._last

    def _apply(self) -> None:
        self._put(self._pick_bundle(), self._bundle())

    def _again(self) -> None:
        name = self._last or self._pick_bundle()
        self._put(name, self._random.choice([None, self._bundle()]))

    def _delete(self) -> None:
        self._put(self._pick_bundle(), None)

    def _reserve(self) -> None:
        """Create, change or delete a reservation for a bundle's jobs. Some reservations preempt others."""
        pick = self._random.choice
        ref = Ref("reservation", f"r{self._random.randrange(4)}", PROJECT)
        role: Document = pick([{"preemptible": True}, {"preemptible": True}, {"preempts": True}, {}])
        window: Document = pick([{}, {}, {"durationSeconds": 120}])
        amounts = {"vcpuMilli": pick([1000, 2000, 4000])}
        document = {"pool": "local", "amounts": amounts, "holder": self._pick_bundle(), **role, **window}
        deleted = self._random.random() < 0.3

        def reserve(tx: Tx) -> None:
            existing = resources.find(tx, ref)
            if existing is None:
                resources.create(tx, ref, document)
            elif deleted:
                resources.request_deletion(tx, existing)
            elif not existing.deleting:
                resources.replace(tx, existing, document=document)

        self.write(reserve)

    def _seesaw(self) -> None:
        """Make two jobs compete for the same capacity: one starts just as the other stops."""
        down, up = self._random.sample(("b0", "b1"), 2)
        for name in (down, up):
            if name not in self.acknowledged:
                entry = a_job_entry("j0", requirements={"requiredCapacity": 4}, startMode="manual")
                self._put(name, {"pool": "local", "jobs": [entry]})
        self._turn(down, active=False)
        round_trip = 2 * self._world.nodes[0].link.up.latency
        self._world.scheduler.sleep(self._random.choice(self._world.profile.stops) + round_trip)
        self._turn(up, active=True)

    def _turn(self, bundle: str, *, active: bool) -> None:
        def turn(tx: Tx) -> None:
            job = resources.find(tx, Ref("job", f"{bundle}.primary.j0", PROJECT))
            if job is not None:
                _set_active(tx, job, active=active, now=not active)

        self.write(turn)

    def _put(self, name: str, document: Document | None) -> None:
        ref = Ref("bundle", name, PROJECT)

        def apply(tx: Tx) -> str | None:
            existing = resources.find(tx, ref)
            if document is None:
                if existing is not None:
                    resources.request_deletion(tx, existing)
                return None
            if existing is None:
                resources.create(tx, ref, document, finalizers=("rmctl/jobs",))
            elif not existing.deleting:
                resources.replace(tx, existing, document=document)
            elif canonical(existing.document) != canonical(document):
                resources.cancel_deletion(tx, existing, document)
            else:
                return None
            return canonical(document)

        self._write_bundle(name, apply)

    def _write_bundle(self, name: str, work: Callable[[Tx], str | None]) -> None:
        """A hung server may commit a request after it has timed out, overwriting later writes to other servers."""
        response: Any = None

        def write(tx: Tx) -> str | None:
            if response is LOST:
                self._overwritten.add(name)
                self.acknowledged.pop(name, None)
            else:
                self._overwritten.discard(name)
            return work(tx)

        self.acknowledged.pop(name, None)
        response = self.write(write)
        if response is not LOST and not isinstance(response, Exception) and name not in self._overwritten:
            self.acknowledged[name] = response

    def _bundle(self) -> Document:
        pick, profile = self._random.choice, self._world.profile
        jobs = [self._entry(f"j{number}") for number in range(pick(profile.jobs))]
        if len(jobs) > 1 and self._random.random() < 0.3:
            jobs[1][pick(["coLocateWith", "separateFrom"])] = ["j0"]
        if profile.counts:
            self._connect(jobs)
        extra: Document = {"update": {"readyTimeoutSeconds": READY_TIMEOUT_SECONDS}}
        if self._random.random() < profile.copies:
            extra["resiliencePolicy"] = {"sameNode": pick(["forbid", "allow"])}
            extra["update"]["strategy"] = pick(["backupFirst", "allAtOnce"])
        return {"pool": "local", "jobs": jobs, **extra}

    def _connect(self, jobs: list[Document]) -> None:
        """Give the entries a `count` and references to each other's addresses. Cycles are allowed."""
        pick, profile = self._random.choice, self._world.profile
        for number, job in enumerate(jobs):
            job["count"] = pick(profile.counts)
            job["requirements"]["requiredHostPorts"] = [f"{8000 + 10 * number}+/tcp"]
        for job in jobs:
            if self._random.random() < profile.naming:
                other = pick([*(entry["jobName"] for entry in jobs), "b0/j0", "b1/j0"])
                if self._random.random() < 0.3:
                    text = "${each.address}:${each.port},"
                    job |= {"files": {"peers": {"each": other, "text": text}}, "reloadSignal": "HUP"}
                else:
                    job["env"] = {"PEER": f"${{job.{other}.{pick(['address', 'port', 'all'])}}}"}

    def _entry(self, name: str) -> Document:
        pick, profile = self._random.choice, self._world.profile
        parameters: Document = {"v": self._random.randrange(2)}
        if self._random.random() < profile.crashers:
            parameters |= {"exits": pick([0.5, 5, 20, 400]), "code": pick([1, 1, 0])}
        elif self._random.random() < 0.03:
            parameters["invalid"] = True
        if not profile.varied and self._random.random() < 0.1:
            parameters["mute"] = True
        extra: Document = {"template": pick(TEMPLATES)} if self._random.random() < 0.3 and profile.varied else {}
        if "abort" in profile.operations and not profile.varied and name == "j0":  # so that updates hand over too
            extra["migrationStrategy"] = "handover"
        if self._world.rented is not None and self._random.random() < 0.5:
            extra |= {"exclusive": True, "singleUse": True}
        requirements: Document = {
            "requiredCapacity": pick(profile.sizes),
            "essential": pick([True, True, False]),
            "onRuntimeFailure": pick(["avoidSpare", "avoidSpare", "avoidSpare", "drop"]),
        }
        if self._random.random() < 0.2:
            requirements["requiredHostPorts"] = [pick(["8001/tcp", "8002/tcp"])]
        return a_job_entry(
            name,
            parameters=parameters,
            requirements=requirements,
            onDisconnect=pick(profile.disconnect),
            startMode=pick(["auto"] * 7 + ["manual"]),
            **extra,
        )

    def _stop(self) -> None:
        self._switch(active=False, now=self._random.random() < 0.5)

    def _start(self) -> None:
        self._switch(active=True)

    def _switch(self, *, active: bool, now: bool = False) -> None:
        draw = self._random.random()

        def switch(tx: Tx) -> None:
            jobs = [job for job in resources.list_all(tx, "job", PROJECT) if not job.deleting]
            if jobs:
                job = jobs[int(draw * len(jobs))]
                _set_active(tx, job, active=active, now=now)

        self.write(switch)

    def _restart(self) -> None:
        ref = Ref("bundle", self._pick_bundle(), PROJECT)

        def restart(tx: Tx) -> str | None:
            bundle = resources.find(tx, ref)
            if bundle is None or bundle.deleting:
                return None
            document = {**bundle.document, "restartedAt": rfc3339(tx.now)}
            return canonical(resources.replace(tx, bundle, document=document).document)

        self._write_bundle(ref.name, restart)

    def _cordon(self) -> None:
        ref = Ref("node", self._random.choice(self._world.nodes).name)
        cordoned = self._random.random() < 0.5

        def cordon(tx: Tx) -> None:
            node = resources.find(tx, ref)
            if node is not None:
                resources.replace(tx, node, document={**node.document, "cordoned": cordoned})

        self.write(cordon)

    def _delete_machine(self) -> None:
        """Delete a cloud node, preferring one that is still launching."""
        draw = self._random.random()

        def delete(tx: Tx) -> None:
            cloud_nodes = [node for node in resources.list_all(tx, "node") if machine.is_managed(node)]
            launching = [node for node in cloud_nodes if node.status.provider_id is None and not node.deleting]
            if candidates := launching or cloud_nodes:
                resources.request_deletion(tx, candidates[int(draw * len(candidates))])

        self.write(delete)

    def _spares(self) -> None:
        """Change the spare pool's target count, or delete it."""
        ref, target = Ref("spare-pool", "local"), self._random.choice((0, 1, 2, 3))
        deleted = self._random.random() < 0.2
        shape = {"instanceType": "m", "region": "eu-central-1"}

        def put(tx: Tx) -> None:
            existing = resources.find(tx, ref)
            if existing is None:
                resources.create(tx, ref, {"pool": "local", "targetCount": target, "shape": shape})
            elif deleted:
                resources.request_deletion(tx, existing)
            elif not existing.deleting:
                resources.replace(tx, existing, document={**existing.document, "targetCount": target})

        self.write(put)

    def _service(self) -> None:
        """Create, change or delete a node service. Some services select only a subset of the nodes."""
        pick = self._random.choice
        ref = Ref("node-service", pick(["s0", "s1"]))
        job = {
            "command": ["run"],
            "env": {"LEVEL": pick(["1", "2"])},
            "requirements": {"requiredCapacity": pick([0.5, 1])},
            "onDisconnect": pick(["replace", "stop", "hold"]),
        }
        selector = pick(["", "", "odd"])
        update = {"maxUnavailable": pick([1, 2]), "readyTimeoutSeconds": READY_TIMEOUT_SECONDS}
        document = {"pool": "local", "nodes": selector, "update": update}
        deleted = self._random.random() < 0.25

        def put(tx: Tx) -> None:
            existing = resources.find(tx, ref)
            if existing is None:
                resources.create(tx, ref, {**document, "job": job})
            elif deleted:
                resources.request_deletion(tx, existing)
            elif not existing.deleting:
                resources.replace(tx, existing, document={**document, "job": job})

        self.write(put)

    def _label(self) -> None:
        """Toggle the node label that service selectors match."""
        ref = Ref("node", self._random.choice(self._world.nodes).name)

        def label(tx: Tx) -> None:
            node = resources.find(tx, ref)
            if node is not None:
                others = {key: value for key, value in node.labels.items() if key != "odd"}
                resources.replace(tx, node, labels=others if "odd" in node.labels else {**others, "odd": "1"})

        self.write(label)

    def _migrate(self) -> None:
        self._movers.migrate()

    def _abort(self) -> None:
        self._movers.abort()

    def _drain(self) -> None:
        self._movers.drain()

    def _uncordon(self) -> None:
        self._movers.uncordon()

    def _interrupt(self) -> None:
        self._movers.interrupt()

    def _abandon(self) -> None:
        """Declare a disconnected node lost, as `rmctl node lost` does."""
        disconnected = [node for node in self._world.nodes if not node.link.open]
        if disconnected:
            ref = Ref("node", self._random.choice(disconnected).name)
            self.abandoned.add(ref.name)

            def abandon(tx: Tx) -> None:
                node = resources.find(tx, ref)
                if node is not None and node.status.phase in ("silent", "lost"):
                    annotations = {**node.annotations, LOST_ANNOTATION: rfc3339(tx.now)}
                    resources.replace(tx, node, annotations=annotations)

            self.write(abandon)

    def _patience(self) -> None:
        """Change the pool's silent and lost timeouts."""
        ref, limits = Ref("pool", "local"), self._random.choice(DISCONNECT_TIMEOUTS)

        def change(tx: Tx) -> None:
            pool = resources.get(tx, ref)
            disconnect = {"silentSeconds": limits[0], "lostSeconds": limits[1]}
            resources.replace(tx, pool, document={**pool.document, "disconnect": disconnect})

        self._world.lost_seconds = min(self._world.lost_seconds, limits[1])
        self.write(change)

    def _place(self, ref: Ref, document: Document) -> None:
        self.write(lambda tx: resources.find(tx, ref) or resources.create(tx, ref, document))

    def _template(self, name: str | None = None) -> None:
        ref = Ref("template", name or self._random.choice(TEMPLATES), PROJECT)
        document: Document = {"env": {"LEVEL": str(self._random.randrange(3))}}

        def put(tx: Tx) -> None:
            existing = resources.find(tx, ref)
            if existing is None:
                resources.create(tx, ref, document)
            else:
                resources.replace(tx, existing, document=document)

        self.write(put)


def _set_active(tx: Tx, job: ManagedResource[Any, Any], *, active: bool, now: bool) -> None:
    """Mimic `rmctl start` or `rmctl stop`. With `now`, the running instance is stopped too."""
    extra = {"restartedAt": rfc3339(tx.now)} if now else {}
    resources.replace(tx, job, document={**job.document, "active": active, **extra})
