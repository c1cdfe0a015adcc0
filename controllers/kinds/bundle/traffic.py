"""Tells a bundle's jobs and routes which replica is active, in the transaction that decides it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from rmctl.controllers.fleet.edge_responses import instance_tag
from rmctl.controllers.fleet.traffic import entrance_label
from rmctl.controllers.kinds.bundle.failover import FailoverPlan
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.runtime.decision import Apply, Delete
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob
from rmctl.controllers.workloads.expansion.traffic_fields import backend_port, port_index
from rmctl.controllers.workloads.peers import is_listed_as_ready
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.instants import latest, rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import Route, RouteEntry
from rmctl.resources.labels import BUNDLE_LABEL, ROUTE_LABEL
from rmctl.resources.names import Ref, job_display_name, route_name


def with_failover_setting(documents: Mapping[str, Document], latest_document: Document) -> dict[str, Document]:
    """Give held jobs the bundle's current `failover`. A planned switch needs both replicas to know of it."""
    seconds = latest_document.get("failoverSeconds")
    setting = {} if seconds is None else {"failoverSeconds": seconds}
    return {name: without(document, "failoverSeconds") | setting for name, document in documents.items()}


def with_replica_state(
    documents: Mapping[str, Document], jobs: Sequence[ExpectedJob], plan: FailoverPlan, view: BundleView
) -> Mapping[str, Document]:
    """Add `replica` and `floatingIp` to the specs that need them. Neither restarts a job."""
    result = dict(documents)
    for job in jobs:
        document = documents[job.key.wire]
        has_files = any(file.get("replica") for file in document.get("files", {}).values())
        is_needed = has_files or "address" in document or "failoverSeconds" in document
        if is_needed or "replica" in document:
            state = "active" if job.spec.role == plan.role else "standby"
            replica = {
                "state": state,
                "term": plan.active.term if plan.active else 1,
                "vital": job.spec.entry in plan.vital,
            }
            fields = {
                "replica": replica if is_needed else None,
                "floatingIp": view.floating_ips.get(document.get("address", "")),
            }
            result[job.key.wire] = without(document, *fields) | {name: value for name, value in fields.items() if value}
    return result


def route_changes(
    bundle: Bundle, expected: Sequence[ExpectedJob], plan: FailoverPlan, view: BundleView
) -> Iterator[Apply | Delete]:
    existing = {route.name: route for route in view.routes}
    for entry in bundle.spec.jobs:
        for route in entry.routes:
            first = next((job.spec for job in expected if job.spec.job_name == entry.job_name), None)
            ports = () if first is None else first.requirements.required_host_ports
            before = existing.pop(route_name(route.claim), None)
            document = route.model_dump(mode="json", by_alias=True, exclude_none=True) | {
                "bundle": bundle.name,
                "job": entry.job_name,
                "hasStandby": bundle.spec.replica_count == 2,
                **_backends(route, entry.job_name, port_index(route, ports) or 0, plan.role, before, view),
            }
            # What a new version answers before it is ready must not count against it.
            if route.forwards_http and (document["isReady"] or entry.job_name not in bundle.status.rollout.baselines):
                document |= _instances(document["backends"], view)
            if any(job.status.ended for job in view.jobs if job.spec.entry == entry.job_name):
                document["hasEnded"] = True
            if entry.job_name in plan.unserved:
                document["heldSwitch"] = plan.held_back
            if before is None or before.document != document:
                labels = {BUNDLE_LABEL: bundle.name, ROUTE_LABEL: entrance_label(route.entrance)}
                yield Apply(Ref("route", route_name(route.claim), bundle.project), document, labels)
    for removed in existing.values():
        if not removed.deleting:
            yield Delete(removed.ref)


def _backends(route: RouteEntry, entry: str, index: int, role: str, before: Route | None, view: BundleView) -> Document:
    """List the entry's ready jobs. Without one, keep a former entry's, hold requests, or list the placed jobs."""
    jobs = [job for job in view.jobs if job.spec.role == role and not job.deleting]
    own = sorted((job for job in jobs if job.spec.entry == entry), key=lambda job: job.spec.member)
    ready = [place for job in own if is_listed_as_ready(job) and (place := _place(job, route, index, view))]
    if not ready and before is not None:
        serving = {(job_display_name(job.name), job.status.node) for job in jobs if is_listed_as_ready(job)}
        ready = [place for place in before.document["backends"] if (place["job"], place["node"]) in serving]
    hold_until = latest(job.status.hold_until for job in own)
    if not ready and hold_until is not None and route.max_hold_seconds:
        return {"backends": [], "isReady": False, "holdUntil": rfc3339(hold_until)}
    placed = (_place(job, route, index, view) for job in own if job.status.phase in ("starting", "running"))
    return {"backends": ready or list(filter(None, placed)), "isReady": bool(ready)}


def _instances(backends: Sequence[Document], view: BundleView) -> Document:
    names = {place["job"] for place in backends}
    tags = {name: instance_tag(job) for job in view.jobs if (name := job_display_name(job.name)) in names}
    return {"instances": tags} if tags else {}


def _place(job: Job, route: RouteEntry, index: int, view: BundleView) -> Document | None:
    port = backend_port(job.spec, job.status.ports or job.spec.requirements.host_ports, index, route.protocol)
    address = view.peers.addresses.get(job.status.node or "")
    place = {"job": job_display_name(job.name), "node": job.status.node, "address": address, "port": port}
    return place if address and port else None
