"""Long texts, each stored once: the files of jobs, and large specs in the log of changes.

Others hold their digests. Each write of a status adds the whole resource to that log, and jobs are written often.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence

from sqlalchemy import bindparam, delete, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import Document, digest_of
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import changes, effects, resources
from rmctl.store.db.tables import texts as table
from rmctl.store.db.transaction import Tx

REFERENCE = '{"$text":"%s"}'
"""Stands for a large spec in the log of changes."""
IN_LOG = '"spec":{"$text":"'
DIGEST_FIELD = re.compile(r'"digest": ?"([^"]*)"')
LARGE = 8192
"""Characters of a spec that is stored apart."""
KEPT_SECONDS = 3600.0
"""A text is kept for so long after it was last given to a job."""
_put = insert(table)
_insert = prepared(
    _put.on_conflict_do_update(index_elements=["digest"], set_={"at": _put.excluded.at}),
)
_find = prepared(select(table.c.text).where(table.c.digest == bindparam("d")))


def put(tx: Tx, texts: Mapping[str, str]) -> None:
    """Store texts by digest, before a job is written that names them."""
    for digest, text in texts.items():
        tx.write(_insert, {"digest": digest, "text": text, "at": tx.now})


def find(tx: Tx, digest: str) -> str | None:
    found: str | None = tx.execute(_find, {"d": digest}).scalar_one_or_none()
    return found


def shortened(tx: Tx, spec: str) -> str:
    """The canonical JSON of a spec for the log of changes: a large one is stored once, and named by its digest."""
    if len(spec) <= LARGE:
        return spec
    digest = digest_of(spec)
    put(tx, {digest: spec})
    return REFERENCE % digest


def document_in_log(tx: Tx, text: str) -> Document:
    """The document of a revision, with its whole spec."""
    document: Document = json.loads(text)
    digest = _digest_of_spec(document) if IN_LOG in text else None
    spec = None if digest is None else find(tx, digest)
    return document if spec is None else {**document, "spec": json.loads(spec)}


def _digest_of_spec(document: Document) -> str | None:
    match document.get("spec"):
        case {"$text": str(digest)}:
            return digest
        case _:
            return None


def unused(tx: Tx) -> Sequence[str]:
    """The digests of old texts that no spec, open effect or revision mentions."""
    old = set(tx.execute(select(table.c.digest).where(table.c.at < tx.now - KEPT_SECONDS)).scalars())
    if not old:
        return ()
    specs = select(resources.c.spec).where(resources.c.spec.contains('"digest"'))
    is_open = effects.c.state.in_(["pending", "indeterminate"])
    requests = select(effects.c.request).where(is_open, effects.c.request.contains('"digest"'))
    for text in (*tx.execute(specs).scalars(), *tx.execute(requests).scalars()):
        old.difference_update(DIGEST_FIELD.findall(text))
    revisions = select(changes.c.document).where(changes.c.document.contains(IN_LOG))
    for text in tx.execute(revisions).scalars():
        old.discard(_digest_of_spec(json.loads(text)) or "")
    return sorted(old)


def drop(tx: Tx, digests: Sequence[str]) -> None:
    """Delete texts, except for those that a job was given since they were found to be unused."""
    tx.write(delete(table).where(table.c.digest.in_(digests), table.c.at < tx.now - KEPT_SECONDS))
