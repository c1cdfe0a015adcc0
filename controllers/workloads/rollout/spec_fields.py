"""Splits the spec of a bundle, node service or template into fields that can be reverted independently."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from rmctl.controllers.workloads.expansion.members import PROBES
from rmctl.resources.canonical_json import Document
from rmctl.resources.field_uses import Use
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.template import TemplateSpec


def _keys_where(matches: Callable[[Use], bool]) -> frozenset[str]:
    """A name has the same meaning in all of these models, so a `SpecField` does not need to know its own."""
    models = (BundleSpec, JobEntry, NodeServiceSpec, TemplateSpec)
    return frozenset(key for model in models for key in model.keys_where(matches))


ONE_SHOT_FIELDS = _keys_where(lambda use: use.change == "request")
"""Spec fields that request a one-time action. They are not part of a spec's version."""
ROLLED_FIELDS = _keys_where(lambda use: use.change in ("restart", "mayRestart") and use.undo == "revert") | {*PROBES}
"""The fields that give an entry a new version, and that an undo takes back."""
ALWAYS_KEPT_FIELDS = _keys_where(lambda use: use.undo == "keep") - ONE_SHOT_FIELDS
KEPT_IN_ROLLOUT_FIELDS = _keys_where(lambda use: use.undo == "keepInRollout") | ALWAYS_KEPT_FIELDS
"""The fields that cannot make a rollout fail."""


class SpecField(NamedTuple):
    """A top-level field, or a field of a bundle's `entry`, or of a node service's `job`.

    The field of an entry whose `name` is empty stands for the entry's existence.
    """

    name: str
    entry: str = ""
    in_job: bool = False

    def __str__(self) -> str:
        parent = "job" if self.in_job else ""
        if self.entry:
            parent = f"jobs[{self.entry}]"
        return ".".join(filter(None, (parent, self.name)))

    @property
    def is_separable(self) -> bool:
        """Whether an undo may keep the field even if it was changed together with the version that failed."""
        return self.name in KEPT_IN_ROLLOUT_FIELDS


def entries(owner: str, spec: Document) -> dict[str, Document]:
    """Return an owner's entries by name. A node service has one, named after the service."""
    return {owner: spec["job"]} if "job" in spec else {entry["jobName"]: entry for entry in spec.get("jobs", ())}


def changed_fields(old: Document, new: Document) -> frozenset[SpecField]:
    """Return the fields that differ. An added or removed entry is a single field."""
    before, after = _values(old), _values(new)
    fields = {field for field in before.keys() | after.keys() if before.get(field) != after.get(field)}
    return frozenset(field for field in fields if not field.name or SpecField("", field.entry) not in fields)


def touched_by(fields: frozenset[SpecField], changes: frozenset[SpecField]) -> frozenset[SpecField]:
    """Return the fields that are among `changes`, belong to an entry that is, or are an entry with such a field."""
    changed_entries = {SpecField("", change.entry) for change in changes}
    in_changed_entries = {field for field in fields if SpecField("", field.entry) in changes}
    return fields & (changes | changed_entries | in_changed_entries)


def _values(spec: Document) -> dict[SpecField, Any]:
    values = {SpecField(name): value for name, value in spec.items() if name not in ("job", "jobs", *ONE_SHOT_FIELDS)}
    values |= {SpecField(name, in_job=True): value for name, value in spec.get("job", {}).items()}
    for entry in spec.get("jobs", ()):
        values |= {SpecField(name, entry["jobName"]): value for name, value in {**entry, "": True}.items()}
    return values


def is_rolled(field: SpecField, *specs: Document) -> bool:
    """Return True if changing the field between these specs begins a rollout.

    For a gang, so does `count`. `startMode` does if the change starts the entry's jobs.
    """
    if field.name == "startMode" and field.entry:
        is_manual = [entries("", spec).get(field.entry, {}).get("startMode") == "manual" for spec in specs]
        return is_manual[0] and not is_manual[-1]
    if field.name == "count":
        return any(entries("", spec).get(field.entry, {}).get("gang") for spec in specs)
    return field.in_job or not field.name or field.name in ROLLED_FIELDS


def jobs_wanted(field: SpecField, spec: Document) -> int:
    """Return the factor that the field contributes to the number of jobs, which is 1 for most fields."""
    if field.name == "resiliencePolicy":
        return 1 if spec.get(field.name) is None else 2
    return int(entries("", spec).get(field.entry, {}).get("count", 1)) if field.name == "count" else 1


def reverted(current: Document, earlier: Document, fields: Collection[str]) -> Document:
    """Return the current spec with the earlier values of these fields.

    Bundle volumes are only added, since removing one retires its data.
    """
    spec = _with_values(current, earlier, {name for name in (*current, *earlier) if name in fields})
    if "volumes" in fields:
        by_name: Document = {}
        for volume in (*earlier.get("volumes", ()), *current.get("volumes", ())):
            by_name.setdefault(volume if isinstance(volume, str) else volume["name"], volume)
        spec["volumes"] = list(by_name.values())
    if "job" in current:
        names = {name for name in (*current["job"], *earlier["job"]) if str(SpecField(name, in_job=True)) in fields}
        spec["job"] = _with_values(current["job"], earlier["job"], names)
    if "jobs" in current:
        old, new = entries("", earlier), entries("", current)
        jobs = (_reverted_entry(name, new.get(name), old.get(name), fields) for name in {**old, **new})
        spec["jobs"] = [entry for entry in jobs if entry is not None]
    return spec


def with_current_values(earlier: Document, current: Document, names: Collection[str]) -> Document:
    """Return a bundle's earlier spec with the current values of these fields, in the bundle and in each entry."""
    current_entries = entries("", current)
    jobs = [_with_values(entry, current_entries.get(entry["jobName"], entry), names) for entry in earlier["jobs"]]
    return _with_values(earlier, current, names) | {"jobs": jobs}


def _reverted_entry(
    entry: str, current: Document | None, earlier: Document | None, fields: Collection[str]
) -> Document | None:
    if current is None or earlier is None:
        return earlier if str(SpecField("", entry)) in fields else current
    return _with_values(
        current, earlier, {name for name in (*current, *earlier) if str(SpecField(name, entry)) in fields}
    )


def _with_values(document: Document, source: Document, names: Collection[str]) -> Document:
    kept = {name: value for name, value in document.items() if name not in names}
    return kept | {name: value for name, value in source.items() if name in names}
