"""Whether everything that one apply brings would get a place now."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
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
from rmctl.resources.names import ROLES, Ref, job_key, shown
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
"""What a caller that is limited to projects learns about an instance that its plan would launch."""


class Foresight(NamedTuple):
    """`items` has the places of each written resource, in their order; `bought` the machines and their price.

    `admission` is `{kind, unplaceable}`: `ok`, or `noCapacity` with all that would have to wait. An apply with errors
    gets no foresight: it is refused.
    """

    items: tuple[Document, ...]
    bought: Document
    admission: Document


def copy_fleet(tx: Tx, services: Services) -> FleetView:
    """A copy of the fleet that matches the snapshot of a draft. Call it before anything else reads from `tx`."""
    with services.store.publishing:
        changes.head(tx)  # SQLite takes the snapshot at the first read
        return services.copy_fleet()


def foresee(
    tx: Tx,
    services: Services,
    fleet: FleetView,
    results: Sequence[writes.Written],
    caller: Caller,
    *,
    traced: bool = False,
) -> Foresight:
    """Place everything that was written in `tx`, one after the other: each takes up capacity before the next.

    `fleet` comes from `copy_fleet`.
    """
    items: list[Document] = []
    unplaceable: list[Document] = []
    bundles = [written.resource for written in results if isinstance(written.resource, Bundle)]
    scratch = services.scratch(tx, bundles, fleet)
    for written in results:
        item: Document = {}
        match written.resource:
            case Bundle() | NodeService() as owner:
                if isinstance(owner, Bundle):
                    previews = services.plan(tx, owner, traced, scratch)
                else:
                    previews = services.plan_service(tx, owner, scratch)
                item["placements"] = [_preview_document(preview) for preview in previews]
                item["warnings"] = [text for preview in previews for text in _warnings(preview)]
                unplaceable += [_waiting(owner.ref, each) for each in previews if each.answer == "unschedulable"]
            case Reservation() as reservation:
                item["preview"] = found = services.foresee(tx, reservation, scratch)
                if caller.is_limited:  # it names reservations of any project, and the caller may not preempt them
                    found.pop("preemptible", None)
                if not found.get("fits", True):
                    unplaceable.append({**_named(reservation.ref), "reason": found.get("reason", "")})
            case SparePool() as spares:
                obstacle = services.buy_spares(tx, spares, scratch)
                item["warnings"] = [f"{spares.ref} would lack spares: {obstacle}"] if obstacle else []
            case _:
                pass
        items.append(item)
    bought: Document = {"machines": scratch.machines(), "spend": scratch.spend()} if scratch.purchases else {}
    if caller.is_limited and bought:  # budgets and the provider's settings are part of the pool
        bought["machines"] = [{name: one[name] for name in MACHINE_FIELDS if name in one} for one in bought["machines"]]
        bought["spend"] = []
    kind = "noCapacity" if unplaceable else "ok"
    return Foresight(tuple(items), bought, {"kind": kind, "unplaceable": unplaceable})


def _named(ref: Ref) -> Document:
    return {"kind": ref.kind, "name": ref.name, "project": ref.project}


def _waiting(owner: Ref, preview: Preview) -> Document:
    found = _named(owner)
    key = job_key(preview.job)
    if key is not None:
        found |= {"job": key.people, "replicaIndex": ROLES.index(key.role), "jobName": key.job}
    return {**found, "reason": preview.sentence}


def _warnings(preview: Preview) -> Iterator[str]:
    """Why the job would wait, and how it would be disturbed. These are not errors: the bundle can be applied."""
    name = preview.job if preview.job.startswith("job/") else shown("job", preview.job)
    if preview.answer == "unschedulable":
        yield f"{name} would wait: {preview.sentence}"
    for warning in preview.warnings:
        yield f"{name} {warning}"
    for capability in preview.missing:
        yield f"{name}: no node in its pool has {capability}"


def _preview_document(preview: Preview) -> Document:
    document: Document = {
        "job": preview.job,
        "answer": preview.answer,
        "node": preview.node,
        "tier": preview.tier,
        "sentence": preview.sentence,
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
