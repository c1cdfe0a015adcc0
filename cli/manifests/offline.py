"""`--dry-run=client`: validates documents without a server, using the server's own initial checks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rmctl.api.http import envelope
from rmctl.cli.errors import BadManifest, RejectedField
from rmctl.cli.manifests.documents import locate_causes
from rmctl.cli.manifests.manifest import Manifest
from rmctl.resources.kinds.manifest_rules import new_value_errors
from rmctl.resources.validation import Invalid, parse


def check(manifests: Sequence[Manifest]) -> list[dict[str, Any]]:
    """Return one item per document, shaped like a server response. Raises BadManifest with all errors."""
    causes: list[RejectedField] = []
    hints: list[str] = []
    items = []
    for index, manifest in enumerate(manifests):
        try:
            submission = envelope.read(manifest.document)
            errors = new_value_errors(parse(submission.kind.spec, submission.spec, by_name=False))
        except Invalid as error:
            errors = list(error.errors)
        causes += [RejectedField(error.path, error.message, index, error.reason) for error in errors]
        hints += [problem.hint for problem in errors if problem.hint]
        if not errors:
            items.append({"kind": submission.ref.kind, "name": submission.ref.name, "outcome": "valid", "restarts": []})
    if causes:
        raise BadManifest(locate_causes(causes, manifests), hint=next(iter(hints), ""))
    return items
