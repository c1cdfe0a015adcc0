"""Renames stored custom kinds whose names collide with newly added built-in kinds."""

from __future__ import annotations

import json
from collections.abc import Container, Iterator

import structlog
from pydantic import BaseModel, ValidationError
from sqlalchemy import select, update

from rmctl.resources import registry
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Kind
from rmctl.resources.names import RESERVED_KINDS, Ref
from rmctl.store import queue
from rmctl.store.db import meta, tables
from rmctl.store.db.json_text import json_text
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Refused
from rmctl.store.resource_rows import checksum
from rmctl.store.specs.texts import document_in_log

log = structlog.get_logger("rmctl.store")
KNOWN_KINDS = "built-in-kinds"
"""The `meta` entry that lists the previous server's built-in kinds. Resources of any other kind are custom."""
KIND_COLUMNS = (
    tables.resources.c.kind,
    tables.labels.c.kind,
    tables.deleted_resources.c.kind,
    tables.events.c.kind,
    tables.effects.c.owner_kind,
    tables.workflow_runs.c.owner_kind,
)
"""With `queue`, `changes` and `subscriptions`, these are all the columns that hold a custom resource's kind."""


def rename_shadowing_kinds(tx: Tx) -> None:
    """Rename colliding kinds. Call this before anything reads resources. Raises Refused if a new name is in use."""
    known = meta.find(tx, KNOWN_KINDS)
    if known == sorted(registry.BUILT_IN):
        return
    for name in sorted(registry.BUILT_IN.difference(known or RESERVED_KINDS)):
        kind = registry.BY_NAME[name]
        # Version 0.1.0 did not record its kinds, and may have stored built-in and custom resources under one name.
        stored = _stored_resources(tx, name)
        custom = {uid: ref for uid, ref, document in stored if known or _is_foreign(kind, ref, document)}
        if custom:
            _check_no_collision(tx, name)
            count = sum(_rename(tx, uid, ref) for uid, ref in custom.items())
            _rename_changes(tx, name, custom)
            reads = update(tables.subscriptions).where(tables.subscriptions.c.kind == name)
            tx.write(reads.values(kind=registry.stored_name(name)))
            log.warning(
                "a custom kind has the same name as a new built-in kind",
                kind=name,
                stored=registry.stored_name(name),
                resources=count,
            )
    meta.put(tx, KNOWN_KINDS, sorted(registry.BUILT_IN))


def _stored_resources(tx: Tx, kind: str) -> Iterator[tuple[str, Ref, Document]]:
    """Yield the UID, ref and document of each resource, including deleted ones that are still in the change log."""
    changes, resources = tables.changes, tables.resources
    for row in tx.execute(select(changes).where(changes.c.kind == kind, changes.c.type == "DELETED")).all():
        yield row.uid, Ref(kind, row.name, row.project), document_in_log(tx, row.document)
    for row in tx.execute(select(resources).where(resources.c.kind == kind)).all():
        if checksum(row._mapping) == row.checksum:
            document = {"spec": json.loads(row.spec), "status": json.loads(row.status)}
            yield row.uid, Ref(kind, row.name, row.project), document


def _is_foreign(kind: Kind, ref: Ref, document: Document) -> bool:
    """Return True if this resource cannot be of the built-in kind."""
    if ref.project and not kind.namespaced:
        return True
    return _has_other_fields(kind.spec, document.get("spec")) or _has_other_fields(kind.status, document.get("status"))


def _has_other_fields(model: type[BaseModel], value: Document | None) -> bool:
    """Check for missing or unknown fields. Invalid values are ignored, because a later release may be stricter."""
    try:
        model.model_validate(value or {})
    except ValidationError as error:
        return any(
            problem["type"] in ("missing", "extra_forbidden") and len(problem["loc"]) == 1 for problem in error.errors()
        )
    return False


def _check_no_collision(tx: Tx, kind: str) -> None:
    stored = registry.stored_name(kind)
    if tx.execute(select(tables.resources.c.uid).where(tables.resources.c.kind == stored).limit(1)).first():
        raise Refused(
            f"cannot rename the custom kind {kind}, whose name is now built in, to {stored}: "
            "that kind also has resources. Roll back to the previous version, move the resources of either kind to a "
            "new kind, and upgrade again"
        )


def _rename(tx: Tx, uid: str, ref: Ref) -> bool:
    """Change a resource's kind in all tables, and return True if the resource still exists."""
    stored = registry.stored_name(ref.kind)
    exists = tx.execute(select(tables.resources.c.uid).where(tables.resources.c.uid == uid)).first() is not None
    for column in KIND_COLUMNS:
        tx.write(update(column.table).where(column.table.c.uid == uid).values({column: stored}))
    if exists:
        key = (tables.queue.c.kind == ref.kind, tables.queue.c.project == ref.project, tables.queue.c.name == ref.name)
        tx.write(update(tables.queue).where(*key).values(kind=stored, lane=queue.DEFINED))
    return exists


def _rename_changes(tx: Tx, kind: str, uids: Container[str]) -> None:
    changes, stored = tables.changes, registry.stored_name(kind)
    for row in tx.execute(select(changes).where(changes.c.kind == kind)).all():
        if row.uid in uids:
            document = json_text({**json.loads(row.document), "kind": stored})
            tx.write(update(changes).where(changes.c.revision == row.revision).values(kind=stored, document=document))
