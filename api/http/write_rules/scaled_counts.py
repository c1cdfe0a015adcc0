"""Keeps the counts that `rmctl scale` has set when a manifest without them is applied."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.store.specs import managed_fields


def find_kept(
    live: Document, desired: Document, rows: Mapping[str, str], manager: str, is_child: bool
) -> dict[str, int]:
    """Return the counts that an apply keeps, by entry. `rows` are the bundle's `managed_fields` rows.

    A count is kept unless this manifest has one, or the previous one had. Removing it from a file is a change, except
    for a child: its owner is handing the count over to a scaler, and that must not stop any job.
    """
    stored, wanted = entries_of(live), entries_of(desired)
    omitted = {
        name: stored[name]["count"]
        for name, entry in wanted.items()
        if "count" not in entry and "count" in stored.get(name, ())
        if ("tasks" in entry) == ("tasks" in stored[name])  # an array's count has another meaning
    }
    earlier = [entries_of(manifest) for manifest in _earlier_manifests(rows, manager)] if omitted else []
    kept = {}
    for name, count in omitted.items():
        dropped = [old[name]["count"] for old in earlier if "count" in old.get(name, ())]
        if not dropped:
            kept[name] = count
        elif is_child:
            was_scaled = count not in dropped
            default_is_higher = count == 0 or "tasks" in stored[name]
            if was_scaled or not default_is_higher:
                kept[name] = count
    return kept


def find_scaled(live: Document, rows: Mapping[str, Document]) -> dict[str, int]:
    """Return the counts that scaling has set, by entry. Any other write records its count in `rows`."""
    declared = [entries_of(fields) for fields in rows.values()]
    return {
        name: entry["count"]
        for name, entry in entries_of(live).items()
        if "count" in entry and all(each.get(name, {}).get("count") != entry["count"] for each in declared)
    }


def with_counts(fields: Document, counts: Mapping[str, int]) -> Document:
    if not counts or not entries_of(fields):
        return fields
    jobs = [
        {**entry, "count": counts[entry["jobName"]]} if entry_name(entry) in counts else entry
        for entry in fields["spec"]["jobs"]
    ]
    return {**fields, "spec": {**fields["spec"], "jobs": jobs}}


def describe(counts: Mapping[str, int]) -> Iterator[str]:
    for name, count in counts.items():
        if count != 1:
            yield f"keeping count {count} for {name}, because the manifest sets none; add `count` to change it"


def _earlier_manifests(rows: Mapping[str, str], manager: str) -> Iterator[Document]:
    """Yield what this manager applied or created last, and what the other owners of the entries applied."""
    owners = managed_fields.parse_managers(rows)
    yield managed_fields.parse_last_applied(rows, manager) or owners.get(manager, {})
    for name, fields in owners.items():
        if name != manager and entries_of(fields):
            yield managed_fields.parse_last_applied(rows, name)


def entries_of(fields: Document) -> dict[str, Document]:
    """Return the entries by name. The manifest has not been validated yet."""
    spec = fields.get("spec")
    jobs = spec.get("jobs") if isinstance(spec, dict) else None
    return {name: entry for entry in jobs if (name := entry_name(entry))} if isinstance(jobs, list) else {}


def entry_name(entry: Any) -> str:
    name = entry.get("jobName") if isinstance(entry, dict) else None
    return name if isinstance(name, str) else ""
