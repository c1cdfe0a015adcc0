"""What a server asks of a volume's copies, in the one form that effects store and agents receive."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal, get_args

from rmctl.resources.records.copies import CopyRef


@dataclass(frozen=True)
class Repository:
    """A restic repository. The `values` of its secret are added only when a request is sent."""

    url: str
    secret: str
    values: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class FillCopy:
    """Create a copy, and fill it from a snapshot or from the copy `source` on another node.

    It is refused if a job has ever opened the copy. A restore leaves it `filled`, and so does any other
    fill that is `final`. `size_bytes` is the space that it needs.
    """

    copy: CopyRef
    snapshot: str = ""
    repository: Repository | None = None
    source_node: str = ""
    source: str = ""
    final: bool = False
    size_bytes: int = 0
    directory: str = ""
    """Where in the copy to unpack a `tar` dump that does not record its directory."""
    covered: tuple[str, ...] = ()
    """The directories to empty in a drill's copy, because the original job has other mounts over them."""
    own: tuple[str, ...] = ()
    """For the snapshot `latest`, what tells the volume's own backups from those of other data."""
    inspect: bool = False
    """Also report whether the restored copy has no files."""


@dataclass(frozen=True)
class SetCopy:
    """Cancel a copy's operation, and change its state. Sealing waits for its users, and retiring stops them."""

    copy: CopyRef
    state: Literal["sealed", "current", "retired"]


@dataclass(frozen=True)
class BackUp:
    """Back up a copy's files, or the output of a dump command. `keep` is in the syntax of `restic forget`."""

    copy: CopyRef
    repository: Repository
    host: str
    keep: tuple[str, ...] = ()
    dump_instance: str = ""
    dump_command: tuple[str, ...] = ()
    tar: bool = False
    maintain: bool = False
    """Also drop incomplete snapshots, prune, and check a part of the data."""
    prepare_only: bool = False
    """Only open or create the repository, and maintain it."""
    trigger: Literal["", "schedule", "manual"] = ""
    """Empty in a request that 0.3.0 stored."""
    survey: bool = False
    """With `prepare_only`, also count the good backups of other hosts."""
    dump_path: str = ""
    """The directory in the dump's container that a `tar` dump represents. Empty for the copy's mount point."""
    failed_on: tuple[str, ...] = ()
    """Other nodes on which a backup was aborted or lost, and may have left a lock."""
    must_exist: bool = False
    """Fail if the repository is missing, instead of creating it."""
    detect_changes: bool = False
    """Whether a backup of the files is incomplete if one of them changes meanwhile."""


@dataclass(frozen=True)
class ListBackups:
    """Read the repository's `LatestBackups`. `copy` names no engine volume, so this delays no other request."""

    copy: CopyRef
    repository: Repository
    incomplete: bool = False
    """Also list an origin's last incomplete backup."""


@dataclass(frozen=True)
class CheckCopy:
    """Repeat a command in the instance that runs on a drill's copy, until it succeeds or the timeout has passed."""

    copy: CopyRef
    instance: str
    command: tuple[str, ...]
    timeout_seconds: float


@dataclass(frozen=True)
class InspectCopy:
    """Look for files in a copy, and in the `VOLUME` paths of its jobs' images."""

    copy: CopyRef


@dataclass(frozen=True)
class RemoveCopy:
    """Remove a copy, unless the node finds that `only_if` does not hold."""

    copy: CopyRef
    only_if: Literal["", "unopened", "sealed"] = ""


@dataclass(frozen=True)
class VolumeStream:
    """Opens a stream. `send` is the source's end of a move, and `sendSealed` that of its last pass."""

    action: Literal["export", "import", "history", "send", "sendSealed"]
    copy: CopyRef
    snapshot: str = ""
    repository: Repository | None = None
    incomplete: bool = False
    """Whether `history` lists incomplete backups too."""
    own: tuple[str, ...] = ()
    """As in `FillCopy`."""


CopyRequest = FillCopy | SetCopy | BackUp | ListBackups | CheckCopy | InspectCopy | RemoveCopy | VolumeStream
KINDS = {kind.__name__: kind for kind in get_args(CopyRequest)}


def to_document(request: CopyRequest) -> dict[str, Any]:
    """Defaults are omitted, so that an agent rejects only the newer fields that are in use."""
    values, defaults = asdict(request), {each.name: each.default for each in fields(request)}
    used = {name: list(v) if isinstance(v, tuple) else v for name, v in values.items() if v != defaults[name]}
    return {"kind": type(request).__name__, **used}


def parse(document: Mapping[str, Any]) -> CopyRequest:
    """Raises ValueError if the request is unknown or malformed."""
    try:
        values: dict[str, Any] = {name: tuple(v) if isinstance(v, list) else v for name, v in document.items()}
        values |= {
            name: of(**values[name]) for name, of in (("copy", CopyRef), ("repository", Repository)) if name in values
        }
        request: CopyRequest = KINDS[values.pop("kind")](**values)
        request.copy.checked()
    except (KeyError, TypeError) as error:
        raise ValueError(f"unsupported request for a copy: {error}") from None
    return request
