"""Finds the resources whose specs refer to a given resource, as declared by `Kind.references`.

One request may write thousands of referenced resources, so each project is scanned only once per write function.
"""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field

from sqlalchemy import bindparam, or_, select

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.registry import KINDS
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import verified

REFERENCES = {kind.name: kind.references for kind in KINDS if kind.references is not None}
_candidates = prepared(
    select(table).where(
        or_(*(table.c.kind == kind for kind in REFERENCES)),
        or_(table.c.project == bindparam("p"), table.c.project == ""),
    )
)


@dataclass
class _Index:
    referrers: defaultdict[Ref, set[Ref]] = field(default_factory=lambda: defaultdict(set))
    scanned_projects: set[str] = field(default_factory=set)


def find(tx: Tx, target: Ref) -> list[Ref]:
    """Return the referrers, sorted. May include resources that the caller has since removed or pointed elsewhere."""
    index = _index(tx)
    if target.project not in index.scanned_projects:
        index.scanned_projects.add(target.project)
        for row in tx.execute(_candidates, {"p": target.project}).all():
            record(tx, Ref(row.kind, row.name, row.project), json.loads(verified(row).spec))
    return sorted({*index.referrers.get(target, ()), *index.referrers.get(Ref(target.kind, target.name), ())})


def record(tx: Tx, ref: Ref, spec: Document) -> None:
    """Index a resource's references. Call this after every spec change."""
    if ref.kind in REFERENCES:
        for target in REFERENCES[ref.kind](ref, spec):
            _index(tx).referrers[target].add(ref)


def _index(tx: Tx) -> _Index:
    index: _Index = tx.scratch.get(_Index) or tx.scratch.setdefault(_Index, _Index())
    return index
