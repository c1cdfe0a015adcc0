"""An in-memory model of an agent's copies, which hold numbered writes, with the real agent's guards."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from rmctl.controllers.fleet.volumes.lookup import new_id
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.copies import (
    COPY_MISSING,
    COPY_NOT_SEALED,
    COPY_OPENED,
    COPY_UNAVAILABLE,
    OPERATION_FAILED,
    RESTIC,
    RSYNC,
    CheckResult,
    CopyRef,
    CopyReport,
    CopyState,
    Inspection,
    LatestBackups,
    Mount,
    Snapshot,
    find_latest,
)
from rmctl.resources.records.copy_requests import (
    BackUp,
    CheckCopy,
    CopyRequest,
    FillCopy,
    InspectCopy,
    ListBackups,
    RemoveCopy,
    SetCopy,
)
from rmctl.resources.records.effect import Applied, ApplyResult, Deferred, Rejected
from rmctl.resources.records.image_volumes import MOUNT_PREFIX, find_job, mount_name, stored_name

COPY_DRIVERS = (Driver(RESTIC), Driver(RSYNC))
BUSY = Deferred("the copy is still open", 1.0)


@dataclass
class FakeCopy:
    ref: CopyRef
    state: CopyState = "filling"
    opened: bool = False
    writes: frozenset[int] = frozenset()
    size_bytes: int | None = None
    used_at: float | None = None
    job_uid: str = ""
    """For an image's `VOLUME`, its last user. An agent retires it before it starts a new job with the same name."""


@dataclass
class Storage:
    """What the nodes share: the backup repositories, and a way to reach each other's copies."""

    find_node: Callable[[str], FakeCopies | None]
    """Returns None while a node is unreachable."""
    snapshots: dict[str, list[tuple[Snapshot, frozenset[int]]]] = field(default_factory=dict)
    checked: dict[str, frozenset[int]] = field(default_factory=dict)
    """The writes on which a drill's command has succeeded, by copy ID."""
    other_fleet: str = ""
    """The origin of a fleet that follows each backup with one of its own, in the same repository."""
    has_changing_files: bool = False
    """Whether jobs rewrite files during every backup."""
    is_unmounted: bool = False
    """Whether the repositories that exist are out of reach, so that a backup finds an empty mount point."""
    strays: set[tuple[str, str]] = field(default_factory=set)
    """The repository and ID of each backup that a current agent has written to its own disk because of that."""
    inspects_copies: bool = False
    """Whether a copy without writes counts as having no files, rather than as an empty database."""


@dataclass
class FakeCopies:
    storage: Storage
    is_open: Callable[[str], bool]
    now: Callable[[], float]
    removing: Callable[[FakeCopy], None] = lambda _copy: None
    by_name: dict[str, FakeCopy] = field(default_factory=dict)
    image_paths: dict[str, dict[tuple[str, str], FakeCopy]] = field(default_factory=dict)
    """For each named copy, the copies for the `VOLUME` paths of its jobs, by job and path."""

    def reports(self) -> tuple[CopyReport, ...]:
        return tuple(
            CopyReport(copy.ref, copy.state, copy.opened, size_bytes=copy.size_bytes, used_at=copy.used_at)
            for copy in self.by_name.values()
        )

    def lose_records(self) -> None:
        """The engine's labels still identify each copy."""
        for copy in self.by_name.values():
            copy.state, copy.opened = ("filled", False) if copy.ref.is_temporary else ("current", True)
            copy.used_at = None

    def attach(self, start: StartJob, paths: Iterable[str]) -> StartJob:
        """Return the command with a copy for each `VOLUME` of its image, as the agent's `image_volumes` chooses it."""
        mounts = {name: mount for name, mount in start.mounts.items() if not name.startswith(MOUNT_PREFIX)}
        beside = [mount.copy.name for mount in mounts.values()]
        for path in paths if start.keep_image_volumes else ():
            name = mount_name(path)
            volume, named = stored_name(start.job, name), start.mounts.get(name)
            current = [copy for copy in self.by_name.values() if (copy.ref.volume, copy.state) == (volume, "current")]
            own = (copy for copy in reversed(current) if copy.job_uid in ("", start.job_uid))
            chosen = (named and self.by_name.get(named.copy.name)) or next(own, None)
            if chosen is None:
                copy_id = new_id(self.now(), start.instance)
                chosen = FakeCopy(CopyRef(f"{volume}-{copy_id}", start.project, volume, copy_id), "current", True)
                self.by_name[chosen.ref.name] = chosen
            for copy in current:
                copy.state = "retired"
            chosen.state = "current" if chosen.state == "retired" else chosen.state
            chosen.job_uid, mounts[name] = start.job_uid, Mount(chosen.ref)
            for other in beside:
                self.image_paths.setdefault(other, {})[start.job, path] = chosen
        return replace(start, mounts=mounts)

    def open(self, start: StartJob) -> Deferred | None:
        named = set(start.spec.container.named_volumes if start.spec.drill else start.spec.volumes)
        mounted = {name for name in start.mounts if not name.startswith(MOUNT_PREFIX)}
        assert mounted == named, f"{start.job} starts without naming all its copies"
        for mount in start.mounts.values():
            if mount.create:
                self.by_name.setdefault(mount.copy.name, FakeCopy(mount.copy, "filled"))
            copy = self.by_name.get(mount.copy.name)
            if copy is None or copy.state not in ("filled", "current"):
                return Deferred(f"cannot mount {mount.copy.name}", 1.0, COPY_UNAVAILABLE)
        for mount in start.mounts.values():
            if not mount.copy.is_temporary:
                self._set(mount.copy, "current")
        return None

    def execute(self, request: CopyRequest) -> ApplyResult:
        name = request.copy.name
        copy = self.by_name.get(name)
        match request:
            case FillCopy():
                return self._fill(request)
            case RemoveCopy():
                return Applied("") if copy is None else self._remove(copy, request.only_if)
            case ListBackups():
                return self._list_backups(request)
            case _ if copy is None:
                return Rejected(f'the container engine has no volume "{name}"', COPY_MISSING)
            case SetCopy(state="sealed") if self.is_open(name):
                return BUSY
            case SetCopy(state="retired") if find_job(request.copy.volume) and self.is_open(name):
                return BUSY
            case SetCopy():
                self._set(request.copy, request.state)
                return Applied("")
            case CheckCopy():
                return Applied(self._check(copy, request.command).encode())
            case InspectCopy():
                used = tuple(key for key, other in self.image_paths.get(name, {}).items() if other.writes)
                return Applied(Inspection(bool(copy.writes), used).encode())
            case BackUp(must_exist=True) if self.storage.is_unmounted:
                return Rejected("cannot open the repository", OPERATION_FAILED)
            case BackUp():
                return self._back_up(request, copy)

    def _back_up(self, request: BackUp, copy: FakeCopy) -> ApplyResult:
        snapshots = self.storage.snapshots.setdefault(request.repository.url, [])
        snapshot = Snapshot(f"{len(snapshots):08x}", self.now(), len(copy.writes), "files", request.host)
        if request.detect_changes and self.storage.has_changing_files:
            snapshot = replace(snapshot, incomplete=True, warning="the file base/1 changed")
        if request.survey:
            snapshot = replace(snapshot, others=sum(each.host != request.host for each, _ in snapshots))
        snapshots += [] if request.prepare_only else [(snapshot, copy.writes)]
        if self.storage.is_unmounted and request.trigger and not request.prepare_only:
            self.storage.strays.add((request.repository.url, snapshot.id))
        if self.storage.other_fleet and not request.prepare_only:
            foreign = replace(snapshot, id=f"{len(snapshots):08x}", host=self.storage.other_fleet)
            snapshots.append((foreign, frozenset()))
        return Applied(snapshot.encode())

    def _list_backups(self, request: ListBackups) -> ApplyResult:
        stored = self.storage.snapshots.get(request.repository.url)
        if stored is None or self.storage.is_unmounted:
            return Rejected("cannot read the repository", OPERATION_FAILED)
        return Applied(
            LatestBackups.of([each for each, _ in stored if request.incomplete or not each.incomplete]).encode()
        )

    def _check(self, copy: FakeCopy, command: tuple[str, ...]) -> CheckResult:
        """`true` succeeds, `false` fails, and any other command succeeds if the copy has a write."""
        if not self.is_open(copy.ref.name):
            return CheckResult("the job ended before the command succeeded")
        if command == ("false",) or not (copy.writes or command == ("true",)):
            return CheckResult("the command failed", f"{len(copy.writes)} rows\n")
        self.storage.checked[copy.ref.id] = copy.writes
        return CheckResult(output=f"{len(copy.writes)} rows\n")

    def _set(self, ref: CopyRef, state: CopyState) -> None:
        copy = self.by_name[ref.name]
        copy.ref, copy.state, copy.opened = ref, state, copy.opened or state == "current"

    def _fill(self, request: FillCopy) -> ApplyResult:
        copy = self.by_name.setdefault(request.copy.name, FakeCopy(request.copy))
        if copy.opened:
            return Rejected("a job has opened the copy", COPY_OPENED)
        if request.repository is not None:
            snapshots = self.storage.snapshots.get(request.repository.url, [])
            latest = find_latest([snapshot for snapshot, _ in snapshots], request.own)
            wanted = latest.id if latest is not None and request.snapshot == "latest" else request.snapshot
            matches = [pair for pair in snapshots if pair[0].id == wanted]
            if not matches:
                return Rejected("the repository has no such backup", OPERATION_FAILED)
            copy.state, copy.writes = "filled", matches[-1][1]
            restored = matches[-1][0]
            if self.storage.inspects_copies and not copy.writes:
                restored = replace(restored, warning=f"backup {restored.id} has no files", is_empty=request.inspect)
            return Applied(restored.encode())
        if request.source:
            node = self.storage.find_node(request.source_node)
            if node is None:
                return Deferred(f"cannot reach {request.source_node}", 1.0)
            source = node.by_name.get(request.source)
            if source is None or (request.final and source.state != "sealed"):
                return Rejected("the source is missing, or is not sealed", OPERATION_FAILED)
            copy.writes = source.writes
        copy.state = "filled" if request.final else copy.state
        return Applied("")

    def _remove(self, copy: FakeCopy, only_if: str) -> ApplyResult:
        if only_if == "unopened" and copy.opened:
            return Rejected("a job has opened the copy", COPY_OPENED)
        if only_if == "sealed" and copy.state != "sealed":
            return Rejected(f"the copy is {copy.state}", COPY_NOT_SEALED)
        if self.is_open(copy.ref.name):
            return BUSY
        del self.by_name[copy.ref.name]
        self.removing(copy)
        return Applied("")
