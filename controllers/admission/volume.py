"""Warnings about a volume's backups."""

from __future__ import annotations

import re

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.resources.backups import BackupPolicy
from rmctl.resources.commands import set_secret
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.volume import VolumeSpec
from rmctl.resources.names import Ref
from rmctl.resources.quoting import quoted
from rmctl.resources.records.image_volumes import find_job
from rmctl.resources.records.retention import RECENT_HOURS
from rmctl.resources.validation import FieldError

WITH_BUCKET = re.compile(r"s3:(https?://)?+[^/]+/[^/]")
SAMPLE_TIME = 1_704_067_200.0
"""Admission has no clock, so a schedule is sampled from the start of 2024."""


def validate_volume(ref: Ref, spec: VolumeSpec, lookups: Lookups) -> ErrorsAndWarnings:
    backup, warnings = spec.backup, []
    if backup is None:
        return []
    if find_job(ref.name) is not None:
        return [FieldError("spec.backup", "undeclared data cannot be backed up; move it to a named volume")]
    if problem := _location_problem(backup.to):
        warnings.append(f"spec.backup.to: {quoted(backup.to)} {problem}")
    elif backup.to.startswith("/"):
        warnings.append(f'spec.backup.to: "{backup.to}" is lost with the node, unless it is a network file system')
    if count := _count_excess_backups(backup):
        retained = f"every backup stays for {RECENT_HOURS} hours, so this schedule retains about {count}"
        warnings.append(f"spec.backup.keep.last: {retained}")
    if not lookups.secret(ref.project, backup.secret, "password"):
        remedy = set_secret(ref.project, backup.secret, "password")
        warnings.append(f"spec.backup.secret: backups will fail until you run `{remedy}`")
    return warnings


def _count_excess_backups(policy: BackupPolicy) -> int:
    """Return the number of backups that are too recent to remove, if `keep.last` is set and `keep` counts fewer."""
    if policy.keep is None or not policy.keep.last:
        return 0
    at = policy.schedule.next_after(SAMPLE_TIME)
    end, count = at + RECENT_HOURS * HOUR, 0
    while at < end:
        at, count = policy.schedule.next_after(at), count + 1
    return count if count > sum(number for _, number in policy.keep) else 0


def _location_problem(location: str) -> str | None:
    """These are only warnings, because released versions accept such locations."""
    if location.startswith("/") and ":" in location:
        return "contains a colon, so it cannot be mounted; for another host, use sftp:USER@HOST:PATH"
    if location.startswith("s3:") and not WITH_BUCKET.match(location):
        return "names no bucket; expected s3:https://HOST/BUCKET"
    if location != location.rstrip():
        return "ends with whitespace, which becomes part of the directory's name"
    return None
