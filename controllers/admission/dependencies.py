"""Admission checks for `after`: unknown jobs, cron jobs, and cycles within and across bundles."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache

from rmctl.controllers.admission.referenced_specs import list_items
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_fields.dependencies import EntryKey
from rmctl.resources.validation import FieldError

FindBundle = Callable[[str], Document | None]
"""Returns the spec of a bundle in the same project, or None if it does not exist."""
Entries = Mapping[str, Document]


def check_dependencies(name: str, spec: BundleSpec, find_bundle: FindBundle) -> tuple[list[FieldError], list[str]]:
    """Return the errors and warnings for a bundle's dependencies. Jobs in other bundles may be created later."""
    if not any(entry.after for entry in spec.jobs):
        return [], []
    own = {entry.job_name: {"after": entry.after, "schedule": entry.schedule} for entry in spec.jobs}

    @cache
    def entries(bundle: str) -> Entries | None:
        return own if bundle == name else _entries(find_bundle(bundle))

    errors, warnings = [], []
    for index, entry in enumerate(spec.jobs):
        for other in entry.after:
            path, key = f"spec.jobs[{index}].after.{other}", EntryKey.parse(other, name)
            known = entries(key.bundle)
            target = None if known is None else known.get(key.entry)
            if target is not None and target.get("schedule"):
                errors.append(FieldError(path, f'"{other}" is a cron job, which never ends'))
            elif target is None and key.bundle == name:
                errors.append(FieldError(path, f'no job "{key.entry}" in this bundle', f"jobs: {', '.join(own)}"))
            elif target is None:
                missing = f'bundle "{key.bundle}"' if known is None else f"job {other}"
                warnings.append(f"{path}: {missing} does not exist yet; the job will wait for it")
    for index, entry in enumerate(spec.jobs):
        if cycle := _find_cycle(EntryKey(name, entry.job_name), entries):
            chain = " → ".join(key.relative_to(name) for key in cycle)
            errors.append(FieldError(f"spec.jobs[{index}].after", f"cycle {chain}"))
            break
    return errors, warnings


def _entries(bundle: Document | None) -> Entries | None:
    """Index a bundle's entries by name. A spec from the same request may not have been validated yet."""
    if bundle is None:
        return None
    return {str(job.get("jobName")): job for job in list_items(bundle, "jobs")}


def _find_cycle(start: EntryKey, entries: Callable[[str], Entries | None]) -> list[EntryKey]:
    """Return the shortest chain of dependencies from an entry back to itself, or an empty list."""
    parents: dict[EntryKey, EntryKey] = {}
    frontier = [start]
    for key in frontier:
        for other in _dependencies(key, entries):
            if other == start:
                chain = [key]
                while chain[-1] != start:
                    chain.append(parents[chain[-1]])
                return [*reversed(chain), start]
            if other not in parents:
                parents[other] = key
                frontier.append(other)
    return []


def _dependencies(key: EntryKey, entries: Callable[[str], Entries | None]) -> Iterator[EntryKey]:
    after = (entries(key.bundle) or {}).get(key.entry, {}).get("after")
    if isinstance(after, dict):
        yield from (EntryKey.parse(str(name), key.bundle) for name in after)
