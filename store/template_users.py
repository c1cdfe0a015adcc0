"""Finds the bundles, node services and spares that use a template.

One request may write thousands of templates, so each project is scanned once per write function, not once per template.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import and_, bindparam, or_, select

from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import PROJECT, NodeService
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import resource_of

ANY_PROJECT = ""
_candidates = prepared(
    select(table).where(
        or_(
            and_(table.c.kind == "bundle", table.c.project == bindparam("p")),
            table.c.kind == "node-service",
            table.c.kind == "node",
        )
    )
)


@dataclass
class _Index:
    users: defaultdict[tuple[str, str], set[Ref]] = field(default_factory=lambda: defaultdict(set))
    """By project and name of the template."""
    scanned_projects: set[str] = field(default_factory=set)


def find(tx: Tx, template: Ref) -> list[Ref]:
    """Sorted. May include resources that the caller has since removed, or changed to use another template."""
    index = _index(tx)
    if template.project not in index.scanned_projects:
        index.scanned_projects.add(template.project)
        for row in tx.execute(_candidates, {"p": template.project}).all():
            record(tx, resource_of(row))
    return sorted(index.users[template.project, template.name] | index.users[ANY_PROJECT, template.name])


def record(tx: Tx, resource: Resource[Any, Any]) -> None:
    """Call it after every change of a spec."""
    for template in _templates_of(resource):
        _index(tx).users[template].add(resource.ref)


def _index(tx: Tx) -> _Index:
    index: _Index = tx.scratch.get(_Index) or tx.scratch.setdefault(_Index, _Index())
    return index


def _templates_of(resource: Resource[Any, Any]) -> list[tuple[str, str]]:
    match resource:
        case Bundle():
            return [(resource.project, entry.template or entry.job_name) for entry in resource.spec.jobs]
        case NodeService():
            return [(PROJECT, resource.spec.job.template or resource.name)]
        case Node() if resource.spec.spare is not None:
            return [(ANY_PROJECT, name) for name in resource.spec.spare.warm_for]
        case _:
            return []
