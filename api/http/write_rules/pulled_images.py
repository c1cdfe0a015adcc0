"""Keeps the `pulled` field of a bundle's entries when a manifest without it is applied."""

from __future__ import annotations

from rmctl.api.http.write_rules.scaled_counts import entries_of, entry_name
from rmctl.resources.canonical_json import Document


def with_live_pulls(live: Document, fields: Document) -> Document:
    """Removing the field would restart the entry, so it stays for as long as the entry's `image` does."""
    stored = entries_of(live)
    kept = {
        name: {"pulled": stored[name]["pulled"]}
        for name, entry in entries_of(fields).items()
        if "pulled" in stored.get(name, ()) and entry.get("image") == stored[name].get("image")
    }
    if not kept:
        return fields
    jobs = [kept[name] | entry if (name := entry_name(entry)) in kept else entry for entry in fields["spec"]["jobs"]]
    return {**fields, "spec": {**fields["spec"], "jobs": jobs}}
