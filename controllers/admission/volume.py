"""Warnings about a volume's backups."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.resources.kinds.volume import VolumeSpec
from rmctl.resources.names import Ref


def validate_volume(_ref: Ref, spec: VolumeSpec, _lookups: Lookups) -> ErrorsAndWarnings:
    backup, warnings = spec.backup, []
    if backup is not None and backup.dump is None and not backup.stop:
        warnings.append("spec.backup: files that change during a backup may be inconsistent; set dump, or stop: true")
    if backup is not None and backup.to.startswith("/"):
        warnings.append(f'spec.backup.to: "{backup.to}" is lost with the node, unless it is a network file system')
    return warnings
