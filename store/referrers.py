"""Finds the resources whose specs refer to a given resource, as declared by `Kind.references`."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from sqlalchemy import bindparam, or_, select

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.spec_index import REFERENCE_PREFIX, REFERENCES, referring_to, target_of
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import labels, resources
from rmctl.store.db.transaction import Tx

MAX_LOOKUPS = 8
"""A write function that asks about more targets reads all of a project's references, since it may ask thousands."""
ALL_KEYS = REFERENCE_PREFIX, f"{REFERENCE_PREFIX}\U0010ffff"
_references = prepared(
    select(resources.c.kind, resources.c.name, resources.c.project, labels.c.key, labels.c.value)
    .join(labels, labels.c.uid == resources.c.uid)
    .where(
        or_(*(labels.c.kind == kind for kind in REFERENCES)),
        labels.c.key.between(bindparam("first"), bindparam("last")),
        or_(labels.c.value == bindparam("project"), labels.c.value == ""),
    )
)
_any_reference = prepared(
    select(labels.c.uid)
    .where(or_(*(labels.c.kind == kind for kind in REFERENCES)), labels.c.key == bindparam("key"))
    .limit(1),
    key=["key"],
)
"""Most targets have no referrer. Unlike the join, this query finds that out without flushing the write buffer."""


@dataclass
class _Known:
    """The references that a write function has read or written. A draft's writes are not in the database."""

    referrers: defaultdict[Ref, set[Ref]] = field(default_factory=lambda: defaultdict(set))
    targets: set[Ref] = field(default_factory=set)
    projects: set[str] = field(default_factory=set)


def find(tx: Tx, target: Ref) -> list[Ref]:
    """Return the referrers, sorted. May include resources that the caller has since removed or pointed elsewhere."""
    known = _known(tx)
    if target not in known.targets and target.project not in known.projects:
        if len(known.targets) < MAX_LOOKUPS:
            known.targets.add(target)
            key = referring_to(target)[0]
            if tx.execute(_any_reference, {"key": key}).first() is not None:
                _read(tx, known, target.project, key, key)
        else:
            known.projects.add(target.project)
            _read(tx, known, target.project, *ALL_KEYS)
    return sorted({*known.referrers.get(target, ()), *known.referrers.get(Ref(target.kind, target.name), ())})


def record(tx: Tx, ref: Ref, spec: Document) -> None:
    """Note a resource's references. Call this after every spec change."""
    if ref.kind in REFERENCES:
        for target in REFERENCES[ref.kind](ref, spec):
            _known(tx).referrers[target].add(ref)


def _read(tx: Tx, known: _Known, project: str, first_key: str, last_key: str) -> None:
    for row in tx.execute(_references, {"first": first_key, "last": last_key, "project": project}).all():
        known.referrers[target_of((row.key, row.value))].add(Ref(row.kind, row.name, row.project))


def _known(tx: Tx) -> _Known:
    known: _Known = tx.scratch.get(_Known) or tx.scratch.setdefault(_Known, _Known())
    return known
