"""Content-addressed storage for long texts: job files, and large specs in the change log.

Other tables refer to a text by its digest. This saves space, because every status write appends the whole resource to
the change log, and job statuses are written frequently.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence

from sqlalchemy import bindparam, delete, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import Document, digest_of
from rmctl.store import clock_jumps
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import changes, effects, generations, resources
from rmctl.store.db.tables import texts as table
from rmctl.store.db.transaction import Tx

REFERENCE = '{"$text":"%s"}'
"""The placeholder for a large spec in the change log."""
REFERENCE_MARKER = '"spec":{"$text":"'
DIGEST_FIELD = re.compile(r'"digest": ?"([^"]*)"')
MAX_INLINE_SPEC_LENGTH = 8192
"""The maximum length, in characters, of a spec that is stored inline."""
RETENTION_SECONDS = 3600.0
"""How long a text is retained after it was last assigned to a job."""
_put = insert(table)
_insert = prepared(
    _put.on_conflict_do_update(index_elements=["digest"], set_={"at": _put.excluded.at}),
)
_find = prepared(select(table.c.text).where(table.c.digest == bindparam("d")))


def put(tx: Tx, texts: Mapping[str, str]) -> None:
    """Store texts by digest. Call this before writing a job that refers to them."""
    for digest, text in texts.items():
        tx.write(_insert, {"digest": digest, "text": text, "at": tx.now})


def find(tx: Tx, digest: str) -> str | None:
    text: str | None = tx.execute(_find, {"d": digest}).scalar_one_or_none()
    return text


def spec_for_log(tx: Tx, spec: str) -> str:
    """Return a spec's JSON for the change log. A large spec is stored once, and replaced by a reference to it."""
    if len(spec) <= MAX_INLINE_SPEC_LENGTH:
        return spec
    digest = digest_of(spec)
    put(tx, {digest: spec})
    return REFERENCE % digest


def document_in_log(tx: Tx, text: str) -> Document:
    """Parse a change log document, resolving any reference to a large spec."""
    document: Document = json.loads(text)
    digest = _digest_of_spec(document) if REFERENCE_MARKER in text else None
    spec = None if digest is None else find(tx, digest)
    return document if spec is None else {**document, "spec": json.loads(spec)}


def _digest_of_spec(document: Document) -> str | None:
    match document.get("spec"):
        case {"$text": str(digest)}:
            return digest
        case _:
            return None


def unused(tx: Tx) -> Sequence[str]:
    """Return the digests of old texts that no current or retained spec, open effect or revision refers to."""
    cutoff = clock_jumps.expiry_cutoff(tx, RETENTION_SECONDS)
    old = set(tx.execute(select(table.c.digest).where(table.c.at < cutoff)).scalars())
    if not old:
        return ()
    specs = select(resources.c.spec).where(resources.c.spec.contains('"digest"'))
    is_open = effects.c.state.in_(["pending", "indeterminate"])
    requests = select(effects.c.request).where(is_open, effects.c.request.contains('"digest"'))
    retained = select(generations.c.spec).where(generations.c.spec.contains('"digest"'))
    for query in (specs, retained, requests):
        for text in tx.execute(query).scalars():
            old.difference_update(DIGEST_FIELD.findall(text))
    revisions = select(changes.c.document).where(changes.c.document.contains(REFERENCE_MARKER))
    for text in tx.execute(revisions).scalars():
        old.discard(_digest_of_spec(json.loads(text)) or "")
    return sorted(old)


def drop(tx: Tx, digests: Sequence[str]) -> None:
    """Delete texts, except those that were assigned to a job after `unused` returned them."""
    cutoff = clock_jumps.expiry_cutoff(tx, RETENTION_SECONDS)
    tx.write(delete(table).where(table.c.digest.in_(digests), table.c.at < cutoff))
