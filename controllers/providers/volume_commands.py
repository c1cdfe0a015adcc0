"""The effects on a volume's copies, and the commands that carry them to agents."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from rmctl.controllers.messages import missing_secret
from rmctl.resources.records.copies import OPERATION_FAILED
from rmctl.resources.records.copy_requests import (
    BackUp,
    CopyRequest,
    FillCopy,
    ListBackups,
    Repository,
    parse,
)
from rmctl.resources.records.effect import EffectRecord, Rejected

SECRET_KEYS = ("password", "oldPassword", "accessKey", "secretKey", "region", "sshKey", "knownHosts")
Secrets = Callable[[str, str, str], str | None]
"""Returns the value for (project, secret, key)."""


@dataclass(frozen=True)
class CopyCommand:
    effect: str
    fingerprint: str
    request: CopyRequest


def copy_command(record: EffectRecord, secrets: Secrets | None) -> CopyCommand | Rejected:
    """A missing secret fails the command, because jobs may be waiting for it. Raises ValueError."""
    request = parse(record.request)
    if isinstance(request, FillCopy | BackUp | ListBackups) and request.repository is not None:
        if isinstance(repository := with_secrets(request.repository, record.owner.project, secrets), Rejected):
            return repository
        request = replace(request, repository=repository)
    return CopyCommand(record.id, record.fingerprint, request)


def with_secrets(repository: Repository, project: str, secrets: Secrets | None) -> Repository | Rejected:
    values = {key: value for key in SECRET_KEYS if secrets and (value := secrets(project, repository.secret, key))}
    if "password" not in values:
        return Rejected(missing_secret("backup.secret", project, repository.secret, "password"), OPERATION_FAILED)
    return replace(repository, values=values)
