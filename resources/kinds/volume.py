"""Volume: data that outlives jobs, held in one current copy on one node."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.backups import BackupPolicy
from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.drill import DrillFailure, DrillProgress, Proof, Verify
from rmctl.resources.kinds.job_entry import Command, JobName
from rmctl.resources.model import Bool, Frozen, Instant, Number, Text, updated
from rmctl.resources.quoting import quoted
from rmctl.resources.records.image_volumes import find_job
from rmctl.resources.resource import ManagedResource, Spec, Status

VOLUME_FINALIZER = "rmctl/copies"
ABORTED = "it was aborted"
DISPLACED = "it gave way to another operation"
MAX_FINISHED = 5
SERVER_RESTORED = "the server was restored from a backup"
ABANDON_ANNOTATION = "rmctl/abandon-volumes"
"""Allows the deletion of a node that holds persistent volumes."""
CopyState = Literal["current", "filling", "moved", "retired", "unclaimed", "removing"]
Action = Literal["backup", "restore", "verify", "import", "reset", "adopt", "move"]
VolumeState = Literal["New", "InUse", "Unused", "Filling", "Lost", "Unclaimed"]
OperationPhase = Literal[
    "pending", "filling", "filled", "stopping", "copying", "copied", "starting", "checking", "done", "failed"
]


def _check_path(path: str) -> str:
    if not path.startswith("/") or ".." in path.split("/") or not path.isprintable():
        raise ValueError(f'expected an absolute path without "..", such as /data/pgdata, got {quoted(path)}')
    return path


class Dump(Frozen):
    """A command whose output is backed up instead of the volume's files."""

    job: JobName
    """The name of the job in which the command runs, such as `db`. It must mount the volume."""
    command: Command
    """The program and its arguments."""
    tar: Bool = False
    """Whether the output is a tar archive of the volume, which can be restored like any other backup."""
    path: Annotated[Text, Field(max_length=1024), AfterValidator(_check_path)] | None = None
    """The directory in the job's container that the archive represents, such as `PGDATA`. It must be in the volume, and
    defaults to its mount point. If the archive does not match it, the backup is incomplete. The volume's other files
    are backed up too."""

    @model_validator(mode="after")
    def _has_archive(self) -> Dump:
        if self.path is not None and not self.tar:
            raise InvalidField("path", "requires tar: true")
        return self


class VolumeBackup(BackupPolicy):
    """Scheduled backups of a volume, to the repository `TO/PROJECT/NAME`."""

    secret: JobName
    """The secret with the key `password`, plus `accessKey`, `secretKey` and optionally `region` for S3, or `sshKey` and
    `knownHosts` for SFTP. A new `password` takes effect at the next backup; `oldPassword` keeps the previous one."""
    dump: Dump | None = None
    """Back up this command's output. If none of the volume's users is running, the files are backed up instead."""
    stop: Bool = False
    """Stop the volume's users while its files are backed up. If unset, a backup during which a file changes is
    incomplete. An explicit `false` accepts changing files."""
    verify: Verify | None = None
    """A restore drill, which proves the backups by starting a job on the latest one."""
    request: Annotated[Text, Field(min_length=1, max_length=1024)] | None = None
    """Any text, such as the image of an upgrade. A new one makes a backup due, and `status.lastBackup.request` repeats
    it once a backup that began afterwards has succeeded."""

    @model_validator(mode="after")
    def _one_method(self) -> VolumeBackup:
        if self.stop and self.dump is not None:
            raise InvalidField("stop", "cannot be combined with dump, which needs a running job")
        if self.verify is not None and self.dump is not None and not self.dump.tar:
            raise InvalidField("verify", "requires a backup of the files, or a dump with tar: true")
        return self


class VolumeSpec(Spec):
    """Data that outlives the jobs that mount it."""

    backup: VolumeBackup | None = None
    """Scheduled backups."""
    restore_after_seconds: Annotated[Number, Field(ge=0, le=31_536_000)] | None = None
    """Restore the last backup on another node once the volume's node has been lost for this long. It applies only if
    every user has `onDisconnect: stop`."""
    movable: Bool = False
    """Let any drain move the volume, even without `--move-volumes`."""
    implicit: Bool = False
    """Set on a volume that the server created, until someone applies it. A volume without it is persistent."""

    @model_validator(mode="after")
    def _restores_a_backup(self) -> VolumeSpec:
        backup = self.backup
        if self.restore_after_seconds is not None and (backup is None or (backup.dump and not backup.dump.tar)):
            raise InvalidField("restoreAfterSeconds", "requires a backup of the files, or a dump with tar: true")
        return self


class Copy(Frozen):
    """An engine volume on one node."""

    id: str
    """A unique ID. IDs sort by creation time."""
    node: str
    """The node that holds the copy."""
    name: str
    """The name of the volume in the node's container engine."""
    state: CopyState
    """`current`: jobs mount it. `filling`: an operation is writing it. `moved`: it is the source of a move whose users
    are not ready yet. `retired`: it was replaced, and can be adopted. `unclaimed`: it may be newer than the current
    copy. `removing`: its node is being asked to remove it."""
    since: Instant
    """When the copy entered this state."""
    created: bool = True
    """False until the node is known to have created the copy."""
    sealed: bool = False
    """Whether jobs cannot mount a current copy until its node has unsealed it."""
    claim: str = ""
    """The UID of the job, or the ID in the bundle's `status.data`, that the copy was last given to."""
    lineage: str = ""
    """For a copy that was moved here, the ID of the first copy of the same data."""
    first_claim: str = ""
    """The claim under which the copy was created before 0.3.0. Cleared once an agent has reported it."""
    size_bytes: int | None = None
    """The disk space that the copy used when it was last measured."""
    used_at: Instant | None = None
    """When a job last had the copy open, to within ten minutes. It is not tracked while the copy is the one in use."""
    was_retired: bool = False
    """For an unclaimed copy, whether its node knows that it had been replaced."""
    unconfirmed: Bool | None = None
    """Set if only a restored server's records say that the copy is not in use, until its node has reported it."""
    turned_up_late: Bool | None = None
    """Set on a retired copy that was in use, but reached a restored server only after other data had been chosen."""
    deleted: bool = False
    """Whether the volume's document was deleted. The copy is retired once its jobs have stopped, and then expires and
    keeps no cloud instance, even if the volume is applied again."""
    expires_at: Instant | None = None
    """When a retired copy will be removed. If unset, it is kept until it is deleted by name."""
    remove_if: Literal["", "unopened", "sealed"] = ""
    """The condition that the node checks before it removes the copy."""

    def entering(self, state: CopyState, now: float) -> Copy:
        copy = updated(self, sealed=False, was_retired=False, turned_up_late=None, deleted=False)
        return updated(copy, state=state, since=now, expires_at=None, remove_if="")


class Backup(Frozen):
    """A backup in the repository."""

    id: str
    """The ID of the restic snapshot."""
    at: Instant
    """When the backup began. Later writes may be missing from it."""
    size_bytes: int = 0
    """The size of the data."""
    kind: str = "files"
    """`files`, `tar` or `dump`. A plain `dump` can be exported, but not restored."""
    incomplete: Bool | None = None
    """Set if the backup would not bring back its jobs' data. Such a backup is used only if it is named by its ID."""
    unchecked: Bool | None = None
    """Set if its agent was too old to tell whether files changed while they were being copied."""
    is_rollback: Bool | None = None
    """Set if it was restored in preference to a newer backup. It is then `latest` until the next backup."""
    repository: str | None = None
    """The repository that holds it. If unset, that is `status.repository`."""
    request: str | None = None
    """The policy's `request`, if the backup began after it was set."""


class BackupRequest(Frozen):
    """The progress of the policy's `request`."""

    text: str
    """The request."""
    state: Literal["waiting", "due", "done"] = "waiting"
    """`due`: its backup is taken and retried like a scheduled one. `done`: a backup has satisfied it."""


class BackupFailure(Frozen):
    """A failed attempt that no good backup has followed."""

    at: Instant
    """When the attempt failed."""
    error: str
    """Why it failed."""
    is_check: bool = False
    """Whether only the check of a new repository has failed."""
    retry_at: Instant | None = None
    """When the backup is retried. If unset, the next attempt is the scheduled one."""
    scheduled_at: Instant | None = None
    """When the backup was scheduled for. Unset once an attempt has stopped the users."""
    incomplete_attempts: int | None = None
    """The number of incomplete backups among the last scheduled or requested attempt and its retries."""


class RepositoryStatus(Frozen):
    """What the first backup to a repository depends on."""

    url: str
    """The repository's location."""
    state: Literal["unchecked", "empty", "occupied", "inUse"] = "unchecked"
    """`empty`: it has no backups of other data, so the first backup is taken as soon as that stops no job. `occupied`:
    the first backup is left to the schedule, because it would displace those backups as the latest."""
    check_at: Instant | None = None
    """When the repository is checked."""
    others: int = 0
    """The number of backups of other data that the check has found."""
    unrestored_until: Instant | None = None
    """Set if the volume began empty beside those backups. Until this time, `latest` cannot mean a backup of its own."""
    damaged: Bool | None = None
    """Set once a restore has met damaged data, until the last backup has been verified."""


class CatchUp(Frozen):
    """What a restored server has read from the repository."""

    since: Instant | None = None
    """When the server's restored records end."""
    url: str = ""
    """The repository's location. Empty without a backup policy."""
    latest: dict[str, Backup] | None = None
    """The latest good backup of each origin. Unset until the repository has been read."""
    unknown: Backup | None = None
    """A backup of unknown origin that is newer than the records and `lastBackup`."""
    error: str = ""
    """Why the repository cannot be read."""
    failed_at: Instant | None = None
    """When the last read failed."""
    failures: int = 0
    """The number of failed reads."""

    @property
    def is_unread(self) -> bool:
        return bool(self.url) and self.latest is None

    @property
    def is_being_read(self) -> bool:
        return self.is_unread and not self.error


class Operation(Frozen):
    """A backup, or a change of the current copy."""

    id: str
    """A unique ID. The volumes that switch together share it."""
    action: Action
    """What the operation does. `verify` restores a backup into a temporary copy."""
    started_at: Instant
    """When the operation was requested."""
    phase: OperationPhase = "pending"
    """The users run during `filling` and `filled`, and are stopped during `stopping`, `copying` and `copied`. In
    `starting`, the new copy is current. In `checking`, a drill's job is running. `done` and `failed` are final."""
    node: str | None = None
    """The node of the new copy, or of the copy that is being backed up."""
    copy_id: str | None = None
    """The ID of that copy."""
    snapshot: str = ""
    """The backup to restore: an ID, or `latest`."""
    backup: Backup | None = None
    """The backup that was taken or restored."""
    drill: DrillProgress | None = None
    """Set if a `verify` operation runs the policy's drill. Otherwise, it checks only the bytes."""
    group: tuple[str, ...] = ()
    """The names of the volumes that switch together: those of a move, or of a bundle's restore."""
    automatic: bool = False
    """Whether a schedule, `restoreAfterSeconds` or a drain started the operation."""
    optional: bool = False
    """Whether it is a first backup or a retry, which gives way to any request until it has stopped the users."""
    scheduled_at: Instant | None = None
    """For a scheduled backup and its retries, the time that it was scheduled for."""
    request: str | None = None
    """For a backup, the policy's `request` that it is going to satisfy."""
    stops_users: bool = False
    """For a backup, whether the users are stopped while it is taken."""
    force: bool = False
    """For a move, whether it also stops protected jobs, and the active replica without a switch."""
    awaits_switch_of: str | None = None
    """The bundle that has to switch to its standby before the users are stopped."""
    done_bytes: int = 0
    """The progress of the current transfer."""
    stopped_at: Instant | None = None
    """When the users were asked to stop."""
    switched_at: Instant | None = None
    """When the new copy became current."""
    ended_at: Instant | None = None
    """When the operation ended."""
    error: str = ""
    """Why the operation has failed, or is being aborted."""
    warning: str = ""
    """A problem that did not fail the operation, such as a failed repository check."""

    def used_other_repository(self, url: str | None) -> bool:
        return self.backup is not None and self.backup.repository not in (None, url)


class VolumeStatus(Status):
    """The observed state of a volume."""

    state: VolumeState = "New"
    """`New`: the first job to start creates an empty copy. `InUse`, `Unused`: it has a current copy. `Filling`: a new
    copy is being prepared. `Lost`: the current copy or its node is gone. `Unclaimed`: it is waiting for `adopt`."""
    persistent: bool = False
    """Whether the data stays until it is deleted by name. Otherwise, it is retired with its job or bundle."""
    default_persistence: Literal["applies", "off", "exempt"] | None = None
    """`applies`: it is persistent only because its bundle does not set `persistentVolumes`, so the bundle can still
    make it scoped. `exempt`: it stays scoped, because 0.7.0 or earlier created it on an interruptible instance."""
    copies: tuple[Copy, ...] = ()
    """All known copies, oldest first."""
    tracked_since: Instant | None = None
    """When this server began to track the copies. It cannot know whether an older copy had been replaced."""
    deleted_origins: tuple[str, ...] = ()
    """The origins of the last copies that were deleted by name."""
    image_path: str | None = None
    """For a volume that stands in for an image's `VOLUME`, that path, once its job has reported it."""
    is_mounted_file: bool = False
    """Whether `imagePath` is instead a mounted file, and the volume holds the job's changes to it."""
    users: tuple[str, ...] = ()
    """The jobs that name the volume, as BUNDLE/ROLE/JOB."""
    hold: str = ""
    """Why the users must not run. Empty if they may."""
    operation: Operation | None = None
    """The operation in progress."""
    finished: tuple[Operation, ...] = ()
    """The last five finished operations, newest first."""
    last_backup: Backup | None = None
    """The last good backup that this server has taken, restored or found."""
    incomplete_backup: Backup | None = None
    """The newest backup, if it is incomplete. A restore then has to name a backup."""
    catch_up: CatchUp | None = None
    """Set from a restore of the server until the volume's next backup, restore, import or reset."""
    chosen_in_epoch: int | None = None
    """The `epoch` in which an operator chose the data on a restored server, by a restore, import, reset or adoption."""
    backup_request: BackupRequest | None = None
    """Set while the policy has a `request`."""
    backup_failure: BackupFailure | None = None
    """Set from a failed backup until one succeeds."""
    repository: RepositoryStatus | None = None
    """The state of the backup repository."""
    next_backup_at: Instant | None = None
    """When the next backup is due."""
    backups_since: Instant | None = None
    """When the volume first had both data and a backup schedule."""
    last_proof: Proof | None = None
    """The last restore drill that has passed."""
    drill_failure: DrillFailure | None = None
    """Set from a failed drill of the latest backup until one passes."""
    next_drill_at: Instant | None = None
    """When the next drill is due. It is overdue `maxAgeHours` later."""
    maintained_at: Instant | None = None
    """When the repository was last pruned and checked."""
    epoch: int = 0
    """The number of times that the server's database had been restored when this status was computed."""

    @property
    def current(self) -> Copy | None:
        return next((copy for copy in self.copies if copy.state == "current"), None)

    @property
    def has_data(self) -> bool:
        return self.current is not None and self.current.created

    @property
    def unclaimed(self) -> list[Copy]:
        return [copy for copy in self.copies if copy.state == "unclaimed"]

    @property
    def open_request(self) -> str | None:
        """The policy's `request`, until a backup has satisfied it."""
        request = self.backup_request
        return None if request is None or request.state == "done" else request.text

    @property
    def own_backups(self) -> tuple[str, ...]:
        """The origins of the copies, and the ID of the last backup, which may have been restored from another one."""
        origins = sorted({copy.lineage or copy.id for copy in self.copies})
        return (*origins, self.last_backup.id) if self.last_backup else tuple(origins)

    def list_backup_attempts(self, url: str | None) -> list[Operation]:
        """Return the running and the finished backups to this repository, newest first."""
        operations = filter(None, (self.operation, *self.finished))
        return [each for each in operations if each.action == "backup" and not each.used_other_repository(url)]

    def resolve_snapshot(self, wanted: str) -> str:
        """After a rollback, the newest backup has the data that the operator has rejected."""
        last = self.last_backup
        if wanted == "latest" and last is not None and last.is_rollback and self.catch_up is None:
            return last.id
        return wanted

    def may_hide_backups(self, now: float) -> bool:
        """Return True if the last backup may be of a volume that was created again, and has yet to be restored."""
        until = None if self.repository is None else self.repository.unrestored_until
        return self.last_backup is not None and until is not None and now < until

    @property
    def doubts_last_backup(self) -> bool:
        """Whether the repository may have a newer backup of this volume than `last_backup`."""
        return self.catch_up is not None and (self.catch_up.is_unread or self.catch_up.unknown is not None)

    @property
    def is_deleted(self) -> bool:
        """Whether all that is left of the volume is the data that the deletion of its document has retired."""
        return bool(self.copies) and all(copy.deleted or copy.state == "removing" for copy in self.copies)

    def with_copy(self, copy: Copy) -> VolumeStatus:
        """Add the copy, or replace the one with the same ID."""
        copies = {other.id: other for other in (*self.copies, copy)}
        return updated(self, copies=tuple(copies[copy_id] for copy_id in sorted(copies)))

    def in_epoch(self, epoch: int) -> VolumeStatus:
        """Drop the plans and doubt the records from before a restore of the server, which events may have overtaken."""
        if epoch == self.epoch:
            return self
        copies = tuple(
            updated(copy, expires_at=None, unconfirmed=copy.state in ("retired", "moved") or copy.deleted or None)
            for copy in self.copies
        )
        catch_up = CatchUp(since=self.catch_up and self.catch_up.since)
        is_new = not (self.observed_generation or self.copies)
        operation = self.operation and updated(self.operation, error=SERVER_RESTORED)
        return updated(self, epoch=epoch, copies=copies, operation=operation, catch_up=None if is_new else catch_up)

    def without_yielding_operation(self, now: float) -> VolumeStatus:
        """Drop an operation that makes way for a request. Any other makes the volume refuse requests."""
        return self.without_optional_backup().without_scheduled_drill(now)

    def without_optional_backup(self) -> VolumeStatus:
        """Drop a first backup or a retry, which begins again later if it is still needed."""
        operation, current = self.operation, self.current
        if operation is None or not operation.optional or operation.stopped_at is not None:
            return self
        status = updated(self, operation=None)
        if current is None or operation.phase != "filling":
            return status
        return status.with_copy(updated(current, sealed=True))  # unsealing a copy cancels its backup

    def without_scheduled_drill(self, now: float) -> VolumeStatus:
        """End a scheduled drill without a verdict, so that it stays due."""
        operation = self.operation
        if operation is None or operation.action != "verify" or not operation.automatic or operation.error:
            return self
        ended = updated(operation, phase="failed", error=DISPLACED, ended_at=now)
        status = updated(self, operation=None, finished=(ended, *self.finished)[:MAX_FINISHED])
        if (copy := self.find_copy(operation.copy_id)) is None or copy.state != "filling":
            return status
        return status.with_copy(updated(copy.entering("removing", now), remove_if="unopened"))

    def find_named(self, node: str, name: str) -> Copy | None:
        return next((copy for copy in self.copies if (copy.node, copy.name) == (node, name)), None)

    @property
    def is_moving(self) -> bool:
        """Whether a move has passed the disruption rules, for the volume's users and their co-located jobs."""
        return self.operation is not None and self.operation.action == "move" and self.operation.stopped_at is not None

    def find_copy(self, copy_id: str | None) -> Copy | None:
        return next((copy for copy in self.copies if copy.id == copy_id), None)

    def find_operation(self, operation_id: str) -> Operation | None:
        operations = filter(None, (self.operation, *self.finished))
        return next((operation for operation in operations if operation.id == operation_id), None)


class Volume(ManagedResource[VolumeSpec, VolumeStatus]):
    """A volume resource."""

    @property
    def image_job(self) -> str | None:
        """The job, as BUNDLE.ROLE.JOB, if the volume stands in for a `VOLUME` of its image."""
        return find_job(self.name)

    @property
    def awaits_job_on(self) -> str | None:
        """For an image's `VOLUME`, the node on which a copy is waiting for the job to open it."""
        operation, current = self.status.operation, self.status.current
        if operation is not None and operation.action == "adopt":
            return operation.node
        return None if current is None or current.claim else current.node

    @property
    def is_persistent(self) -> bool:
        if self.image_job is not None:
            return False
        return self.status.persistent or not self.spec.implicit or self.spec.backup is not None

    @property
    def node(self) -> str | None:
        """The node that holds the data, if there is any."""
        current = self.status.current
        return current.node if current is not None and current.created else None

    @property
    def was_placed(self) -> bool:
        """Whether a recent operation put the current copy on its node, as opposed to a job that started there."""
        current, operations = self.status.current, filter(None, (self.status.operation, *self.status.finished))
        return current is not None and any(past.switched_at and past.copy_id == current.id for past in operations)

    def is_for(self, claim: str) -> bool:
        """Return True if a job with this claim may mount the current copy. Scoped data never passes to a new owner."""
        current = self.status.current
        return current is not None and not current.deleted and (self.is_persistent or current.claim == claim)

    def needs(self, node: str) -> bool:
        """Return True if the volume keeps this node's cloud instance from being terminated."""
        if self.image_job is not None:
            return False
        copies = (copy for copy in self.status.copies if copy.node == node and copy.state != "removing")
        return any(self.keeps(copy) or copy.state != "retired" for copy in copies if copy.created)

    def is_unused_on(self, node: str) -> bool:
        """Return True if no job names the volume, or all of its copies on this node have been replaced."""
        copies = (copy for copy in self.status.copies if copy.node == node)
        return not self.status.users or all(copy.state == "retired" for copy in copies)

    def keeps(self, copy: Copy) -> bool:
        """Return True if the copy stays until it is deleted by name."""
        return self.is_persistent and not copy.deleted

    @property
    def verify(self) -> Verify | None:
        return None if self.spec.backup is None else self.spec.backup.verify

    @property
    def needs_unchanged_files(self) -> bool:
        """Whether a file that changes spoils a backup. Only the document tells `stop: false` from the default."""
        backup = self.spec.backup
        if backup is None or (backup.dump is not None and backup.dump.path is None):
            return False
        return self.document["backup"].get("stop") is None

    @property
    def repository(self) -> str | None:
        """The location of the volume's restic repository."""
        backup = self.spec.backup
        return None if backup is None else f"{backup.to.rstrip('/')}/{self.project}/{self.name}"
