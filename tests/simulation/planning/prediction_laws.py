"""Invariants of previews, checked on the fleet that a mixed run leaves behind.

1. On a quiet fleet, a previewed apply, drain or loss equals its outcome.
2. The verdict of a pool's `survive` agrees with the preview, for every node and zone.
3. A sandbox on a partial copy agrees with one on a full copy, and neither changes the store.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.drain_preview import REQUEUED, preview_drain
from rmctl.controllers.planning.loss_forecast import LossForecast, decide_loss, job_name
from rmctl.controllers.planning.loss_preview import Loss, preview_loss
from rmctl.controllers.planning.sandbox import ALL_KINDS, Sandbox
from rmctl.controllers.planning.survival import NEW_INSTANCE, SurvivalCheck
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool import Pool, Survive
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.loss_terms import qualified
from rmctl.resources.values import changed
from rmctl.store import changes, resources
from tests.simulation import stories
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.model.agent import HEARTBEAT_SECONDS
from tests.simulation.model.machine import always_exits
from tests.support.builders import a_job_entry
from tests.support.previews import run_previews, sandbox_of

if TYPE_CHECKING:
    from tests.simulation.world import World

DRAIN_SECONDS = 60.0
QUIET_SECONDS = 12.0
LATENCY_SECONDS = 4.0
"""What the simulated network and agents may add to a recovery."""


class PredictionLaws:
    def __init__(self, world: World, settle: Callable[[], None]) -> None:
        self._world, self._settle, self._pick = world, settle, lambda *choices: world.random.choice(choices)
        self._at_preview = 0, 0, 0

    def run(self) -> None:
        if self._is_quiet():
            refs = (Ref("bundle", f"p{number}", "default") for number in range(self._pick(1, 2, 3, 4)))
            self._check_apply({ref: draw_bundle(self._pick) for ref in refs})
            if not any(job.status.deferred for job in self._jobs().values()):  # a loss can resume a stalled update
                self._check_promise()
            self._pick(self._check_loss, self._check_loss, self._check_drain)()

    def _is_quiet(self) -> bool:
        """No job is about to end or start by itself, which a preview does not foresee."""
        jobs = self._jobs().values()
        return all(job.status.phase in ("completed", "dropped") for job in jobs if always_exits(job.spec))

    def _check_apply(self, documents: dict[Ref, Document]) -> None:
        def read(sandbox: Sandbox) -> list[Any]:  # an instance's name is derived from a random UID
            return [replace(job, machine=job.machine and NEW_INSTANCE) for job in run_previews(sandbox, *documents)]

        previews = self._predict(read, documents)
        world, existing = self._world, set(self._nodes())
        stories.write(world, lambda tx: [stories.put(ref, document, tx) for ref, document in documents.items()])
        self._settle()
        jobs = self._jobs()
        for preview in previews:
            node = jobs[preview.job].status.node
            actual = node if node is None or node in existing else NEW_INSTANCE
            self._expect(
                f"the node of the new {preview.job}", NEW_INSTANCE if preview.machine else preview.node, actual
            )
        world.counts["predicted applies"] += 1

    def _check_drain(self) -> None:
        node, existing = self._pick(*self._nodes()), set(self._nodes())
        seconds = DRAIN_SECONDS + self._world.machines.max_boot_seconds
        drain = {"timeoutMs": round(seconds * 1000), "whenEmpty": "keep"}
        spec = DrainSpec.model_validate({"node": node, **drain})
        preview = self._predict(lambda sandbox: preview_drain(sandbox, [node], spec))
        stories.write(self._world, lambda tx: drains.request(tx, node, drain))
        self._world.scheduler.sleep(2.0)
        stories.until(self._world, 600, lambda: not self._world.watcher.drains.latest(node).is_active)
        self._settle()
        jobs = self._jobs()
        for job in (job for job in preview["jobs"] if jobs[_name_in(job)].spec.active):
            actual, predicted = jobs[_name_in(job)].status.node, job["target"] or node
            if job["reason"] == REQUEUED:
                predicted = None
            if jobs[_name_in(job)].spec.peers and node not in (actual, predicted):
                continue  # a new address can cancel its move, and how long a stop takes then decides its node
            if actual is None and any(f"preempt {job['job']}" in other["warning"] for other in preview["jobs"]):
                continue  # as predicted, a job that moved later has preempted it
            self._expect(f"the node of the drained {job['job']}", _among(predicted, existing), _among(actual, existing))
        self._world.counts["predicted drains"] += 1

    def _check_loss(self) -> None:
        world, existing = self._world, set(self._nodes())
        names = world.random.sample([node.name for node in world.nodes if node.name.startswith("node-")], k=1)
        if len(world.nodes) == world.profile.nodes > 2:
            names = world.random.sample(self._nodes(), k=self._pick(1, 1, 2, 3))
        loss = self._predict(lambda sandbox: preview_loss(sandbox, [Loss("name", name) for name in names]))
        before, lost_at, back_at = self._jobs(), world.scheduler.monotonic, {}
        for name in names:
            world.node(name).reboot(wiped=False)
        world.disturb()
        longest = max((job.get("backAfterSeconds", 0) for job in loss["jobs"]), default=0)
        deadline = lost_at + max(longest, world.lost_seconds) + world.machines.max_boot_seconds + QUIET_SECONDS
        while world.scheduler.monotonic < deadline:
            world.scheduler.sleep(1.0)
            for name, job in self._jobs().items():
                if not job.spec.node_service and ready_instance(job) not in (None, ready_instance(before[name])):
                    back_at.setdefault(name, world.scheduler.monotonic - lost_at)
        jobs, listed = self._jobs(), {_name_in(job): job for job in loss["jobs"]}
        restarted = {name for name in back_at if before[name].status.phase != "pending"}
        self._expect("the restarted jobs that the loss does not list", set(), restarted - listed.keys())
        for name, predicted in listed.items():
            actual = _among(jobs[name].status.node, existing) if name in back_at else None
            self._expect(f"the node of the lost {name}", _among(predicted.get("target"), existing), actual)
            if actual in existing and len(world.nodes) == world.profile.nodes:
                error = back_at[name] - predicted["backAfterSeconds"]
                if not -HEARTBEAT_SECONDS - LATENCY_SECONDS <= error <= HEARTBEAT_SECONDS + LATENCY_SECONDS:
                    self._expect(f"the downtime of {name}", predicted["backAfterSeconds"], back_at[name])
        world.counts["predicted losses"] += 1

    def _check_promise(self) -> None:
        def decide_every_case(server: Any) -> list[LossForecast]:
            fleet = server.manager.fleet.copy()
            _keep_lost_instances(fleet)
            with server.store.read() as tx:
                pool = resources.by_name(tx, Pool, "local")
                promising = changed(pool, spec=updated(pool.spec, survive=Survive(nodes=1, zones=1)))
                check = SurvivalCheck(FleetReader(tx, fleet, 0.0), fleet, promising)
                cases = check.cases()
                if not self._world.profile.cloud:  # losing a zone's only node is then the same as losing the zone
                    cases = {case.nodes: case for case in cases}.values()
                return [decide_loss(tx, fleet, promising, check.test(case), lambda: True) for case in cases]

        for verdict in self._on_server(decide_every_case):
            loss = self._preview(partial(_preview_as_in_production, loss=Loss.parse(verdict.case.name)))
            down = {_name_in(row) for row in loss["jobs"] if row["node"] and row["outcome"] == "down"}
            down -= {casualty.name for casualty in verdict.uncovered}
            self._expect(f"the jobs down after {verdict.case.name}", {each.name for each in verdict.broken}, down)
            self._world.counts["checked losses"] += 1

    def _predict(self, read: Callable[[Sandbox], Any], documents: dict[Ref, Document] | None = None) -> Any:
        prediction = self._preview(read, documents)
        self._expect("a sandbox on a full copy", prediction, self._preview(read, documents, preload=ALL_KINDS))
        return prediction

    def _preview(self, read: Callable[[Sandbox], Any], documents: Any = None, **options: Any) -> Any:
        def run(server: Any) -> Any:
            head, self._at_preview = _head(server), self._count_delays()
            with sandbox_of(server.store, server.manager.fleet, documents, **options) as sandbox:
                result = read(sandbox)
                self._expect("the sandbox's problem", "", sandbox.problem)
            if self._world.cluster is None:  # elsewhere, a query lets the other tasks run
                self._expect("the store's revision after a preview", head, _head(server))
            return result

        return self._on_server(run)

    def _on_server(self, work: Callable[[Any], Any]) -> Any:
        server = self._world.server
        assert server is not None
        if self._world.cluster is not None:
            server.store.writer.catch_up()
        return server.call(partial(work, server), 60.0)

    def _jobs(self) -> dict[str, Job]:
        return {job_name(job.ref): job for job in self._world.watcher.jobs.values()}

    def _nodes(self) -> list[str]:
        with self._world.committed() as tx:
            return [node.name for node in resources.list_all(tx, "node") if node.status.phase == "running"]

    def _count_delays(self) -> tuple[int, int, int]:
        """Count the refused launches, the stops with an open request, and the victims of preemption."""
        world, cloud = self._world, self._world.machines.cloud
        slow_stops = world.counts["stops that wait for requests"] if world.request_seconds else 0
        return 0 if cloud is None else cloud.refusals, slow_stops, world.counts["preemptions"]

    def _have_assumptions_held(self) -> bool:
        """A preview assumes that instances are in stock, that a stop takes no time, and that victims exit together."""
        refusals, slow_stops, victims = map(operator.sub, self._count_delays(), self._at_preview)
        return not refusals and not slow_stops and victims <= 1

    def _expect(self, subject: str, predicted: object, actual: object) -> None:
        if predicted != actual and self._have_assumptions_held():
            self._world.fail(f"{subject}: predicted {predicted}, but found {actual}")


def _preview_as_in_production(sandbox: Sandbox, loss: Loss) -> Document:
    _keep_lost_instances(sandbox.fleet)
    return preview_loss(sandbox, [loss])


def _keep_lost_instances(fleet: Fleet) -> None:
    """A real server keeps a lost instance for longer than a preview looks ahead. Only `lost_instance` shortens that."""
    fleet.scheduling = replace(fleet.scheduling, keep_lost_seconds=DEFAULT_SCHEDULING.keep_lost_seconds)


def draw_bundle(pick: Callable[..., Any]) -> Document:
    entries = [
        a_job_entry(
            name,
            requirements={
                "requiredCapacity": pick(0.5, 1, 1, 2, 3),
                "essential": pick(True, False),
                "maxRestartsPerHour": pick(6, 6, 6, 0),
                "requiredHostPorts": pick([], [], [], ["7000/tcp"]),
            },
            onDisconnect=pick("replace", "replace", "replace", "stop", "hold"),
            **pick({}, {}, {"count": 2}, {"migrationStrategy": "overlap"}),
        )
        for name in pick("a", "a", "ab")
    ]
    if len(entries) == 2 and all("count" not in entry for entry in entries):
        entries[1] |= pick({}, {"coLocateWith": ["a"]})
        entries[1]["requirements"]["requiredHostPorts"] = []
    backup = pick({}, {}, {}, {"resiliencePolicy": {"sameNode": pick("forbid", "allow")}})
    return {"pool": "local", "priority": pick(0, 0, 5), "jobs": entries, **backup}


def _name_in(row: Document) -> str:
    return qualified(row["job"], row["project"])


def _among(node: str | None, existing: set[str]) -> str | None:
    return node if node is None or node in existing else NEW_INSTANCE


def _head(server: Any) -> int:
    with server.store.read() as tx:
        return changes.head(tx)
