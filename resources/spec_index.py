"""Hidden labels, derived from a resource's spec and deletion, that let a reader find it without scanning its kind.

The store indexes them like other labels, but the resource does not show them. Their keys begin with a character that no
visible label may contain.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rmctl.resources.canonical_json import digest_of
from rmctl.resources.kinds.bundle import Bundle, Claim
from rmctl.resources.kinds.route import Route
from rmctl.resources.names import Ref
from rmctl.resources.registry import KINDS
from rmctl.resources.resource import ManagedResource

VERSION = 2
"""Increment this whenever `hidden_labels` changes, so that the next server rebuilds the rows."""
REFERENCES = {kind.name: kind.references for kind in KINDS if kind.references is not None}
INDEXED_KINDS = (*REFERENCES, "route")
Label = tuple[str, str]
HAS_CLAIMS: Label = ("@claims", "")
REFERENCE_PREFIX = "@refers/"


def hidden_labels(resource: ManagedResource[Any, Any]) -> dict[str, str]:
    ref = resource.ref
    if isinstance(resource, Route):
        return dict(_labels_of_route(resource))
    if ref.kind not in REFERENCES:
        return {}
    labels = dict(map(referring_to, REFERENCES[ref.kind](ref, resource.document)))
    if isinstance(resource, Bundle):
        for _, claim in resource.spec.claims():
            labels.update((HAS_CLAIMS, claiming(claim)))
        if resource.deleting:
            labels.update([deleting_in(resource.project)])
    return labels


def _labels_of_route(route: Route) -> Iterator[Label]:
    yield named(route.name)
    if route.spec.certificate is not None:
        yield using_secret(route.project, route.spec.certificate.secret)
    if route.spec.basic_auth is not None:
        yield using_secret(route.project, route.spec.basic_auth.secret)


def referring_to(target: Ref) -> Label:
    return f"{REFERENCE_PREFIX}{target.kind}/{target.name}", target.project


def target_of(label: Label) -> Ref:
    kind, _, name = label[0].removeprefix(REFERENCE_PREFIX).partition("/")
    return Ref(kind, name, label[1])


def claiming(claim: Claim) -> Label:
    return f"@claim/{digest_of('/'.join(claim))[:32]}", ""


def deleting_in(project: str) -> Label:
    return "@deleting", project


def named(name: str) -> Label:
    """Nodes report routes by name alone, without the project."""
    return "@name", name


def using_secret(project: str, name: str) -> Label:
    return f"@secret/{name}", project
