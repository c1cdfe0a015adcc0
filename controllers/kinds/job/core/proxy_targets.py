"""Records where a proxy of the edge may be sending traffic, so that the scheduler keeps other bundles away."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import StartSent, StartUnknown
from rmctl.controllers.kinds.job.core.ready_lists import TABLE, possibly_in_use
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.route import HTTP


def record(builder: DecisionBuilder) -> DecisionBuilder:
    """Set `status.proxyTargets`, in the commit that sends a table or learns that an older one is out of use.

    A backend that has left its route keeps its recorded bundle, because the route may be gone or have a new owner.
    """
    if not builder.job.spec.proxy:
        return builder
    tables = list(_tables_in_use(builder))
    if not tables:
        return builder.with_status(proxy_targets=None)
    recorded = builder.status.proxy_targets or {}
    current = set(_backends(builder.view.table))
    targets: dict[str, dict[str, str]] = {}
    for route, endpoint in sorted({backend for table in tables for backend in _backends(table)}):
        bundle = builder.view.bundle_tags.get(route, "")
        if (route, endpoint) not in current:
            bundle = recorded.get(route, {}).get(endpoint, bundle)
        targets.setdefault(route, {})[endpoint] = bundle
    return builder.with_status(proxy_targets=targets)


def _tables_in_use(builder: DecisionBuilder) -> Iterator[Document]:
    """A timeout ends nothing: an instance on a lost node counts until its agent reports it as gone."""
    alive = {row.id for row in builder.view.instances if row.alive}
    alive.update(name for name, state in builder.states.items() if isinstance(state, StartSent | StartUnknown))
    alive.update(start.request["instance"] for start in instances.unconfirmed_starts(builder.view))
    requests = [sent.request for instance in alive for sent in possibly_in_use(builder, instance)]
    requests += (effect.request for effect in builder.effects)
    return (request[TABLE] for request in requests if TABLE in request)


def _backends(table: Document | None) -> list[tuple[str, str]]:
    if table is None:
        return []
    protocol = "tcp" if table["proxy"] == HTTP else table["proxy"].partition("/")[2]
    return [(name, f"{backend}/{protocol}") for name, entry in table["routes"].items() for backend in entry["backends"]]
