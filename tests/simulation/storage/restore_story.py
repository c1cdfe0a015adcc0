"""The `restores` workload: the server goes back to a snapshot under running nodes, and an operator recovers."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from rmctl.controllers.fleet import restart_audit
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER
from rmctl.resources.kinds.volume import Action
from rmctl.resources.names import Ref
from rmctl.resources.status.health import health_of
from rmctl.store import nodes, pauses, resources
from rmctl.store.db.transaction import Tx
from tests.simulation.storage.restore_laws import ForgetfulWatcher, RestoreLaws, not_recovered
from tests.simulation.storage.volume_mix import BACKUP_SECRET
from tests.simulation.stories import put, write
from tests.simulation.workloads.faults import Faults
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

VOLUME = Ref("volume", "shop.primary.data", "default")
DB, WORKER = (Ref("job", f"shop.primary.{name}", "default") for name in ("db", "worker"))
EARLIER = ("backup", "reset", "reset", "restore", "move")
LATER = ("backup", "adopt", "adopt", "restore", "reset", "move", "migration", "crash")


class RestoreStory:
    def __init__(self, world: World) -> None:
        self._world, self._pick, self._sleep = world, world.random.choice, world.scheduler.sleep
        world.watcher, world.feature_laws = ForgetfulWatcher(world), []

    def run(self) -> None:
        world = self._world
        self._deploy()
        for event in world.random.choices(EARLIER, k=self._pick((0, 1, 1, 2))):
            self._await(self._is_serving)
            self._cause(event)
        self._sleep(self._pick((world.random.uniform(0, 4), 8.0)))  # the snapshot may hold half an operation
        snapshot, snapshot_at = world.disk.back_up(), world.scheduler.now
        for event in (*world.random.choices(LATER, k=self._pick((0, 1, 1, 2))), *self._pick(((), ("backup",)))):
            self._await(self._is_serving)
            self._cause(event)
        self._await(self._is_serving)
        laws, lost = self._lose_server(snapshot, snapshot_at)
        restored_at = world.scheduler.now
        self._resume(laws)
        Faults(world).begin()
        self._await(partial(self._recover, lost))
        switches = (past for past in self._get(VOLUME).status.finished if (past.switched_at or 0) > restored_at)
        if lost is not None and any(not past.automatic for past in switches):
            self._bring_back(lost, laws)

    def _deploy(self) -> None:
        for node in self._world.nodes:
            node.machine.skew = 0.0  # the nodes' clocks order the backups, which are only seconds apart here
        fields = {"image": "db:1", "container": {"volumes": {"/data": "data"}}, "onDisconnect": "stop"}
        requirements = {"requiredCapacity": 1, "essential": False}
        db = a_job_entry("db", requirements=requirements, **fields)
        worker = a_job_entry("worker", requirements=requirements, onDisconnect="hold")
        policy = {"to": "/backups", "secret": BACKUP_SECRET, "stop": self._pick((False, False, True))}
        write(self._world, partial(put, VOLUME, {"backup": policy, **self._pick(({}, {"restoreAfterSeconds": 1}))}))
        bundle = a_bundle(db, worker, volumes=["data"], persistentVolumes=True)
        write(self._world, partial(put, Ref("bundle", "shop", "default"), bundle))
        self._await(self._is_serving)

    def _cause(self, event: Any) -> None:
        world = self._world
        world.counts[f"with {event}"] += 1
        if event == "migration":
            write(world, _migrate_worker)
        elif event == "crash":
            process = self._pick(world.processes())
            world.node(process.facts.node).machine.end(process, "exited", signal=9)
        else:
            self._request(event, node=self._pick((None, *(node.name for node in world.nodes))))

    def _lose_server(self, snapshot: bytes, snapshot_at: float) -> tuple[RestoreLaws, SimAgent | None]:
        """A machine may be destroyed too, and another may reconnect only after the operator has resumed."""
        world = self._world
        (db,) = (process for process in world.processes() if process.command.mounts)
        home = world.node(db.facts.node)
        in_use = home.machine.volumes.by_name[db.command.mounts["data"].copy.name]
        lost = self._pick((None, home, self._pick(world.nodes)))
        world.kill_server(world.server)
        if lost is not None:
            lost.end()
        if (late := self._pick((None, self._pick(world.nodes)))) is not None:
            late.link.cut()
            world.scheduler.later(12.0, late.link.restore)
        self._sleep(1.0)
        world.disk.restore(snapshot)
        laws = RestoreLaws(world, None if lost is home else in_use, snapshot_at)
        world.feature_laws = [laws]
        world.counts["recoveries from a backup" if lost is home else "recoveries from a copy"] += 1
        world.boot()
        return laws, lost

    def _resume(self, laws: RestoreLaws) -> None:
        world = self._world

        def resume(tx: Tx) -> None:
            findings = restart_audit.audit(tx, world.server.facts.strays())
            laws.announced = " ".join(finding.message for finding in findings if finding.kind == "start")
            heard = {facts.node for facts in nodes.all_facts(tx) if facts.epoch}
            laws.kept = [each for each in world.processes() if each.facts.node in heard and not each.command.mounts]
            pauses.resume_effects(tx)

        self._sleep(self._pick((0.5, 6.0)))
        write(world, resume)
        world.server.connections.close("effects were resumed")

    def _recover(self, lost: SimAgent | None) -> bool:
        """Take the manual's next step, and return True once there is none left."""
        if lost is not None and not self._get(Ref("node", lost.name)).status.given_up:
            write(self._world, partial(_declare_lost, lost.name))
            return False
        with self._world.committed() as tx:
            if any(node is not lost and not nodes.facts(tx, node.name).epoch for node in self._world.nodes):
                return False  # the manual says to join all surviving nodes first
        if self._get(VOLUME).status.unclaimed:
            self._request("adopt")
        if (health := health_of(self._get(VOLUME))).stalled:
            self._follow_advice(health.message)
        return self._is_serving()

    def _bring_back(self, lost: SimAgent, laws: RestoreLaws) -> None:
        self._world.counts["late returns"] += 1
        laws.is_data_chosen = True
        lost.revive()
        self._await(lambda: self._get(Ref("node", lost.name)).status.phase == "running" and self._is_serving())

    def _follow_advice(self, message: str) -> None:
        advised = re.search(r"`rmctl volume restore [\w/]+(?: --from (\w+))?`", message)
        history = self._world.storage.snapshots.get(self._get(VOLUME).repository)
        if advised is None:
            return
        if advised[1] != "ID":
            self._request("restore", snapshot=advised[1] or "latest")
        elif history:
            self._request("restore", snapshot=history[-1][0].id)
        else:
            self._request("reset")

    def _request(self, action: Action, **options: Any) -> None:
        def begin(tx: Tx) -> None:
            with suppress(volume_requests.VolumeRefused):
                volume_requests.begin(tx, VOLUME, action, **options)

        write(self._world, begin)

    def _is_serving(self) -> bool:
        """Whether the machines run exactly the two instances that the server wants, and have only one current copy."""
        status, jobs = self._get(VOLUME).status, [self._get(DB), self._get(WORKER)]
        if status.state != "InUse" or status.operation is not None or not all(jobs):
            return False
        copies = (copy for node in self._world.nodes if node.up for copy in node.machine.volumes.by_name.values())
        running = {(process.facts.id, process.facts.state) for process in self._world.processes()}
        is_tidy = sum(copy.state != "retired" for copy in copies) == 1
        return is_tidy and running == {(job.status.instance_id, "ready") for job in jobs}

    def _await(self, condition: Callable[[], bool]) -> None:
        deadline = self._world.scheduler.monotonic + self._world.profile.settle_seconds
        self._sleep(1.0)
        while not condition():
            if self._world.scheduler.monotonic > deadline:
                self._world.fail(not_recovered(map(self._get, (VOLUME, DB, WORKER))))
            self._sleep(2.0)

    def _get(self, ref: Ref) -> Any:
        with self._world.committed() as tx:
            return resources.find(tx, ref)


def _migrate_worker(tx: Tx) -> None:
    metadata = {"labels": {JOB_UID_LABEL: resources.get(tx, WORKER).uid}, "finalizers": (MIGRATION_FINALIZER,)}
    resources.create(tx, Ref("migration", f"m{int(tx.now)}", "default"), {"job": "shop/primary/worker"}, **metadata)


def _declare_lost(name: str, tx: Tx) -> None:
    node = resources.get(tx, Ref("node", name))
    if node.status.phase in ("silent", "lost"):
        resources.replace(tx, node, annotations={LOST_ANNOTATION: rfc3339(tx.now)})
