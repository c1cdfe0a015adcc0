"""Previews whether all jobs and reservations in an apply could be scheduled now."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.api.http.resources import writes
from rmctl.api.http.services import Caller, Preview, Services
from rmctl.placement import FleetView
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.resources.names import ROLES, Ref, display_ref, job_key
from rmctl.store import changes
from rmctl.store.db.transaction import Tx

MACHINE_FIELDS = (
    "name",
    "pool",
    "tier",
    "provider",
    "instanceType",
    "region",
    "zone",
    "launchMode",
    "pricePerHour",
    "jobs",
)
"""The fields of a planned instance that are visible to a project-scoped caller."""


class AdmissionPreview(NamedTuple):
    """The placement preview for an apply. An apply with errors is rejected and gets no preview.

    `items` holds the placements for each written resource, in order. `launches` holds the instances to launch and their
    cost. `admission` is `{kind, unplaceable}`, where `kind` is `ok` or `noCapacity` and `unplaceable` lists everything
    that would have to wait.
    """

    items: tuple[Document, ...]
    launches: Document
    admission: Document


def copy_fleet(tx: Tx, services: Services) -> FleetView:
    """Return a copy of the fleet that is consistent with the draft's snapshot. Call before any other read on `tx`."""
    with services.store.publishing:
        changes.head(tx)  # SQLite takes the snapshot at the first read
        return services.copy_fleet()


def preview_admission(
    tx: Tx,
    services: Services,
    fleet: FleetView,
    results: Sequence[writes.WriteResult],
    caller: Caller,
    *,
    traced: bool = False,
) -> AdmissionPreview:
    """Place the resources written in `tx` in order, allocating capacity for each before placing the next.

    `fleet` must come from `copy_fleet`.
    """
    items: list[Document] = []
    unplaceable: list[Document] = []
    bundles = [written.resource for written in results if isinstance(written.resource, Bundle)]
    scratch = services.scratch(tx, bundles, fleet)
    job_warnings: dict[tuple[str, str], list[str]] = {}
    for written in results:
        for job, text in written.interrupted.job_warnings:
            job_warnings.setdefault((written.resource.project, job), []).append(text)
    for written in results:
        item: Document = {}
        match written.resource:
            case Bundle() | NodeService() as owner:
                if isinstance(owner, Bundle):
                    previews = services.plan(tx, owner, traced, scratch)
                else:
                    previews = services.plan_service(tx, owner, scratch)
                previews = [_with_warnings(preview, job_warnings, owner.project) for preview in previews]
                item["placements"] = [_preview_document(preview) for preview in previews]
                item["warnings"] = [text for preview in previews for text in _warnings(preview)]
                unplaceable += [
                    _unplaceable_document(owner.ref, preview)
                    for preview in previews
                    if preview.outcome == "unschedulable"
                ]
            case Reservation() as reservation:
                item["preview"] = reservation_preview = services.preview_reservation(tx, reservation, scratch)
                if caller.is_limited:  # hide other projects' reservations, which the caller cannot preempt
                    reservation_preview.pop("preemptible", None)
                if not reservation_preview.get("fits", True) and not reservation_preview.get("queued"):
                    unplaceable.append(
                        {**_ref_document(reservation.ref), "reason": reservation_preview.get("reason", "")}
                    )
            case SparePool() as spares:
                obstacle = services.plan_spares(tx, spares, scratch)
                item["warnings"] = [f"{spares.ref} would have too few spares: {obstacle}"] if obstacle else []
            case _:
                pass
        items.append(item)
    launches: Document = {"machines": scratch.machines(), "spend": scratch.spend()} if scratch.launches else {}
    if caller.is_limited and launches:  # budgets and provider settings are private to the pool
        launches["machines"] = [
            {name: machine[name] for name in MACHINE_FIELDS if name in machine} for machine in launches["machines"]
        ]
        launches["spend"] = []
    kind = "noCapacity" if unplaceable else "ok"
    return AdmissionPreview(tuple(items), launches, {"kind": kind, "unplaceable": unplaceable})


def _with_warnings(preview: Preview, warnings: Mapping[tuple[str, str], Sequence[str]], project: str) -> Preview:
    """Repeat the write's warnings about a job in that job's preview."""
    texts = warnings.get((project, preview.job))
    return replace(preview, warnings=(*preview.warnings, *texts)) if texts else preview


def _ref_document(ref: Ref) -> Document:
    return {"kind": ref.kind, "name": ref.name, "project": ref.project}


def _unplaceable_document(owner: Ref, preview: Preview) -> Document:
    document = _ref_document(owner)
    key = job_key(preview.job)
    if key is not None:
        document |= {"job": key.display_name, "replicaIndex": ROLES.index(key.role), "jobName": key.job}
    return {**document, "reason": preview.message}


def _warnings(preview: Preview) -> Iterator[str]:
    """Yield the reasons a job would wait or be disrupted. These are only warnings: the bundle can still be applied."""
    name = preview.job if preview.job.startswith("job/") else display_ref("job", preview.job)
    if preview.outcome == "unschedulable":
        yield f"{name} would be unschedulable: {preview.message}"
    for warning in preview.warnings:
        yield f"{name} {warning}"
    for capability in preview.missing:
        yield f"{name}: no node in its pool has {capability}"


def _preview_document(preview: Preview) -> Document:
    document: Document = {
        "job": preview.job,
        "answer": preview.outcome,
        "node": preview.node,
        "tier": preview.tier,
        "sentence": preview.message,
    }
    if preview.times:
        document["runTimes"] = [rfc3339(at) for at in preview.times]
    if preview.machine is not None:
        document["machine"] = preview.machine
    if preview.reservation is not None:
        document["reservation"] = preview.reservation
    if preview.drawn:
        document["drawn"] = list(preview.drawn)
    if preview.pulls:
        document["pulls"] = preview.pulls
    if preview.waits_for:
        document["waitsFor"] = preview.waits_for
    if preview.tasks:
        document["tasks"] = preview.tasks
    if preview.reloads:
        document["reloads"] = list(preview.reloads)
    if preview.would_fit:
        document["wouldFit"] = list(preview.would_fit)
    if preview.missing:
        document["missing"] = list(preview.missing)
    if preview.warnings:
        document["warnings"] = list(preview.warnings)
    if preview.tree:
        document["trace"] = preview.tree
    return document
