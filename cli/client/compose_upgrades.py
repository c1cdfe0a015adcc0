"""Keeps the corrections to the compose conversion from restarting the services that 0.4.0 has deployed."""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy

from rmctl.cli.compose.former_values import Correction, FormerValue
from rmctl.cli.manifests.manifest import Manifest
from rmctl.cli.output.terminal import warn
from rmctl.cli.views.wire import Document, job_entries, ready
from rmctl.resources.secret_references import secret_references

FIRST_VERSION_WITH_CORRECTIONS = "0.5.0"


def convert_as_before(bundle: Manifest, server_version: str) -> None:
    """Produce the bundle that the older server's own client would."""
    _restore(bundle, bundle.former_values)
    missing = {former.correction for former in bundle.former_values}
    if effects := "; ".join(correction.value for correction in Correction if correction in missing):
        warn(f"the server has version {server_version}, so {effects}. Upgrade the server, and apply the file again")


def keep_deployed_values(bundle: Manifest, live: Document) -> None:
    """Put back the former values whose correction has to wait for a change."""
    stored, entries = job_entries(live), job_entries(bundle.document)
    kept: list[FormerValue] = []
    dependencies: list[FormerValue] = []
    for name in sorted(entries.keys() & stored.keys()):
        values = [former for former in bundle.former_values if former.job == name]
        outdated = [former for former in values if former.is_in(stored[name])]
        uncorrected = deepcopy(entries[name])
        for former in outdated:
            former.restore(uncorrected)
        old, new = _comparable(stored[name]), _comparable(uncorrected)
        if (capacity := _select(outdated, Correction.CAPACITY)) and not _restarts(old, new):
            kept += capacity
        is_from_before = capacity == _select(values, Correction.CAPACITY)
        if old == new and is_from_before:
            kept += _select(outdated, Correction.RESTARTS)
        dependencies += _select(outdated, Correction.DEPENDENCY)
    kept = [former for former in kept if not former.is_in(entries[former.job])]
    _restore(bundle, kept)
    if names := ", ".join(sorted({former.job for former in _select(kept, Correction.RESTARTS)})):
        warn(f"bundle/{bundle.name}: {Correction.RESTARTS.value}, until you change the service: {names}")
    # A script may rely on "unchanged", and in a ready bundle no service is being kept down.
    if dependencies and ready(live).status != "False" and _differs_only_in(dependencies, entries, stored):
        _restore(bundle, dependencies)


def _select(values: Iterable[FormerValue], correction: Correction) -> list[FormerValue]:
    return [former for former in values if former.correction is correction]


def _restore(bundle: Manifest, values: Iterable[FormerValue]) -> None:
    entries = job_entries(bundle.document)
    for former in values:
        former.restore(entries[former.job])


def _comparable(entry: Document) -> Document:
    """Leave out what the server adds to an entry."""
    entry = deepcopy(entry)
    entry.pop("pulled", None)
    for reference in secret_references({"jobs": [entry]}):
        reference.pop("revision", None)
    return entry


def _restarts(old: Document, new: Document) -> bool:
    """Return True if the change is certain to restart the job. The models make different spellings equal."""
    from rmctl.resources.kinds.job_entry import JobEntry
    from rmctl.resources.validation import Invalid, parse

    if old == new:
        return False
    try:
        before, after = (parse(JobEntry, entry, by_name=False) for entry in (old, new))
    except Invalid:
        return False
    if before.files != after.files and after.reload_signal is None:
        return True
    return any(
        (getattr(first, name) or None) != (getattr(second, name) or None)
        for first, second in ((before, after), (before.requirements, after.requirements))
        for name in first.attributes_where(lambda use: use.change == "restart")
    )


def _differs_only_in(values: Iterable[FormerValue], entries: dict[str, Document], stored: dict[str, Document]) -> bool:
    new = {name: _comparable(entry) for name, entry in entries.items()}
    for former in values:
        former.restore(new[former.job])
    return new == {name: _comparable(entry) for name, entry in stored.items()}
