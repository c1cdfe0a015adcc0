"""Resources as rows, and the repair of corrupt rows."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from functools import cache, lru_cache
from itertools import zip_longest
from typing import Any, NamedTuple, TypeVar
from zlib import crc32

from sqlalchemy import bindparam, or_, select, update

from rmctl.resources import registry
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.kinds.custom import DefinedStatus
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource, Status
from rmctl.resources.values import changed
from rmctl.resources.wire import API_VERSION, metadata_of, status_document
from rmctl.store.db.cached_resources import CachedResources
from rmctl.store.db.json_text import json_text
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import changes, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt, TooLarge
from rmctl.store.specs.texts import document_in_log, shortened

MAX_DOCUMENT = 1024 * 1024
AnyResource = Resource[Any, Any]
T = TypeVar("T")
CACHED_TEXTS = 4096
LONGEST_CACHED = 8192
"""Longer texts are not cached."""
_family = prepared(
    select(resources).where(
        or_(
            resources.c.owner == bindparam("u"),
            resources.c.uid == bindparam("u"),
        )
    )
)
_uid = prepared(
    select(resources.c.uid).where(
        resources.c.kind == bindparam("k"), resources.c.project == bindparam("p"), resources.c.name == bindparam("n")
    )
)
_UIDS = tuple(f"u{number}" for number in range(16))
_by_uids = prepared(select(resources).where(resources.c.uid.in_([bindparam(name) for name in _UIDS])))
_of_kind = select(resources).where(resources.c.kind == bindparam("k"))
_all_of_kind = prepared(_of_kind.order_by(resources.c.project, resources.c.name))
_by_uid = prepared(_of_kind.where(resources.c.uid == bindparam("u")))
_last = prepared(
    select(changes.c.document)
    .where(changes.c.uid == bindparam("u"), changes.c.kind == bindparam("k"))
    .order_by(changes.c.revision.desc())
    .limit(1)
)


class Texts(NamedTuple):
    """Canonical JSON of a spec and of a status, with the values that it was made from."""

    document: Document
    spec: str
    status: Status
    status_text: str


def with_texts(resource: AnyResource) -> AnyResource:
    """The resource with its texts. Texts of unchanged values are reused."""
    texts = texts_of(resource, resource.status)
    return resource if texts is resource.texts else changed(resource, texts=texts)


def texts_of(resource: AnyResource, status: Status) -> Texts:
    """Those of the resource with this status."""
    known: Texts | None = resource.texts
    if known is None:
        return Texts(resource.document, canonical(resource.document), status, status_text(status))
    if known.document is resource.document and known.status is status:
        return known
    spec = known.spec if known.document is resource.document else canonical(resource.document)
    return Texts(resource.document, spec, status, known.status_text if known.status is status else status_text(status))


def status_text(status: Status) -> str:
    return (canonical if isinstance(status, DefinedStatus) else json_text)(status_document(status))


@cache
def initial_status(model: type[Status]) -> tuple[Status, str]:
    """The status of new resources, which they share, and its text."""
    status = model()
    return status, status_text(status)


def row_of(resource: AnyResource) -> dict[str, Any]:
    """The columns of a resource that has its texts. Raises TooLarge."""
    texts: Texts = resource.texts
    row = {
        "generation": resource.generation,
        "resource_version": resource.resource_version,
        "spec": _bounded("spec", texts.spec),
        "status": _bounded("status", texts.status_text),
        "labels": json_text(dict(resource.labels)) if resource.labels else "{}",
        "annotations": json_text(dict(resource.annotations)) if resource.annotations else "{}",
        "finalizers": json_text(resource.finalizers) if resource.finalizers else "[]",
        "deletion_timestamp": resource.deletion_timestamp,
    }
    row["checksum"] = checksum(row)
    return row


def change_of(tx: Tx, resource: AnyResource) -> str:
    """The JSON of `to_wire` for a resource that has its texts, for the log of revisions."""
    texts: Texts = resource.texts
    return (
        f'{{"apiVersion":"{API_VERSION}","kind":"{resource.ref.kind}","metadata":{json_text(metadata_of(resource))},'
        f'"spec":{shortened(tx, texts.spec)},"status":{texts.status_text}}}'
    )


def _bounded(field: str, text: str) -> str:
    if len(text) * 4 > MAX_DOCUMENT and len(text.encode()) > MAX_DOCUMENT:
        raise TooLarge(field, len(text.encode()), MAX_DOCUMENT)
    return text


def checksum(row: Any) -> int:
    """The checksum of a row, given as a mapping from column to value."""
    parts = (row["spec"], row["status"], row["labels"], row["annotations"], row["finalizers"])
    return crc32("\0".join((str(row["generation"]), *parts)).encode())


def verified(row: Any) -> Any:
    """Return the row. Raises Corrupt if it does not match its checksum."""
    text = f"{row.generation}\0{row.spec}\0{row.status}\0{row.labels}\0{row.annotations}\0{row.finalizers}"
    if crc32(text.encode()) != row.checksum:
        raise Corrupt(Ref(row.kind, row.name, row.project))
    return row


def corrupt_refs(rows: Iterable[Any]) -> list[str]:
    """The resources whose rows do not match their checksum. A row is a mapping from column to value."""
    return [str(Ref(row["kind"], row["name"], row["project"])) for row in rows if checksum(row) != row["checksum"]]


def resource_of(row: Any, earlier: AnyResource | None = None) -> AnyResource:
    """Build the resource of a row. Raises Corrupt if the row does not match its checksum.

    An `earlier` version of the resource provides the spec and the status, if their text is unchanged.
    """
    verified(row)
    kind = registry.stored_kind(row.kind)
    if earlier is not None and type(earlier.spec) is kind.spec and earlier.texts.spec == row.spec:
        document, spec = earlier.document, earlier.spec
    else:
        document, spec = parse_spec(kind.spec, row.spec)
    if earlier is not None and type(earlier.status) is kind.status and earlier.texts.status_text == row.status:
        status = earlier.status
    else:
        status = parse_status(kind.status, row.status)
    return kind.resource(
        ref=Ref(row.kind, row.name, row.project),
        uid=row.uid,
        generation=row.generation,
        resource_version=row.resource_version,
        spec=spec,
        status=status,
        document=document,
        labels={} if row.labels == "{}" else parse_plain(None, row.labels),
        annotations={} if row.annotations == "{}" else parse_plain(None, row.annotations),
        finalizers=() if row.finalizers == "[]" else tuple(parse_plain(None, row.finalizers)),
        owner=row.owner,
        created_at=row.created_at,
        deletion_timestamp=row.deletion_timestamp,
        texts=Texts(document, row.spec, status, row.status),
    )


RESOURCES = CachedResources(parse=resource_of, serialize=row_of)


def cached(parse: Callable[[Any, str], T]) -> Callable[[Any, str], T]:
    """Cache a parser of short texts. Its readers share the values, which are frozen or never changed."""
    fast = lru_cache(CACHED_TEXTS)(parse)
    return lambda model, text: fast(model, text) if len(text) <= LONGEST_CACHED else parse(model, text)


@cached
def parse_spec(model: Any, text: str) -> tuple[Document, Any]:
    """The spec as it was submitted, and the same with defaults."""
    document: Document = json.loads(text)
    return document, model.model_validate(document)


@cached
def parse_status(model: Any, text: str) -> Any:
    return model.model_validate_json(text)


@cached
def parse_plain(_model: Any, text: str) -> Any:
    """Parse labels, annotations, finalizers or the request of an effect."""
    return json.loads(text)


def list_pending(tx: Tx, kind: str) -> tuple[AnyResource, ...]:
    """The resources of a kind in the phase `pending`, by project and name. Others are only verified: raises Corrupt."""
    return tuple(resource_of(row) for row in tx.execute(_all_of_kind, {"k": kind}) if _is_pending(verified(row)))


def _is_pending(row: Any) -> bool:
    may_be = '"pending"' in row.status or '"phase"' not in row.status
    return may_be and json.loads(row.status).get("phase") in (None, "pending")


def find_status(tx: Tx, kind: str, uid: str) -> Status | None:
    """Without the spec, which takes most of the time to parse. Raises Corrupt."""
    row = tx.execute(_by_uid, {"k": kind, "u": uid}).first()
    return None if row is None else registry.stored_kind(kind).status.model_validate_json(verified(row).status)


def find_living(tx: Tx, uids: Sequence[str]) -> set[str]:
    """Those of the resources that exist and are not being deleted. Raises Corrupt."""
    found: set[str] = set()
    for first in range(0, len(uids), len(_UIDS)):
        values = dict(zip_longest(_UIDS, uids[first : first + len(_UIDS)], fillvalue=""))
        found.update(row.uid for row in tx.execute(_by_uids, values) if verified(row).deletion_timestamp is None)
    return found


def find_uid(tx: Tx, ref: Ref) -> str | None:
    uid: str | None = tx.execute(_uid, {"k": ref.kind, "p": ref.project, "n": ref.name}).scalar_one_or_none()
    return uid


def repair_rows(tx: Tx, ref: Ref) -> None:
    """Make a corrupt row, and those of its children, readable again, so that the resource can be deleted.

    Unreadable fields are reset. Raises Corrupt if the spec is unreadable in the row and in the log of changes.
    """
    uid = find_uid(tx, ref)
    for row in tx.execute(_family, {"u": uid}).all() if uid else ():
        if checksum(row._mapping) != row.checksum:
            values = _salvaged(tx, row)
            values["checksum"] = checksum({**values, "generation": row.generation})
            tx.write(update(resources).where(resources.c.uid == row.uid).values(values))


def _salvaged(tx: Tx, row: Any) -> dict[str, Any]:
    kind = registry.stored_kind(row.kind)
    try:
        spec = _value_or(lambda: _valid(kind.spec, row.spec), None) or _valid(
            kind.spec, _spec_from_log(tx, row.uid, row.kind)
        )
    except (ValueError, TypeError):
        raise Corrupt(Ref(row.kind, row.name, row.project)) from None
    return {
        "spec": spec,
        "status": _value_or(lambda: _valid(kind.status, row.status), "{}"),
        "labels": _value_or(lambda: canonical(dict(json.loads(row.labels))), "{}"),
        "annotations": _value_or(lambda: canonical(dict(json.loads(row.annotations))), "{}"),
        "finalizers": _value_or(lambda: canonical(list(json.loads(row.finalizers))), "[]"),
    }


def _valid(model: Any, text: str) -> str:
    model.model_validate_json(text)
    return text


def _spec_from_log(tx: Tx, uid: str, kind: str) -> str:
    """The newest spec in the log of changes."""
    text = tx.execute(_last, {"u": uid, "k": kind}).scalar_one_or_none()
    return canonical(document_in_log(tx, text or "{}").get("spec") or {})


def _value_or(read: Callable[[], T], other: T) -> T:
    try:
        return read()
    except (ValueError, TypeError):
        return other
