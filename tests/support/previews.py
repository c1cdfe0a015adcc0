"""Opens sandboxes on a store, as the API does for a plan or a dry run."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.improvement.replacement_preview import ReplacementPreview
from rmctl.controllers.planning.preview import JobPreviews, Preview
from rmctl.controllers.planning.sandbox import ALL_KINDS, Sandbox
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.store import Store


@contextmanager
def sandbox_of(
    store: Store, fleet: Fleet | None = None, documents: dict[Ref, Document] | None = None, **options: Any
) -> Iterator[Sandbox]:
    """Apply the documents to a draft. Without `fleet`, the nodes are taken to be made by hand, and are left alone."""
    with store.read() as snapshot:
        draft = Draft(snapshot, lambda: str(uuid.uuid4()), lambda: None)
        for ref, document in (documents or {}).items():
            put(draft, ref, document)
        with Sandbox(draft, read_fleet(store, snapshot) if fleet is None else fleet.copy(), **options) as sandbox:
            sandbox.skipped |= {"node"} if fleet is None else set()
            yield sandbox


def read_fleet(store: Store, tx: Tx, scheduling: Scheduling = DEFAULT_SCHEDULING) -> Fleet:
    """Load the fleet from a snapshot, without following the store."""
    fleet = Fleet(store, scheduling)
    fleet._load(tx)
    return fleet


def put(tx: Tx, ref: Ref, document: Document) -> None:
    if (stored := resources.find(tx, ref)) is None:
        resources.create(tx, ref, document)
    else:
        resources.replace(tx, stored, document=document)


def run_previews(sandbox: Sandbox, *refs: Ref, traced: bool = False) -> list[Preview]:
    owners = sandbox.write(lambda tx: [resources.get(tx, ref) for ref in refs])
    return [job for jobs in JobPreviews(sandbox, owners, traced=traced).run().values() for job in jobs]


def preview_replacement(store: Store, fleet: Fleet, pool: Ref, document: Document, **options: Any) -> Document:
    with sandbox_of(store, fleet, {pool: document}, preload=ALL_KINDS, **options) as sandbox:
        return ReplacementPreview(sandbox, pool.name).run()


def plan(
    store: Store, fleet: Fleet | None = None, has_time: Callable[[], bool] = lambda: True, /, **bundles: Document | None
) -> list[Preview]:
    """Preview bundles of the default project, in order. None stands for the stored spec."""
    refs = {Ref("bundle", name, "default"): document for name, document in bundles.items()}
    documents = {ref: document for ref, document in refs.items() if document is not None}
    with sandbox_of(store, fleet, documents, has_time=has_time) as sandbox:
        return run_previews(sandbox, *refs)
