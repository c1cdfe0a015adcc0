"""Computes the problems and metrics that the status index derives from resources."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from rmctl.api.http.metrics.endpoint import store_metrics
from rmctl.controllers.fleet.status_index import StatusIndex, entry_of
from rmctl.resources.records.problem import ProblemCondition
from rmctl.resources.resource import ManagedResource
from rmctl.store.resource_rows import row_of, with_texts
from rmctl.store.store import Store


def problems_of(resource: ManagedResource[Any, Any]) -> tuple[ProblemCondition, ...]:
    """The problems that an alert sees once the resource is stored."""
    identity = {"uid": resource.uid, "owner": resource.owner, "created_at": resource.created_at}
    return entry_of(SimpleNamespace(**row_of(with_texts(resource)), **resource.ref._asdict(), **identity)).alertable


def gauge(store: Store, name: str, index: StatusIndex | None = None) -> dict[tuple[str, ...], float]:
    """The samples of one metric, by label values."""
    with store.read() as tx:
        (metric,) = (m for m in store_metrics(tx, (index or StatusIndex()).read(tx)) if m.name == name)
    return {tuple(sample.labels.values()): sample.value for sample in metric.samples}
