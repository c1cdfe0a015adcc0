"""Frees the routes and addresses that a failed apply has moved to a new bundle, which its undo leaves in place."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from rmctl.api.http.access import audit
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import writes
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.references import References
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, Claim
from rmctl.resources.records.event import Event
from rmctl.resources.validation import Invalid, parse
from rmctl.store import events, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations
from rmctl.store.specs.undo_guards import GuardedResource


def take_back_claims(
    tx: Tx, members: Sequence[GuardedResource], options: WriteOptions, caller: Caller, criteria: Sequence[str]
) -> None:
    """Remove them from the new bundles, so that their former bundles can be reverted. Raises Problem."""
    former = {claim for member in members for claim in _list_former_claims(tx, member)}
    for member in members:
        live = None if member.changed or not former else resources.find(tx, member.ref)
        if not isinstance(live, Bundle) or not (moved := former & {claim for _, claim in live.spec.claims()}):
            continue
        spec = _without_claims(live, moved)
        desired = {"spec": spec, "labels": dict(live.labels), "annotations": dict(live.annotations)}
        written = writes.roll_back(tx, live, desired, options, References(tx, {live.ref: spec}, criteria=criteria))
        audit.record_write(tx, caller, written.resource, written.outcome)
        names = ", ".join(sorted(name for _, name in moved))
        events.add(tx, live.ref, live.uid, Event("Undone", f"gave back {names}, because its apply failed", "Warning"))


def _list_former_claims(tx: Tx, member: GuardedResource) -> list[Claim]:
    if not member.changed or member.ref.kind != "bundle":
        return []
    for generation in generations.of(tx, member.uid):
        if generation.number == member.generation - 1:
            with suppress(Invalid):  # the undo reports it
                return [claim for _, claim in parse(BundleSpec, generation.document).claims()]
    return []


def _without_claims(bundle: Bundle, claims: Collection[Claim]) -> Document:
    entries = []
    for entry, stored in zip(bundle.spec.jobs, bundle.document["jobs"], strict=True):
        document = without(stored, "address") if ("address", entry.address) in claims else dict(stored)
        if entry.routes:
            routes = zip(entry.routes, stored["routes"], strict=True)
            document["routes"] = [written for route, written in routes if ("route", route.claim) not in claims]
        entries.append(document)
    return {**bundle.document, "jobs": entries}
