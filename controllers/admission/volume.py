"""Warnings about a volume's backups."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.resources.commands import set_secret
from rmctl.resources.kinds.volume import VolumeSpec
from rmctl.resources.names import Ref


def validate_volume(ref: Ref, spec: VolumeSpec, lookups: Lookups) -> ErrorsAndWarnings:
    backup, warnings = spec.backup, []
    if backup is not None and backup.dump is None and not backup.stop:
        warnings.append("spec.backup: files that change during a backup may be inconsistent; set dump, or stop: true")
    if backup is not None and backup.to.startswith("/"):
        warnings.append(f'spec.backup.to: "{backup.to}" is lost with the node, unless it is a network file system')
    if backup is not None and not lookups.secret(ref.project, backup.secret, "password"):
        remedy = set_secret(ref.project, backup.secret, "password")
        warnings.append(f"spec.backup.secret: backups will fail until you run `{remedy}`")
    return warnings
