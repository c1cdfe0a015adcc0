"""The problems of all resources, for alerts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rmctl.resources.records.problem import Problem, problems_of
from rmctl.resources.registry import all_kinds
from rmctl.resources.resource import Resource
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


class Problems:
    """Read from the store once, when they are first asked for, and kept up to date from then on."""

    def __init__(self) -> None:
        self._by_uid: dict[str, tuple[Problem, ...]] | None = None

    def list(self, tx: Tx, project: str | None) -> Sequence[Problem]:
        """Those of a project, or of all projects and of the resources that belong to none; the oldest first."""
        if self._by_uid is None:
            self._by_uid = {}
            for kind in all_kinds():
                for resource in resources.list_all(tx, kind.name):
                    self.put(resource)
        found = [one for every in self._by_uid.values() for one in every if project in (None, one.ref.project)]
        return sorted(found, key=lambda one: (one.since, one.ref, one.condition))

    def put(self, resource: Resource[Any, Any]) -> None:
        if self._by_uid is None:
            return
        found = problems_of(resource)
        if found:
            self._by_uid[resource.uid] = found
        else:
            self._by_uid.pop(resource.uid, None)

    def drop(self, resource: Resource[Any, Any]) -> None:
        if self._by_uid is not None:
            self._by_uid.pop(resource.uid, None)
