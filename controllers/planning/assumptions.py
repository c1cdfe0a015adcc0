"""Stands in for agents and cloud providers in a sandbox, by assuming that every effect succeeds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from heapq import heappop, heappush
from itertools import count

from rmctl.controllers.cloud.instance_description import planned_devices
from rmctl.controllers.fleet.traffic import enqueue_addresses
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.launch_preview import Launches
from rmctl.controllers.providers import elastic_ips
from rmctl.controllers.providers.agent_commands import set_rank_command
from rmctl.controllers.providers.instance_reports import check_ownership, put_newer
from rmctl.controllers.providers.slot_commands import instances_of, is_stop
from rmctl.controllers.workloads.start_needs import find_missing_secret
from rmctl.placement.request import DRIVER_PREFIX
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.cloud_traits import traits_of
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.labels import FAILOVER_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records import copy_requests, saved_results
from rmctl.resources.records.agent_report import Driver, Instance, Inventory, NodeFacts
from rmctl.resources.records.copies import CheckResult, CopyRef, CopyReport, Inspection, LatestBackups, Snapshot
from rmctl.resources.records.copy_requests import (
    BackUp,
    CheckCopy,
    FillCopy,
    InspectCopy,
    ListBackups,
    RemoveCopy,
    SetCopy,
)
from rmctl.resources.records.effect import (
    CANCELLED,
    NO_PROGRAM,
    PULL_REFUSED,
    Applied,
    ApplyResult,
    Deferred,
    EffectRecord,
    Rejected,
)
from rmctl.resources.records.effect_kinds import (
    CHECK_MACHINE,
    COPY_EFFECTS,
    INSTANCE_STARTS,
    RUN_MACHINE,
    SET_RANK,
    START_JOB,
    START_PREPARED_JOB,
    START_SLOTS,
    STOP_JOB,
    TERMINATE_MACHINE,
)
from rmctl.resources.values import changed
from rmctl.store import edge_reports, effects, listing, nodes, queue, resources
from rmctl.store.auth import secrets
from rmctl.store.capacity import volumes
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import epochs

NEVER_SECONDS = 1000 * HOUR
CLAIM_BATCH_SIZE = 256
VRRP_SECONDS = 0.75
UNANSWERED = Deferred("", NEVER_SECONDS)


class Assumptions:
    """A start takes as long as the job's last one, a launch takes its tier's lead time, and the rest takes no time.

    A program or image that a node has reported as missing stays missing. Nodes that are silent or lost stay so.
    No job ends unless it is stopped.
    """

    def __init__(self, fleet: Fleet, launches: Launches) -> None:
        self._fleet, self._launches = fleet, launches
        self.dead = {name for name, node in fleet.nodes.by_name.items() if node.status.is_unresponsive}
        self.lost_zones: set[str] = set()
        self.lost_tiers: set[str] = set()
        self.boot_seconds: set[float] = set()
        """The boot times that have been assumed."""
        self._start_seconds: dict[str, float] = {}
        self._agenda: list[tuple[float, int, Callable[[Tx], None]]] = []
        self._sequence = count()

    @property
    def next_at(self) -> float | None:
        return self._agenda[0][0] if self._agenda else None

    def keep_alive(self, tx: Tx) -> None:
        nodes.assume_heartbeats(tx, tx.now + NEVER_SECONDS, except_on=self.dead)

    def begin(self, tx: Tx) -> None:
        self.keep_alive(tx)
        for edge in resources.list_all(tx, "edge"):
            for name in edge.status.nodes:
                edge_reports.drop_checks(tx, name)  # no proxy will report, so a ready job counts as listening
        for node in self._fleet.nodes.by_name.values():
            if (machine := node.status.machine) and node.status.phase == "booting" and not machine.problem:
                self._boot_after(tx, node, machine.ordered_at)

    def silence(self, tx: Tx, names: list[str]) -> None:
        for name in names:
            if name not in self.dead and (facts := nodes.facts(tx, name)) is not None:
                nodes.put_facts(tx, replace(facts, last_heartbeat=tx.now, connected=False))
        self.dead.update(names)
        for name in sorted(self.dead):
            queue.enqueue(tx, Ref("node", name))
        for job in resources.labelled(tx, "job", FAILOVER_LABEL, "true"):
            if isinstance(job, Job) and job.status.node in names and job.spec.failover_seconds:
                self._at(tx.now + job.spec.failover_seconds, partial(queue.enqueue, ref=job.belongs_to))
        self._at(tx.now + VRRP_SECONDS, self._elect)

    def enqueue_at(self, time: float, ref: Ref) -> None:
        self._at(time, partial(queue.enqueue, ref=ref))

    def meet(self, job: Job, now: float) -> None:
        """Note how long a job took to start, before a reconcile clears that, and finish a stop that is in progress."""
        if job.uid not in self._start_seconds:
            started, ready = job.status.started_at, job.status.ready_at
            self._start_seconds[job.uid] = max(ready - started, 0.0) if started and ready else 0.0
            if job.status.phase == "stopping" and job.status.instance_id:
                self._at(now, partial(self._exit, uid=job.uid, instance=job.status.instance_id))

    def act(self, tx: Tx) -> bool:
        """Respond to the due effects and send the due reports. Returns True if there were any."""
        acted = False
        while self._agenda and self._agenda[0][0] <= tx.now:
            heappop(self._agenda)[2](tx)
            acted = True
        for provider in (
            effects.AGENTS,
            elastic_ips.PROVIDER,
            saved_results.PROVIDER,
            *sorted(self._fleet.scheduling.clouds),
        ):
            for claim in effects.claim(tx, provider, limit=CLAIM_BATCH_SIZE, token=tx.new_uuid):
                effects.record_result(tx, claim, self._respond(tx, claim.record))
                resources.enqueue_by_uid(tx, claim.record.uid)
                acted = True
        return acted

    def _respond(self, tx: Tx, effect: EffectRecord) -> ApplyResult:
        if effect.cancelled:
            return Rejected(effects.UNWANTED, CANCELLED)
        if effect.kind == RUN_MACHINE:
            return self._launch(tx, self._fleet.nodes.by_name[effect.owner.name])
        if effect.kind == TERMINATE_MACHINE and traits_of(effect.provider).cuts_power:
            _disconnect(tx, effect.target)
        if effect.provider != effects.AGENTS:
            return UNANSWERED if effect.kind == CHECK_MACHINE else Applied(effect.key)
        node = self._fleet.nodes.by_name.get(effect.target)
        is_booting = node is not None and node.spec.instance is not None and nodes.facts(tx, node.name) is None
        if effect.target in self.dead or is_booting or effect.kind == START_SLOTS:  # a slot only has to hold capacity
            return UNANSWERED
        if effect.code is not None and effect.code in (NO_PROGRAM, PULL_REFUSED):
            return Deferred(effect.error or "", NEVER_SECONDS, effect.code)
        if effect.kind in COPY_EFFECTS:
            return _change_copy(tx, effect)
        if effect.kind == SET_RANK and (facts := nodes.facts(tx, effect.target)) is not None:
            rank = set_rank_command(effect).rank
            granted = partial(replace, rank=rank.rank, instances=rank.instances)
            ranks = (granted(each) if each.ip == rank.ip else each for each in facts.ranks)
            nodes.put_facts(tx, replace(facts, ranks=tuple(ranks)))
            self._at(tx.now + VRRP_SECONDS, self._elect)
        if effect.kind in INSTANCE_STARTS:
            return self._start(tx, effect)
        if effect.kind == START_PREPARED_JOB:
            self._run(tx, effect.uid, effect.request["instance"])
        elif effect.kind == STOP_JOB or is_stop(effect):
            for instance in instances_of(effect) or [effect.request["instance"]]:
                self._exit(tx, effect.uid, instance)
        return Applied(effect.key)

    def _elect(self, tx: Tx) -> None:
        """Give each floating address to the live keepalived with the highest rank, as VRRP does."""
        if not listing.list_refs(tx, "address"):
            return
        live = [facts for facts in nodes.all_facts(tx) if facts.ranks and facts.node not in self.dead]
        voters = ((facts.node, each) for facts in live for each in facts.ranks if not each.stopped)
        claims = sorted((each.rank, each.held, node, each.ip) for node, each in voters)
        holders = {ip: node for rank, _, node, ip in claims if rank}
        for facts in live:
            ranks = tuple(replace(each, held=holders.get(each.ip) == facts.node) for each in facts.ranks)
            nodes.put_facts(tx, replace(facts, ranks=ranks))
        enqueue_addresses(tx, (rank for facts in live for rank in facts.ranks))

    def _start(self, tx: Tx, effect: EffectRecord) -> ApplyResult:
        request, job = effect.request, resources.by_uid(tx, effect.uid)
        assert isinstance(job, Job)
        if problem := find_missing_secret(job, partial(secrets.contains, tx)):
            return Deferred(problem, NEVER_SECONDS)
        for mount in request.get("mounts", {}).values():
            copy = CopyRef(mount["name"], job.project, mount["volume"], mount["id"])
            volumes.put_report(
                tx, effect.target, effect.owner._replace(kind="volume", name=copy.volume), CopyReport(copy)
            )
        fields = (job.uid, request["instance"], request["instanceKey"], effect.target, request["attempt"])
        offer = "assumed" if request.get("takesOver") else None
        _report(
            tx,
            Instance(
                *fields, "prepared", ports=job.spec.requirements.host_ports, at=tx.now, job=job.name, handover=offer
            ),
        )
        if effect.kind == START_JOB:
            self._run(tx, job.uid, request["instance"])
        return Applied(request["instance"])

    def _run(self, tx: Tx, uid: str, instance: str) -> None:
        ready_at = tx.now + self._start_seconds.get(uid, 0.0)
        self._update(tx, uid, instance, state="running", started_at=tx.now)
        become_ready = partial(self._update, uid=uid, instance=instance, state="ready", ready_at=ready_at)
        if ready_at > tx.now:
            self._at(ready_at, become_ready)
        else:
            become_ready(tx)

    def _exit(self, tx: Tx, uid: str, instance: str) -> None:
        self._update(tx, uid, instance, state="exited", signal=15, cause="stopped")

    def _update(self, tx: Tx, uid: str, instance: str, **fields: object) -> None:
        row = nodes.find_instance(tx, uid, instance)
        if row is not None and row.node not in self.dead:
            _report(tx, changed(row, at=tx.now, **fields))

    def _launch(self, tx: Tx, node: Node) -> ApplyResult:
        if node.spec.zone in self.lost_zones or node.spec.tier in self.lost_tiers:
            return Rejected("assumed to be lost", "NO_CAPACITY")
        if machine := self._launches.requested.get(node.name):
            self._launches[node.name] = machine
        self._boot_after(tx, node, tx.now)
        return Applied(f"instance-of-{node.name}")

    def _boot_after(self, tx: Tx, node: Node, launched_at: float) -> None:
        pool = resources.by_name(tx, Pool, node.spec.pool)
        if pool is not None and (tier := pool.spec.tier(node.spec.tier or "")) is not None:
            self.boot_seconds.add(tier.lead_seconds)
            self._at(launched_at + tier.lead_seconds, partial(self._boot, node=node))

    def _boot(self, tx: Tx, node: Node) -> None:
        if node.name in self.dead or node.name not in self._fleet.nodes.by_name or node.spec.instance is None:
            return
        shape = node.spec.instance.shape
        inventory = Inventory(
            int(shape.total_capacity * 1000),
            shape.total_cores,
            shape.memory_mib,
            address=node.name,
            zone=node.spec.zone or "",
            devices=planned_devices(shape, prefix=""),
            drivers=tuple(
                Driver(key.removeprefix(DRIVER_PREFIX)) for key in node.labels if key.startswith(DRIVER_PREFIX)
            ),
        )
        facts = NodeFacts(node.name, "assumed", inventory, tx.now + NEVER_SECONDS, connected=True, reports_copies=True)
        nodes.put_facts(tx, replace(facts, epoch=epochs.get_number(tx)))
        effects.make_due(tx, node.name)
        queue.enqueue(tx, node.ref)

    def _at(self, time: float, action: Callable[[Tx], None]) -> None:
        heappush(self._agenda, (time, next(self._sequence), action))


def _report(tx: Tx, instance: Instance) -> None:
    ownership = check_ownership(tx, instance.node, instance.uid, instance.id)
    if ownership.ours:
        put_newer(tx, instance, ownership.known)


def _disconnect(tx: Tx, node: str) -> None:
    if (facts := nodes.facts(tx, node)) is not None:
        nodes.put_facts(tx, replace(facts, connected=False))


def _change_copy(tx: Tx, effect: EffectRecord) -> ApplyResult:
    request, snapshot = copy_requests.parse(effect.request), ""
    match request:
        case FillCopy(snapshot=snapshot):
            report = CopyReport(request.copy, "filled" if request.final or snapshot else "filling", opened=False)
            volumes.put_report(tx, effect.target, effect.owner, report)
        case SetCopy():
            volumes.put_report(
                tx, effect.target, effect.owner, CopyReport(request.copy, request.state, request.state == "current")
            )
        case RemoveCopy():
            volumes.drop_report(tx, effect.target, request.copy.name)
        case InspectCopy():
            return Applied(Inspection(has_files=False).encode())
        case ListBackups():
            return Applied(LatestBackups().encode())
        case CheckCopy():
            return Applied(CheckResult().encode())
        case _:
            assert isinstance(request, BackUp)
    return Applied(Snapshot(snapshot or effect.key, tx.now, 0, "files", "").encode())
