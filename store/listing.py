"""Lists resources as raw rows and JSON text, without constructing resource objects."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from json.encoder import encode_basestring as quoted
from typing import Any

from sqlalchemy import ColumnElement, Select, bindparam, case, func, or_, select

from rmctl.resources import registry
from rmctl.resources.instants import rfc3339
from rmctl.resources.labels import OWNER_KIND_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.resource import KEY_ANNOTATION
from rmctl.resources.wire import API_VERSION, OWNER_LABELS, annotation_fields, owner_reference, status_document
from rmctl.store import resource_rows
from rmctl.store.db.cached_resources import BY_LABEL, read_rows
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import changes
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import verified

_by_ref = prepared(
    select(table).where(
        table.c.kind == bindparam("k"), table.c.project == bindparam("p"), table.c.name == bindparam("n")
    )
)
_all = select(table).where(table.c.kind == bindparam("k")).order_by(table.c.project, table.c.name)
_all_of = prepared(_all)
_all_in = prepared(_all.where(table.c.project == bindparam("p")))
_phase = func.coalesce(func.json_extract(table.c.status, "$.phase"), "")
_except_phases = prepared(_all.where(_phase != bindparam("a"), _phase != bindparam("b")))
Key = tuple[str, str]
"""(project, name)."""
_rows = select(table).order_by(table.c.project, table.c.name).limit(bindparam("limit"))
_count = select(func.count()).select_from(table)


def find(tx: Tx, ref: Ref) -> Any:
    """Return a resource's row, or None. Raises Corrupt."""
    row = tx.execute(_by_ref, {"k": ref.kind, "p": ref.project, "n": ref.name}).first()
    return None if row is None else verified(row)


def list_rows(tx: Tx, kind: str, project: str | None = None) -> tuple[Any, ...]:
    """Return the rows of a kind in one project or all projects, ordered by project and name."""
    rows = tx.execute(_all_of, {"k": kind}) if project is None else tx.execute(_all_in, {"k": kind, "p": project})
    return read_rows(tx, rows, verified)


def except_phases(tx: Tx, kind: str, first: str, second: str) -> tuple[Any, ...]:
    """Return the rows of a kind whose `status.phase` is neither of these, ordered by project and name."""
    return read_rows(tx, tx.execute(_except_phases, {"k": kind, "a": first, "b": second}), verified)


def labelled(tx: Tx, kind: str, key: str, value: str, project: str | None = None) -> tuple[Any, ...]:
    """Return the rows of a kind that have a label, ordered by project and name."""
    return _in_project(read_rows(tx, tx.execute(BY_LABEL, {"k": kind, "l": key, "v": value}), verified), project)


def with_uids(tx: Tx, uids: Sequence[str], project: str | None) -> tuple[Any, ...]:
    """Return the rows of these resources, ordered by project and name."""
    return _in_project(read_rows(tx, rows_of(tx, uids), verified), project)


def _in_project(rows: Sequence[Any], project: str | None) -> tuple[Any, ...]:
    matches = [row for row in rows if project is None or row.project == project]
    return tuple(sorted(matches, key=lambda row: (row.project, row.name)))


def list_refs(tx: Tx, kind: str, label: tuple[str, str] | None = None) -> list[Ref]:
    """Return refs to all resources of a kind, including corrupt ones, optionally filtered by label."""
    if label is not None and (cached := resource_rows.RESOURCES.peek_labelled(tx, kind, *label)) is not None:
        return sorted(cached, key=lambda ref: (ref.project, ref.name))
    rows = (
        tx.execute(_all_of, {"k": kind})
        if label is None
        else tx.execute(BY_LABEL, {"k": kind, "l": label[0], "v": label[1]})
    )
    return [Ref(kind, row.name, row.project) for row in rows]


def list_fields(tx: Tx, kind: str, required: str, *others: str) -> Sequence[Any]:
    """Return the project, name and given fields (as text) of each resource that has the `required` field, newest first.

    A field is a path such as `status.phases[#-1].startedAt`. Resources that are being deleted are omitted, and
    checksums are not verified.
    """
    fields = [_field(*path.split(".", 1)) for path in (required, *others)]
    query = select(table.c.project, table.c.name, *fields).order_by(table.c.created_at.desc())
    not_deleted = query.where(table.c.kind == kind, table.c.deletion_timestamp.is_(None))
    return list(tx.execute(not_deleted.where(fields[0].is_not(None))))


def _field(column: str, path: str) -> ColumnElement[Any]:
    return func.json_extract(case((func.json_valid(table.c[column]), table.c[column]), else_="{}"), f"$.{path}")


def labels_of(row: Any) -> dict[str, str]:
    labels: dict[str, str] = {} if row.labels == "{}" else resource_rows.parse_plain(None, row.labels)
    return labels


def key_of(row: Any) -> str:
    """Return the equivalent of `ManagedResource.key` for a row."""
    key = (
        resource_rows.parse_plain(None, row.annotations).get(KEY_ANNOTATION)
        if KEY_ANNOTATION in row.annotations
        else None
    )
    return str(row.name if key is None else key)


def text_of(row: Any) -> str:
    """Build exactly the JSON that `to_wire` would produce, directly from a row's columns."""
    optional = f',"namespace":{quoted(row.project)}' if row.project else ""
    if row.labels != "{}":
        optional += f',"labels":{row.labels}'
    if row.annotations != "{}":
        optional += _annotations(None, row.annotations)
    if row.finalizers != "[]":
        optional += f',"finalizers":{row.finalizers}'
    if row.deletion_timestamp is not None:
        optional += f',"deletionTimestamp":"{_at(row.deletion_timestamp)}"'
    if row.owner:
        labels = json.loads(row.labels) if row.kind in OWNER_LABELS or OWNER_KIND_LABEL in row.labels else {}
        optional += f',"ownerReferences":[{_dumps(owner_reference(row.kind, row.name, labels, row.owner))}]'
    return (
        f'{{"apiVersion":"{API_VERSION}","kind":"{row.kind}","metadata":{{"name":{quoted(row.name)},'
        f'"uid":"{row.uid}","resourceVersion":"{row.resource_version}","generation":{row.generation},'
        f'"creationTimestamp":"{_at(row.created_at)}"{optional}}},"spec":{row.spec},'
        f'"status":{_status(row.kind, row.status)}}}'
    )


@resource_rows.cached
def _annotations(_model: None, text: str) -> str:
    return f",{_dumps(annotation_fields(resource_rows.parse_plain(None, text)))[1:-1]}"


@resource_rows.cached
def _status(kind: str, text: str) -> str:
    """Serialize the status with all of this release's fields, since an older release may have stored fewer."""
    return _dumps(status_document(registry.stored_kind(kind).status.model_validate_json(text)))


def _at(seconds: float) -> str:
    return rfc3339(float(int(seconds)))


def _dumps(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)


def _after(query: Select[Any]) -> Select[Any]:
    return query.where(
        table.c.kind == bindparam("k"),
        table.c.project >= bindparam("p"),
        or_(table.c.project > bindparam("p"), table.c.name > bindparam("n")),
    )


def _after_in_project(query: Select[Any]) -> Select[Any]:
    return query.where(table.c.kind == bindparam("k"), table.c.project == bindparam("p"), table.c.name > bindparam("n"))


_page_of_all = prepared(_after(_rows))
_page_of_project = prepared(_after_in_project(_rows))
_count_in_all = prepared(_after(_count))
_count_in_project = prepared(_after_in_project(_count))


def page(tx: Tx, kind: str, project: str | None, after: Key | None, limit: int) -> tuple[Any, ...]:
    """Return up to `limit` rows after a key, in one project or all, ordered by project and name in code point order."""
    statement = _page_of_all if project is None else _page_of_project
    return read_rows(tx, tx.execute(statement, {**_values(kind, project, after), "limit": limit}), verified)


def count_after(tx: Tx, kind: str, project: str | None, after: Key | None) -> int:
    """Return the number of rows after a key."""
    statement = _count_in_all if project is None else _count_in_project
    return int(tx.execute(statement, _values(kind, project, after)).scalar_one())


def _values(kind: str, project: str | None, after: Key | None) -> dict[str, str]:
    """Build the query parameters. Without `after`, the page starts at the empty name, which sorts first."""
    first, name = after or ("", "")
    return {"k": kind, "p": first if project is None else project, "n": name}


_changed = prepared(
    select(changes.c.uid).where(changes.c.revision > bindparam("after"), changes.c.kind != "event").distinct()
)
_everything = prepared(select(table))
MAX_UIDS_PER_QUERY = 500
"""The maximum number of UIDs per query."""


def changed_since(tx: Tx, revision: int) -> list[str]:
    """Return the UIDs of the resources that were created, changed or deleted after a revision."""
    return [row.uid for row in tx.execute(_changed, {"after": revision})]


def everything(tx: Tx) -> Any:
    """Return the rows of all resources, without verifying checksums."""
    return tx.execute(_everything)


def rows_of(tx: Tx, uids: Sequence[str]) -> Iterator[Any]:
    """Yield the rows of the given resources that still exist, in no particular order and without verifying them."""
    for start in range(0, len(uids), MAX_UIDS_PER_QUERY):
        yield from tx.execute(select(table).where(table.c.uid.in_(uids[start : start + MAX_UIDS_PER_QUERY])))
