"""Applies merge patches, strategic merge patches and JSON patches to wire-format resources."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import MappingProxyType
from typing import Any

import jsonpatch
import jsonpointer

from rmctl.api.http import envelope
from rmctl.api.http.envelope import Submission
from rmctl.api.http.problems import Problem, bad_request, translate
from rmctl.api.http.resources.strategic_merge import BadPatch, MergeKeys, apply_strategic_patch
from rmctl.api.http.resources.writes import Patch
from rmctl.resources import canonical_json, merge
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Kind
from rmctl.resources.model import MERGE_KEY
from rmctl.resources.quoting import describe_type
from rmctl.resources.validation import Invalid
from rmctl.resources.wire import to_wire
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"
JSON = "application/json-patch+json"
APPLY = "application/apply-patch+yaml"
MEDIA = (MERGE, STRATEGIC, JSON, APPLY)
MAX_OPERATIONS = 1000
MAX_RESULT_BYTES = 2 * 1024 * 1024
Change = Callable[[Document], Document]


def read_patch(media: str, body: Any, kind: Kind) -> Patch:
    """Parse the body of any patch other than an apply patch. Raises a 400 problem."""
    change = read_change(media, body, merge_keys(kind))

    def patch(_tx: Tx, live: AnyResource) -> tuple[Submission, Document]:
        before = to_wire(live)
        after = change(before)
        try:
            submission = envelope.read(after, kind=kind, project=live.project or None, name=live.name)
        except Invalid as error:
            raise translate(error, live.ref) or error from None
        submission = _with_removed_fields(before["metadata"], after.get("metadata") or {}, submission)
        return submission, merge.without_nulls(submission.owned_fields)

    return patch


def changes_only_labels(body: Any) -> bool:
    """Return True for a merge patch that contains nothing but labels."""
    match body:
        case {"metadata": {"labels": _, **other_metadata}, **other_fields}:
            return not other_metadata and not other_fields
        case _:
            return False


def read_change(media: str, body: Any, keys: MergeKeys = MappingProxyType({})) -> Change:
    """Return a function that applies the patch to a document. Raises a 400 problem.

    A strategic merge patch merges lists by `keys`.
    """
    if media == JSON:
        return _json_patch(body)
    if not isinstance(body, dict):
        raise bad_request(f"a merge patch must be an object, got {describe_type(body)}")
    return _strategic_patch(body, keys) if media == STRATEGIC else lambda old: merge.apply_merge_patch(old, body)


def _with_removed_fields(before: Document, after: Document, submission: Submission) -> Submission:
    """Treat server-managed fields that the patch removes as sent, so that the client gets a warning."""
    removed: Document = {key: None for key in ("finalizers", "ownerReferences") if key in before and not after.get(key)}
    return Submission(**{**submission.__dict__, "sent": {**submission.sent, **removed}})


@functools.cache
def merge_keys(kind: Kind) -> MergeKeys:
    """Return the strategic merge keys for a kind's lists. They are also published in the OpenAPI documents."""
    return {
        (part, name): field[MERGE_KEY]
        for part, model in (("spec", kind.spec), ("status", kind.status))
        for name, field in model.model_json_schema().get("properties", {}).items()
        if MERGE_KEY in field
    }


def _strategic_patch(body: Document, keys: MergeKeys) -> Change:
    def change(document: Document) -> Document:
        try:
            merged: Document = apply_strategic_patch(document, body, keys)
        except BadPatch as error:
            raise bad_request(envelope.printable(str(error))) from None
        return merged

    return change


def _json_patch(body: Any) -> Change:
    if not isinstance(body, list) or len(body) > MAX_OPERATIONS:
        raise bad_request(f"a JSON patch must be a list of up to {MAX_OPERATIONS} operations")
    try:
        operations = [jsonpatch.JsonPatch([operation]) for operation in body]
    except (jsonpatch.JsonPatchException, jsonpointer.JsonPointerException, TypeError, ValueError) as error:
        raise bad_request(f"invalid JSON patch: {envelope.printable(str(error))}") from None

    def change(document: Document) -> Document:
        result: Any = document
        for index, operation in enumerate(operations):
            try:
                result = operation.apply(result)
            except jsonpatch.JsonPatchTestFailed:
                raise Problem(422, "Invalid", f"operation {index}: the test failed") from None
            except (jsonpatch.JsonPatchException, jsonpointer.JsonPointerException, TypeError, KeyError) as error:
                raise Problem(422, "Invalid", f"operation {index}: {envelope.printable(str(error))}") from None
            if canonical_json.size(result) > MAX_RESULT_BYTES:
                raise Problem(422, "Invalid", f"operation {index}: the result is larger than {MAX_RESULT_BYTES} bytes")
        if not isinstance(result, dict):
            raise Problem(422, "Invalid", "the result is not an object")
        return result

    return change
