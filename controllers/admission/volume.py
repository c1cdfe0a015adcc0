"""Warnings about a volume's backups."""

from __future__ import annotations

import re

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.resources.commands import set_secret
from rmctl.resources.kinds.volume import VolumeSpec
from rmctl.resources.names import Ref
from rmctl.resources.quoting import quoted
from rmctl.resources.records.image_volumes import find_job
from rmctl.resources.validation import FieldError

WITH_BUCKET = re.compile(r"s3:(https?://)?+[^/]+/[^/]")


def validate_volume(ref: Ref, spec: VolumeSpec, lookups: Lookups) -> ErrorsAndWarnings:
    backup, warnings = spec.backup, []
    if backup is None:
        return []
    if find_job(ref.name) is not None:
        return [FieldError("spec.backup", "an image's VOLUME cannot be backed up; mount a named volume at its path")]
    if backup.dump is None and not backup.stop:
        warnings.append("spec.backup: files that change during a backup may be inconsistent; set dump, or stop: true")
    if problem := _location_problem(backup.to):
        warnings.append(f"spec.backup.to: {quoted(backup.to)} {problem}")
    elif backup.to.startswith("/"):
        warnings.append(f'spec.backup.to: "{backup.to}" is lost with the node, unless it is a network file system')
    if not lookups.secret(ref.project, backup.secret, "password"):
        remedy = set_secret(ref.project, backup.secret, "password")
        warnings.append(f"spec.backup.secret: backups will fail until you run `{remedy}`")
    return warnings


def _location_problem(location: str) -> str:
    """These are only warnings, because released versions accept such locations."""
    if location.startswith("/") and ":" in location:
        return "contains a colon, so it cannot be mounted; for another host, use sftp:USER@HOST:PATH"
    if location.startswith("s3:") and not WITH_BUCKET.match(location):
        return "names no bucket; expected s3:https://HOST/BUCKET"
    if location != location.rstrip():
        return "ends with whitespace, which becomes part of the directory's name"
    return ""
