"""What a caller that is limited to projects may see and change."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import Denied
from rmctl.api.http.queries import Listing
from rmctl.api.http.services import Caller
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Kind
from rmctl.resources.kinds.alert import AlertSpec
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.names import Ref
from rmctl.resources.resource import Spec
from rmctl.resources.selectors import Expression, Selector

Fields = Mapping[str, "Fields | None"]
"""An allowlist: each field with the allowlist for its value, or None for the whole value."""


def _fields(names: str, **nested: Fields) -> Fields:
    return {**dict.fromkeys(names.split()), **nested}


_METADATA = _fields("name uid resourceVersion generation creationTimestamp deletionTimestamp labels")
_CONDITIONS = _fields("type status reason observedGeneration lastTransitionTime")
SHARED_KINDS: Mapping[str, Fields] = {
    "node": _fields(
        "apiVersion kind",
        metadata=_METADATA,
        spec=_fields("pool tier zone region provider instanceType cordoned"),
        status=_fields(
            "observedGeneration phase zone instanceType capacity capabilities lastHeartbeat agentVersion",
            conditions=_CONDITIONS,
        ),
    ),
    "pool": _fields(
        "apiVersion kind",
        metadata=_METADATA,
        spec=_fields(
            "ranking disconnect maxRestartsPerHour failurePolicies",
            tiers=_fields("name kind scaleOut packingStrategy maxNodes"),
        ),
        status=_fields(
            "observedGeneration nodeCount usedCapacityFraction claimedCapacity totalCapacity waitingJobs",
            tiers=_fields("name nodes prospective maxNodes freeCapacity"),
            conditions=_CONDITIONS,
        ),
    ),
}
"""The fleet-wide kinds that every caller may read, and the fields that a limited caller gets.

Authors of bundles need pool names, labels and capacity. Messages are omitted because they can name any job.
"""


def refusal(caller: Caller, what: str, *, hint: str = "") -> Denied:
    """The 403 for a limited caller; `what` completes "… may not …"."""
    names = sorted(caller.projects or ())
    limit = f"project{'s' * (len(names) != 1)} {', '.join(names)}"
    return Denied(f'{caller.role} "{caller.name}" may not {what}: the token is limited to {limit}', hint=hint)


def check_project(caller: Caller, project: str) -> None:
    """Raises a 403 problem. The error is the same whether or not the project has resources."""
    if not caller.sees(project):
        hint = f"select a project with -p {min(caller.projects or ())}"
        raise refusal(caller, f'access project "{printable(project)}"', hint=hint)


def check_refs(caller: Caller, refs: Iterable[Ref]) -> None:
    """Raises a 403 problem unless all of the resources are in the caller's projects."""
    for ref in refs if caller.is_limited else ():
        if not ref.project:
            raise refusal(caller, f"access {printable(str(ref))}, which belongs to the whole fleet")
        check_project(caller, ref.project)


def check_spec(caller: Caller, spec: Spec) -> None:
    """Raises a 403 problem if a limited caller writes a spec that reaches into other projects."""
    match spec:
        case AlertSpec(scope="all") if caller.is_limited:
            raise refusal(caller, "write an alert with `scope: all`")
        case ReservationSpec(preempts=True) if caller.is_limited:
            raise refusal(caller, "write a reservation with `preempts: true`")
        case _:
            pass


def restrict(listing: Listing, caller: Caller, kind: Kind) -> Listing:
    """The selection of a list or watch, narrowed to the resources that the caller may see."""
    if caller.projects is None or kind.name in SHARED_KINDS:
        return listing
    own = Expression("metadata.namespace", "In", tuple(sorted(caller.projects)))
    return replace(listing, fields=Selector((*listing.fields.expressions, own)))


def redact(document: Document, caller: Caller) -> Document:
    """A resource in wire form as the caller may see it. The bookmarks of a watch pass unchanged."""
    allowed = SHARED_KINDS.get(document["kind"]) if caller.is_limited and "spec" in document else None
    return document if allowed is None else dict(_pick(document, allowed))


def _pick(value: Any, allowed: Fields | None) -> Any:
    if allowed is None:
        return value
    if isinstance(value, list):
        return [_pick(item, allowed) for item in value]
    return {name: _pick(inner, allowed[name]) for name, inner in value.items() if name in allowed}
