"""Decides which secret values an undo restores. A reference's `revision` selects its value."""

from __future__ import annotations

from copy import deepcopy

from rmctl.api.http.resources.attached_secrets import MAX_NAMED_KEYS, list_revisions
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import quoted
from rmctl.resources.names import Ref
from rmctl.resources.records.messages import abridged
from rmctl.resources.secret_references import secret_references
from rmctl.store.auth import earlier_values, secret_retention, secrets
from rmctl.store.db.transaction import Tx


def without_retired_values(tx: Tx, ref: Ref, current: Document, earlier: Document) -> tuple[Document, list[str]]:
    """Return the earlier spec with the newer revision of each value that cannot be restored, and notes that say so.

    With the retired revision, the spec would misstate what its jobs get, and applying that value would restart nothing.
    """
    in_use = list_revisions(current)
    if list_revisions(earlier) <= in_use:
        return earlier, []
    restorable = secret_retention.list_restorable(tx, ref)
    newer = {(name, key): revision for name, key, revision in in_use}
    spec, kept = deepcopy(earlier), dict[str, set[str]]()
    for reference in secret_references(spec):
        name, key, revision = value = reference["secret"], reference["key"], reference.get("revision")
        if revision is None or value in in_use or not secrets.is_managed(tx, ref.project, name, key):
            continue
        digest = secrets.find_digest(tx, ref.project, name, key)
        if digest in (None, revision):
            continue
        if value not in restorable or not earlier_values.is_stored(tx, ref.project, name, key, revision):
            reference["revision"] = newer.get((name, key)) or digest
            kept.setdefault(name, set()).add(key)
    return spec, [
        f"secret {name} keeps the newer value of {abridged(sorted(keys), MAX_NAMED_KEYS)}, because the earlier one "
        "can no longer be restored; to revert it, apply the compose file with that value"
        for name, keys in kept.items()
    ]


def warn_of_manual_values(tx: Tx, project: str, before: Document, after: Document) -> list[str]:
    """Warn if an undo changes the `revision` of a key from `rmctl secret set`, which has only its current value."""
    old, new = list_revisions(before), list_revisions(after)
    keys = {(name, key) for name, key, _ in new - old} & {(name, key) for name, key, _ in old - new}
    return [
        f"secret {name} keeps the current value of {key}; to revert it, "
        f"set the earlier value with {quoted('secret set', name, key, project=project)}"
        for name, key in sorted(keys)
        if not secrets.is_managed(tx, project, name, key)
    ]
