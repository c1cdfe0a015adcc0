"""Finds the bundles, node services and spares that use a template.

One request may write thousands of templates, so each project is scanned once per write function, not once per template.
The scan runs in the writer, and reads the specs as plain JSON: building their models would take ten times as long.
"""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import and_, bindparam, or_, select

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import verified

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
            _add(index, Ref(row.kind, row.name, row.project), json.loads(verified(row).spec))
    return sorted({user for at in (template.project, ANY_PROJECT) for user in index.users.get((at, template.name), ())})


def record(tx: Tx, resource: Resource[Any, Any]) -> None:
    """Call it after every change of a spec."""
    _add(_index(tx), resource.ref, resource.document)


def _add(index: _Index, ref: Ref, spec: Document) -> None:
    for template in _templates_of(ref, spec):
        index.users[template].add(ref)


def _index(tx: Tx) -> _Index:
    index: _Index = tx.scratch.get(_Index) or tx.scratch.setdefault(_Index, _Index())
    return index


def _templates_of(ref: Ref, spec: Document) -> list[tuple[str, str]]:
    """Stored specs may also name their fields as the models do."""
    match ref.kind:
        case "bundle":
            names = (entry.get("template") or entry.get("jobName") or entry["job_name"] for entry in spec["jobs"])
            return [(ref.project, name) for name in names]
        case "node-service":
            return [(PROJECT, spec["job"].get("template") or ref.name)]
        case "node":
            spare = spec.get("spare") or {}
            return [(ANY_PROJECT, name) for name in spare.get("warmFor") or spare.get("warm_for") or ()]
        case _:
            return []
