"""Lists a resource's generations for `GET …/PLURAL/NAME/history`."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.api.http.failed_versions import VersionHistory
from rmctl.api.http.problems import conflict, not_found
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.documents.differences import differences
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref, bundle_of, job_key
from rmctl.resources.records.image_pin import ImagePin
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import generations, managed_fields
from rmctl.store.specs.generations import Generation


def history_document(tx: Tx, ref: Ref) -> Document:
    """Return a resource's generations, newest first. Raises NotFound."""
    check_kind(ref)
    live = resources.find(tx, ref)
    deleted = generations.find_deleted(tx, ref) if live is None else None
    if live is None and deleted is None:
        raise not_found(ref)
    history = list(generations.of(tx, (live or deleted).uid))  # type: ignore[union-attr]
    if live is not None and (not history or history[0].number != live.generation):
        history.insert(0, current_generation(tx, live, history))
    being_undone = generations.list_being_undone(history, live)
    items = [
        _generation_document(generation, older, live)
        | ({"undoInProgress": True} if generation.number in being_undone else {})
        for generation, older in zip(history, [*history[1:], None], strict=True)
    ]
    if live is not None:
        versions = VersionHistory.read(tx, live)
        items = [item | versions.history_fields(item["generation"]) for item in items]
    document: Document = {"kind": "History", "apiVersion": "rmctl/v1", "for": str(ref), "items": items}
    if deleted is not None:
        document |= {
            "deletedAt": rfc3339(deleted.at),
            "restorableUntil": rfc3339(deleted.at + generations.DELETED_RETENTION_SECONDS),
        }
    return document


def check_kind(ref: Ref) -> None:
    """Raise a problem for kinds that have no history."""
    if ref.kind == "job":
        key = job_key(ref.name)
        raise conflict(ref, "is managed by its bundle", hint=command("undo", bundle_of(ref)) if key else "")
    if ref.kind in generations.OPERATIONS:
        raise conflict(ref, f"{ref.kind}s have no history and cannot be undone", hint=command("why", ref))


def current_generation(tx: Tx, live: AnyResource, history: Sequence[Generation]) -> Generation:
    """Return the current generation. It is missing from the history if an older rmctl version wrote it."""
    if history and history[0].number == live.generation:
        return history[0]
    owners = managed_fields.everything(tx, live.uid)
    return Generation(live.generation, live.document, owners, "", None, None, None, "", None, None)


def _generation_document(generation: Generation, older: Generation | None, live: AnyResource | None) -> Document:
    is_current = live is not None and generation.number == live.generation
    document: Document = {"generation": generation.number, "present": is_current, "by": generation.written_by}
    if generation.cause:
        document["cause"] = generation.cause
    if generation.at is not None:
        document["time"] = rfc3339(generation.at)
    if generation.repeats is not None:
        document["repeats"] = generation.repeats
    if older is not None:
        document["changes"] = [difference._asdict() for difference in differences(older.document, generation.document)]
    ready_at, problem = generation.ready_at, generation.problem
    if is_current and live is not None:
        ready_at, problem = ready_at or generations.ready_since(live), generations.problem(live) or ""
    if ready_at is not None:
        document["readyTime"] = rfc3339(ready_at)
    if problem:
        document["problem"] = problem
    if generation.images:
        document["images"] = _images_document(generation.images)
    if generation.undone_at is not None:
        document |= {"undoneBy": generation.undone_by, "undoneTime": rfc3339(generation.undone_at)}
    return {**document, "spec": generation.document}


def _images_document(pins: Sequence[ImagePin]) -> list[Document]:
    """Return the most recent digest for each entry."""
    latest: dict[str, ImagePin] = {}
    for pin in pins:
        latest.setdefault(pin.entry, pin)
    return [pin.model_dump(mode="json", include={"entry", "image", "digest"}) for pin in latest.values()]
