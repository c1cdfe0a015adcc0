"""Finds the counts that an undo keeps outside a rollout, so that going back a version does not scale down."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from rmctl.api.http.write_rules.scaled_counts import find_scaled
from rmctl.controllers.workloads.rollout.spec_fields import KEPT_IN_ROLLOUT_FIELDS, changed_fields, entries
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import managed_fields
from rmctl.store.specs.generations import Generation


@dataclass(frozen=True)
class ScaledCounts:
    """The counts that scaling has set, by entry. `automatic` names those that a custom resource has set."""

    counts: Mapping[str, int] = field(default_factory=dict)
    automatic: frozenset[str] = frozenset()

    @classmethod
    def read(cls, tx: Tx, live: AnyResource, history: Sequence[Generation]) -> ScaledCounts:
        if not isinstance(live, Bundle):
            return cls()
        counts = find_scaled({"spec": live.document}, managed_fields.everything(tx, live.uid))
        return cls(counts, frozenset(name for name in counts if _has_scaler(tx, live, history, name)))

    def kept_in(self, earlier: Document, current: Document) -> Document:
        """Return the earlier spec with the counts that scaling has raised since.

        If no version has changed, the scaling itself is what to undo, unless a scaler has started the entry from zero.
        """
        if not self.counts:
            return earlier
        has_other_version = any(each.name not in KEPT_IN_ROLLOUT_FIELDS for each in changed_fields(earlier, current))
        jobs, current_entries = [], entries("", current)
        for name, entry in entries("", earlier).items():
            count = entry.get("count", 1)
            if self.counts.get(name, 0) <= count or "tasks" in entry or "tasks" in current_entries[name]:
                jobs.append(entry)
            elif has_other_version or (count == 0 and name in self.automatic):
                jobs.append({**entry, "count": self.counts[name]})
            else:
                jobs.append(entry)
        return {**earlier, "jobs": jobs}


def _has_scaler(tx: Tx, bundle: Bundle, history: Sequence[Generation], entry: str) -> bool:
    for newer, older in pairwise(history):
        after, before = (entries("", each.document).get(entry, {}).get("count") for each in (newer, older))
        if after != before:
            kind, _, name = newer.written_by.partition("/")
            return bool(name) and kind not in BUILT_IN and resources.contains(tx, Ref(kind, name, bundle.project))
    return False
