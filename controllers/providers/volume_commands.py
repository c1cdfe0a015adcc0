"""The effects on a volume's copies, and the commands that carry them to agents."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from pydantic import TypeAdapter

from rmctl.controllers.messages import missing_secret
from rmctl.resources.records.copies import OPERATION_FAILED, Access, CopyRef
from rmctl.resources.records.effect import Effect, EffectRecord, Rejected

SECRET_KEYS = ("password", "accessKey", "secretKey", "sshKey", "knownHosts")
Secrets = Callable[[str, str, str], str | None]
"""Returns the value for (project, secret, key)."""


@dataclass(frozen=True)
class Repository:
    url: str
    secret: str


@dataclass(frozen=True)
class FillCopy:
    """Create a copy, and fill it from a snapshot or from the copy `source` on another node.

    A restore leaves it `filled`, and so does any other fill that is `final`. `size_bytes` is the space that it needs.
    """

    copy: CopyRef
    snapshot: str = ""
    repository: Repository | None = None
    source_node: str = ""
    source: str = ""
    final: bool = False
    size_bytes: int = 0


@dataclass(frozen=True)
class SetCopy:
    """Change a copy's state, and cancel its running operation."""

    copy: CopyRef
    state: Literal["sealed", "current", "retired"]


@dataclass(frozen=True)
class BackUp:
    """Back up a copy's files, or the output of a dump command. `keep` holds options for `restic forget`."""

    copy: CopyRef
    repository: Repository
    host: str
    keep: tuple[str, ...] = ()
    dump_instance: str = ""
    dump_command: tuple[str, ...] = ()
    tar: bool = False
    maintain: bool = False
    prepare_only: bool = False
    """Only open or create the repository, and maintain it."""


@dataclass(frozen=True)
class RemoveCopy:
    copy: CopyRef
    only_if: Literal["", "unopened", "sealed"] = ""


CopyRequest = FillCopy | SetCopy | BackUp | RemoveCopy
ADAPTERS: dict[str, TypeAdapter[CopyRequest]] = {
    kind.__name__: TypeAdapter(kind) for kind in (FillCopy, SetCopy, BackUp, RemoveCopy)
}
COPY_EFFECTS = frozenset(ADAPTERS)


@dataclass(frozen=True)
class CopyCommand:
    """A request as it is sent, with the secrets for its repository."""

    effect: str
    fingerprint: str
    request: CopyRequest
    access: Access | None = None


@dataclass(frozen=True)
class VolumeStream:
    """A stream request that only the server makes. `send` is the source's end of a move."""

    action: Literal["export", "import", "history", "send", "sendSealed"]
    copy: CopyRef
    snapshot: str = ""
    access: Access | None = None


def effect(key: str, node: str, request: CopyRequest) -> Effect:
    kind = type(request).__name__
    return Effect(kind, key, "agents", ADAPTERS[kind].dump_python(request, mode="json", exclude_defaults=True), node)


def request_of(record: EffectRecord) -> CopyRequest:
    """Raises ValueError if the request is malformed."""
    return ADAPTERS[record.kind].validate_python(record.request)


def copy_command(record: EffectRecord, secrets: Secrets | None) -> CopyCommand | Rejected:
    """A missing secret fails the command, because jobs may be waiting for it."""
    request = request_of(record)
    repository = request.repository if isinstance(request, FillCopy | BackUp) else None
    access = None if repository is None else resolve(repository, record.owner.project, secrets)
    return access if isinstance(access, Rejected) else CopyCommand(record.id, record.fingerprint, request, access)


def resolve(repository: Repository, project: str, secrets: Secrets | None) -> Access | Rejected:
    values = {key: value for key in SECRET_KEYS if secrets and (value := secrets(project, repository.secret, key))}
    if "password" not in values:
        return Rejected(missing_secret("backup.secret", project, repository.secret, "password"), OPERATION_FAILED)
    return Access(repository.url, values)
