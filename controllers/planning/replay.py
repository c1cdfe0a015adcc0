"""Replays a placement decision from the logs to verify that it is reproducible."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.fleet.view import Fleet, service_of
from rmctl.controllers.kinds.job.core.conversions import RECORDED_FIELDS, placement_request
from rmctl.controllers.kinds.job.core.view import JobView, Sibling
from rmctl.controllers.scheduling.conversions import claim_of, node_devices_of, spare_of
from rmctl.controllers.scheduling.current_catalogs import replayed_catalogs
from rmctl.controllers.scheduling.placement_requests import SiblingSpec
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, schedule
from rmctl.controllers.scheduling.settings import changes
from rmctl.placement import Amounts, Claim, FleetView, NodeView, in_order
from rmctl.placement.explain.trace import SUMMARY_FIELDS, summary
from rmctl.placement.request import NO_FORBID
from rmctl.placement.services import Service
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.node import NodeSpec, NodeStatus
from rmctl.resources.kinds.node_service import Needs, NodeServiceSpec
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.machine import LaunchBackoff
from rmctl.resources.version import VERSION, is_older
from rmctl.store import events, history
from rmctl.store.capacity import placement_log
from rmctl.store.db.transaction import Tx

DECISIONS = ("PlacementDecision", "PlacementFailed")
PRIMARY_AVOIDS_BACKUP_SINCE = "0.3.0"


@dataclass(frozen=True)
class Replay:
    """`equal` is None if the decision cannot be replayed, in which case `reason` explains why."""

    equal: bool | None
    decided: Document
    replayed: Document
    reason: str = ""


def replay(tx: Tx, event: int, fleet: Fleet) -> Replay | None:
    """Repeat a placement decision against the fleet as it was at the time, and compare the two results.

    Returns None if the event is not a job's placement decision.
    """
    record = events.by_id(tx, event)
    if record is None or record.type not in DECISIONS or record.ref.kind != "job" or "replay" not in record.payload:
        return None
    decided = {name: record.payload.get(name, {}) for name in SUMMARY_FIELDS}  # old events lack `refusedCodes`
    inputs: Mapping[str, Any] = record.payload["replay"]
    if "status" not in inputs:
        return Replay(None, decided, {}, "it predates the placement log")
    if "unheard" in inputs:
        return Replay(None, decided, {}, "some agents had not connected since the server started")
    if "keptSpec" in inputs:
        return Replay(None, decided, {}, "it placed the job's kept spec, which is not in the log")
    if "ordered" in inputs:
        return Replay(None, decided, {}, "an instance was being launched concurrently")
    try:
        jobs, nodes, pools = (history.resources_before(tx, inputs["revision"] + 1, kind) for kind in KINDS)
    except history.Compacted:
        return Replay(None, decided, {}, "the preceding changes have been pruned from the log")
    document = jobs.get(record.ref)
    pool = None if document is None else pools.get(Ref("pool", document["spec"]["pool"]))
    if document is None or pool is None:
        return Replay(None, decided, {}, "the job or its pool is not in the log")
    job = _job(record.ref, document)
    number = inputs["placements"]
    view = _view(placement_log.devices_at(tx, number), nodes, pools)
    view.put_services(_services(history.resources_before(tx, inputs["revision"] + 1, "node-service")))
    for allocation in placement_log.allocations_at(tx, number):
        view.put_claim(claim_of(allocation))
    for claim in inputs.get("ahead", ()):
        view.put_claim(_uncommitted_claim(claim))
    for name in inputs["without"]:
        view.drop_claim(name)
    bundle = [
        _job(ref, other)
        for ref, other in jobs.items()
        if (ref.project, other["spec"]["bundle"]) == (job.project, job.spec.bundle)
        and (ref == job.ref or not job.spec.node_service)
    ]
    members = {job.name: inputs, **inputs.get("members", {})}
    ranked = sorted((each for each in bundle if each.name in members), key=lambda each: each.spec.rank)
    asks = [_ask(each, bundle, members[each.name], inputs, view) for each in ranked]
    launch_backoffs = tuple(LaunchBackoff(**backoff) for backoff in inputs.get("soldOut", ()))
    catalogs = replayed_catalogs(tx, job.spec.pool, inputs)
    if catalogs is None:
        return Replay(None, decided, {}, "the catalog that it used is no longer retained")
    supply = Supply(catalogs, launch_backoffs, inputs.get("spent", 0.0))
    provisioner = Provisioner(_pool(pool), fleet.scheduling, supply, inputs.get("closedTiers", {}))
    result = schedule(asks, view, provisioner, seed=inputs["seed"], ranked=None)
    replayed = summary(result.plan, provisioner.policy.ranking)
    is_reworded = inputs.get("version") != VERSION and _without_wording(replayed) == _without_wording(decided)
    equal = replayed == decided or is_reworded
    changed = "" if equal else changes(inputs.get("scheduling", {}), fleet.scheduling.to_document())
    if changed:
        return Replay(None, decided, {}, f"the placement settings have changed: {changed}")
    return Replay(equal, decided, replayed)


KINDS = ("job", "node", "pool")


def _ask(job: Job, bundle: Sequence[Job], own: Mapping[str, Any], inputs: Mapping[str, Any], view: FleetView) -> Ask:
    """Rebuild the ask of a job, or of a member of its gang, from its `own` inputs."""
    siblings = tuple(Sibling(other.ref, SiblingSpec.of(other)) for other in bundle if other is not job)
    recorded = JobStatus.model_validate(own["status"])
    status = job.status.model_copy(update={name: getattr(recorded, name) for name in RECORDED_FIELDS})
    excluded = inputs["excluded"] | own.get("stalePorts", {})
    request = placement_request(job, status, JobView(siblings=siblings), view, excluded, now=inputs["now"])
    if job.spec.role == "primary" and is_older(inputs.get("version", "0"), PRIMARY_AVOIDS_BACKUP_SINCE):
        request = replace(request, forbid=NO_FORBID)
    fields = {"is_urgent": False, **own.get("overrides", {}), "pin": own.get("pin")}
    return Ask(replace(request, **fields), job.uid, own.get("prefer"))


def _pool(document: Document) -> Pool:
    """The status has the last good settings of the tiers whose rollouts had halted."""
    metadata = document["metadata"]
    spec, status = PoolSpec.model_validate(document["spec"]), PoolStatus.model_validate(document.get("status") or {})
    ref, generation = Ref("pool", metadata["name"]), metadata.get("generation", 1)
    deleted_at = 0.0 if "deletionTimestamp" in metadata else None
    return Pool(ref, metadata["uid"], generation, 0, spec, status, deletion_timestamp=deleted_at)


def _without_wording(result: Document) -> Document:
    """Remove the human-readable messages from a placement summary, since their wording varies between releases."""
    return {**result, "sentence": "", "refused": sorted(result["refused"].values()), "refusedCodes": {}}


def _job(ref: Ref, document: Document) -> Job:
    metadata = document["metadata"]
    spec, status = JobSpec.model_validate(document["spec"]), JobStatus.model_validate(document.get("status") or {})
    return Job(ref, metadata["uid"], metadata.get("generation", 1), 0, spec, status, document["spec"])


def _view(
    devices: Mapping[str, tuple[Device, ...]],
    nodes: Mapping[Ref, Document],
    pools: Mapping[Ref, Document],
) -> FleetView:
    view = FleetView()
    specs = {ref.name: PoolSpec.model_validate(pool["spec"]) for ref, pool in pools.items()}
    for ref, document in nodes.items():
        spec, status = (
            NodeSpec.model_validate(document["spec"]),
            NodeStatus.model_validate(document.get("status") or {}),
        )
        pool = specs.get(spec.pool)
        fixed_tier = None if pool is None else pool.fixed_tier
        tier = spec.tier or ("" if fixed_tier is None else fixed_tier.name)
        tier_spec = None if pool is None else pool.tier(tier)
        caps = {name: round(amount.cap * (1000 if name == "vcpu" else 1)) for name, amount in status.capacity.items()}
        labels = document["metadata"].get("labels", {})
        reasons = dict.fromkeys(in_order(_reasons(spec, status)))
        if not status.capacity:
            reasons["no inventory"] = None
        view.put_node(
            NodeView(
                name=ref.name,
                pool=spec.pool,
                tier=tier,
                zone=status.zone or spec.zone or "",
                cloud="" if tier_spec is None else tier_spec.kind,
                interruptible=spec.is_interruptible(pool),
                booted=status.boot_id is not None,
                labels={
                    key: (value, "system" if key.startswith("rmctl/") else "person") for key, value in labels.items()
                },
                no_schedule=tuple(reasons),
                drain_at=status.drain_at,
                drain_until=status.drain_until,
                capacity=Amounts.named(caps),
                images=frozenset(status.images),
                spare=spare_of(spec, status),
                board=node_devices_of(devices.get(ref.name, ())),
            )
        )
    return view


def _services(documents: Mapping[Ref, Document]) -> Iterator[Service]:
    for ref, document in sorted(documents.items()):
        needs = (document.get("status") or {}).get("needs")
        if needs is not None and "deletionTimestamp" not in document["metadata"]:
            yield service_of(ref.name, NodeServiceSpec.model_validate(document["spec"]), Needs.model_validate(needs))


def _reasons(spec: NodeSpec, status: NodeStatus) -> Iterator[str]:
    """Yield the node's NoSchedule reasons.

    Cordons and tenant dedications are read from the spec, because they take effect as soon as it is written. All other
    reasons are read from the status.
    """
    yield from (["cordoned"] if spec.cordoned else [])
    yield from (f"dedicated={taint.value}" for taint in spec.taints)
    for row in status.no_schedule:
        if row.by != "spec" and (row.by or not row.reason.startswith("dedicated=")):
            yield row.reason


def _uncommitted_claim(document: Document) -> Claim:
    """Rebuild a claim that was in the fleet view but not in the ledger, such as a nomination's."""
    lists = {name: tuple(value) for name, value in document.items() if isinstance(value, list)}
    devices = tuple((device, units) for device, units in document["devices"])
    vcpu, cores, memory, *counted = document["amounts"]
    amounts = Amounts(vcpu, cores, memory, tuple(map(tuple, counted)))
    return Claim(**{**document, **lists, "amounts": amounts, "devices": devices})
