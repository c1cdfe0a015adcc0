"""Before 0.8.0, pausing a custom resource paused its children. Those stay paused until their owner is resumed."""

from __future__ import annotations

from contextlib import suppress

from rmctl.resources.canonical_json import without
from rmctl.resources.registry import BUILT_IN
from rmctl.store import listing, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.pauses import PAUSED, follows_owner
from rmctl.store.resource_rows import AnyResource

UPGRADED = "pauses-copied"
INDEPENDENT_LABEL = "rmctl/independent"
"""In 0.7.0, it marked the children that were not paused along with their owner."""


def copy_owner_pauses(tx: Tx) -> None:
    """Run once per database, before any reconcile."""
    if meta.find(tx, UPGRADED):
        return
    owners = [ref for kind in resources.stored_kinds(tx) if kind not in BUILT_IN for ref in listing.list_refs(tx, kind)]
    for step in (_copy_pause, _remove_labels):  # the first needs the labels at every level
        for ref in owners:
            with suppress(Corrupt):
                step(tx, resources.get(tx, ref))
    meta.put(tx, UPGRADED, value=True)


def lift_copied_pauses(tx: Tx, before: AnyResource, owner: AnyResource) -> None:
    """If this write has resumed an owner, resume its descendants, except those that a person has paused."""
    if owner.ref.kind in BUILT_IN or PAUSED not in before.annotations or PAUSED in owner.annotations:
        return
    for child in resources.children(tx, owner.uid):
        if child.annotations.get(PAUSED) == _copied_reason(owner):
            resumed = resources.replace(tx, child, annotations=without(dict(child.annotations), PAUSED))
            lift_copied_pauses(tx, child, resumed)


def _copy_pause(tx: Tx, owner: AnyResource) -> None:
    if owner.ref.kind in BUILT_IN or PAUSED not in owner.annotations:
        return
    for child in resources.children(tx, owner.uid):
        loses_pause = INDEPENDENT_LABEL not in child.labels and not follows_owner(child.ref.kind, child.labels)
        if loses_pause and PAUSED not in child.annotations:
            annotations = {**child.annotations, PAUSED: _copied_reason(owner)}
            _copy_pause(tx, resources.replace(tx, child, annotations=annotations))


def _remove_labels(tx: Tx, owner: AnyResource) -> None:
    for child in resources.children(tx, owner.uid):
        if INDEPENDENT_LABEL in child.labels:
            resources.replace(tx, child, labels=without(dict(child.labels), INDEPENDENT_LABEL))


def _copied_reason(owner: AnyResource) -> str:
    """This text is stored, and identifies a copy, so it must not change."""
    return f"until {owner.ref} is resumed"
