"""The background task that backs up the database, secrets and certificates on a schedule."""

from __future__ import annotations

import json
import shutil
import socket
import threading
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import structlog

from rmctl.api.http.access.audit import SERVER, SERVER_UID
from rmctl.cli.server.restic import Inaccessible, Repository, host_of
from rmctl.cli.server.settings import Backup, user_directory
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.resources.backups import Keep
from rmctl.resources.installation import (
    BACKED_UP_FILES,
    DEFINITION_DIRECTORIES,
    DEFINITIONS,
    IN_BACKUP,
    SENT_FILES,
    SETTINGS_HEADER,
)
from rmctl.resources.records import retention
from rmctl.resources.records.copies import GOOD_TAG, describe_missing_config
from rmctl.store import clock_jumps, events, pauses
from rmctl.store.cluster import backup_duty, roster
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.errors import Refused, StoreError
from rmctl.store.maintenance import backups, epochs, scheduled_backups
from rmctl.store.maintenance.scheduled_backups import ScheduledBackups, TakenBackup
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.backups")
POLL_SECONDS = 30.0
RETRY_SECONDS = 600.0


class ServerBackups:
    """Takes the first backup immediately. Only one server takes backups, and while paused, only on request."""

    def __init__(
        self, store: Store, environment: Environment, directory: Path, settings: Backup, config: Path | None = None
    ) -> None:
        self._config = config
        self._store = store
        self._directory = directory
        self._settings = settings
        self._repository = Repository(settings.to, Path(settings.password_file), settings.keys_file)
        self._lock = threading.Lock()
        self._task = PeriodicTask(environment, "backups", self.back_up_if_due, POLL_SECONDS)

    def start(self) -> None:
        self._task.start(immediately=True)

    def stop(self) -> None:
        self._repository.interrupt()
        self._task.stop()

    def back_up_if_due(self) -> float | None:
        with self._lock:
            with self._store.read() as tx:
                stored, state, now = scheduled_backups.find(tx), self._get_state(tx), tx.now
                may_run = roster.has_duty(tx, roster.BACKUP) and pauses.find_hold(tx) is None
            if stored is None or (may_run and state != stored):
                self._record(state)
            # A backup in the future was taken before the clock was set back.
            is_due = (
                state.error
                or state.good_at is None
                or not state.good_at <= now < self._settings.schedule.next_after(state.good_at)
            )
            if not (may_run and is_due):
                return None
            try:
                self._back_up(self._settings.keep)
            except Refused:
                return RETRY_SECONDS
            return None

    def back_up_now(self) -> TakenBackup:
        """Take a backup that starts after this call, and remove no older one. Raises Refused."""
        with self._lock:
            with self._store.read() as tx:
                obstacle = backup_duty.find_obstacle(tx)
            if obstacle:
                raise Refused(obstacle)
            return self._back_up(keep=None)

    def _get_state(self, tx: Tx) -> ScheduledBackups:
        stored, to = scheduled_backups.find(tx), self._settings.to
        state = stored if stored and stored.to == to else ScheduledBackups(to, 0, tx.now)
        return state._replace(max_age_hours=self._settings.max_age_hours)

    def _back_up(self, keep: Keep | None) -> TakenBackup:
        """Record the outcome. Raises Refused."""
        to = self._settings.to
        with self._store.read() as tx:
            state, now, epoch = self._get_state(tx), tx.now, epochs.get(tx)
        try:
            host = socket.gethostname()
            # Only one server takes backups, so a server whose backup has never ended is lost.
            lost_hosts = self._store.write(partial(scheduled_backups.add_lock_holder, host=host)) - {host}
            self._change_password(lost_hosts)
            self._open(epoch, lost_hosts, may_create=state.good_at is None)
            verified = self._save(host_of(epoch))
            self._store.write(partial(backups.record_backup, verified=verified, where=to))
            state = state._replace(good_at=now, error="")
            with self._store.read() as tx:
                is_clock_trusted = clock_jumps.find_in_doubt(tx) is None
            if keep and is_clock_trusted:
                self._remove_expired(keep, host_of(epoch))
        except (StoreError, OSError) as error:
            log.warning("cannot back up the server", error=str(error))
            self._record(state._replace(error=str(error)))
            raise Refused(f"the backup failed: {error}") from error
        log.info("backed up the server", to=to, revision=verified.revision)
        self._store.write(scheduled_backups.clear_lock_holders)
        self._record(state)
        return TakenBackup(to, verified)

    def _remove_expired(self, keep: Keep, host: str) -> None:
        """`host` limits retention to the backups since the last restore."""
        snapshots = self._repository.snapshots()
        candidates = [
            retention.RetentionCandidate(snapshot.at, snapshot.id) for snapshot in snapshots if snapshot.host == host
        ]
        now = datetime.now(UTC)  # the clock with which restic has dated them
        if expired := retention.select_expired(candidates, dict(keep), now):
            self._repository.run("forget", *(backup.id for backup in expired))
            event = retention.removal_event([(backup.id, backup.at.timestamp()) for backup in expired])
            self._store.write(lambda tx: events.add(tx, SERVER, SERVER_UID, event))
            self._repository.run("prune")

    def _record(self, state: ScheduledBackups) -> None:
        self._store.write(partial(scheduled_backups.put, state=state))

    def _change_password(self, lost_hosts: set[str]) -> None:
        if self._settings.old_password_file is None:
            return
        old, new = Path(self._settings.old_password_file), Path(self._settings.password_file)
        if old.is_file() and old.read_bytes().strip() != new.read_bytes().strip() and self._repository.opens_with(old):
            self._repository.unlock(lost_hosts, old)
            self._repository.change_password(old)
            log.info("changed the password of the backup repository", to=self._settings.to)

    def _open(self, epoch: epochs.Epoch, lost_hosts: set[str], *, may_create: bool) -> None:
        """Refuse another database's repository, so that an empty or stale server's backup is never the latest."""
        try:
            snapshots = self._repository.snapshots()
        except Refused as unreadable:
            if not may_create:
                raise
            if self._repository.has_lost_config():
                raise Refused(describe_missing_config(self._settings.to)) from None
            try:
                self._repository.run("init")
            except Refused as error:
                if isinstance(unreadable, Inaccessible):  # `init` has only met the same obstacle
                    raise unreadable from None
                raise Refused(f"{unreadable}; {error}") from None
            return
        if not all(snapshot.is_history_of(epoch) for snapshot in snapshots):
            raise Refused(
                f"{self._settings.to} holds the backups of another database: "
                "restore them with rmctl restore --from, or set backup.to to a new location"
            )
        self._repository.unlock(lost_hosts)

    def _save(self, host: str) -> backups.VerifiedBackup:
        staging = self._directory / backups.DIRECTORY / "staged"
        shutil.rmtree(staging, ignore_errors=True)
        try:
            verified = backups.stage(self._store.engine, self._directory, staging)
            _stage_installation(self._config, staging / IN_BACKUP)
            output = self._repository.run("backup", "--json", f"--host={host}", ".", cwd=staging)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        self._repository.run("check", "--read-data-subset=10%")
        self._repository.run("tag", f"--add={GOOD_TAG}", json.loads(output.splitlines()[-1])["snapshot_id"])
        return verified


def _stage_installation(config: Path | None, target: Path) -> None:
    """Copy the settings, definitions and BACKED_UP_FILES that `rmctl setup` has sent. Other keys are left out."""
    shutil.rmtree(target, ignore_errors=True)  # a restore by hand leaves the old ones in the data directory
    if (user_directory() / DEFINITION_DIRECTORIES[0]).resolve().parent == Path(DEFINITIONS).resolve():
        shutil.copytree(Path(DEFINITIONS).resolve(), target)
    if config is not None and config.is_file() and config.read_bytes().startswith(SETTINGS_HEADER.encode()):
        target.mkdir(exist_ok=True)
        shutil.copyfile(config, target / "server.toml")
        settings = config.read_text(encoding="utf-8")
        for file in (file for pattern in BACKED_UP_FILES for file in Path(SENT_FILES).glob(pattern)):
            if file.is_file() and str(file) in settings:
                copy = target / "files" / file.relative_to(SENT_FILES)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, copy)


def forget_unless_configured(tx: Tx) -> None:
    """Stop expecting scheduled backups on a server without `[backup]`, unless another server has that table."""
    if not roster.is_configured(tx, roster.BACKUP):
        scheduled_backups.remove(tx)
