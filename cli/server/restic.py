"""Runs restic on the repository that holds the server's backups."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Collection
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rmctl.agent.volumes import lost_config
from rmctl.resources.records import locks, restic_errors
from rmctl.resources.records.copies import GOOD_TAG, describe_missing_config
from rmctl.resources.records.messages import join_clauses
from rmctl.store.errors import Refused
from rmctl.store.maintenance.epochs import Epoch

TIMEOUT_SECONDS = 1800
RETRY_SECONDS, OPEN_SECONDS = 10, 40
"""How long restic may retry an S3 server's refusal, and how long it may wait for the first response."""
MAX_ERROR_LINES = 3
READ_REMEDIES = {
    "restore": "try an older backup with --snapshot",
    "check": "set backup.to to a new location",
    "prune": "set backup.to to a new location",
}
"""The commands that read the data of a repository which an earlier command has opened."""
NO_CONFIG_FILE = re.compile(r"/config: no such file or directory|Lstat: file does not exist")
"""How restic reports a directory without a repository, locally and over SFTP."""
S3_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


class Inaccessible(Refused):
    """A repository cannot be opened, for another reason than that it is missing."""


class NoRepository(Refused):
    pass


class Snapshot(NamedTuple):
    """A good backup. `host` identifies the database and its epoch."""

    at: datetime
    id: str
    host: str

    def is_history_of(self, epoch: Epoch) -> bool:
        store_id, _, number = self.host.rpartition(".")
        return store_id == epoch.store_id and int(number) <= epoch.number


def host_of(epoch: Epoch) -> str:
    return f"{epoch.store_id}.{epoch.number}"


def parse_keys(text: str) -> dict[str, str]:
    """Parse AWS_… assignments, as written for a shell or for systemd."""
    return dict(re.findall(r"""(?m)^[ \ufeff]*(?:export +)?(AWS_\w+) *= *["']?([^\s"']+)""", text))


class Repository:
    """A restic repository. Every method raises Refused if restic fails."""

    def __init__(self, url: str, password_file: Path, keys_file: str | None = None) -> None:
        self.url = url
        self._keys_file = keys_file
        self._password_file = password_file.absolute()
        self._process: subprocess.Popen[str] | None = None
        self._interrupted = False

    def snapshots(self) -> list[Snapshot]:
        """Return the good snapshots, oldest first."""
        if self.url.startswith("s3:"):
            self._probe(self._password_file)
        listed = json.loads(self.run("snapshots", "--no-lock", "--json", f"--tag={GOOD_TAG}")) or ()
        return sorted(Snapshot(datetime.fromisoformat(s["time"]), s["short_id"], s["hostname"]) for s in listed)

    def unlock(self, lost_hosts: Collection[str], password_file: Path | None = None) -> None:
        """Remove the stale locks, and those of servers on `lost_hosts`."""
        run = partial(self.run, password_file=password_file)
        run("unlock")
        ids = run("list", "locks", "--no-lock").split() if lost_hosts else ()
        held = [json.loads(run("cat", "lock", lock_id, "--no-lock")) for lock_id in ids]
        if locks.are_abandoned(held, lost_hosts.__contains__, datetime.now(UTC)):
            run("unlock", "--remove-all")

    def has_lost_config(self) -> bool:
        if self.url.startswith("s3:"):
            variables = self.read_environment()
            keys = [variables.get(name, "") for name in (*S3_KEYS, "AWS_SESSION_TOKEN")]
            region = variables.get("AWS_DEFAULT_REGION", "")
            return lost_config.is_lost_on_s3(self.url, lost_config.Credentials(*keys), region)
        if self.url.startswith("sftp:"):
            return lost_config.is_lost_on_sftp(self._list_over_sftp())
        path = Path(self.url)
        return not (path / "config").exists() and (any(path.glob("keys/*")) or any(path.glob("snapshots/*")))

    def _list_over_sftp(self) -> str:
        destination, batch = lost_config.sftp_listing(self.url)
        argv, timeout = ("sftp", "-b", "-", destination), lost_config.TIMEOUT_SECONDS
        try:
            listed = subprocess.run(argv, input=batch.encode(), capture_output=True, timeout=timeout, check=False)
        except (OSError, subprocess.TimeoutExpired):
            return ""
        return listed.stdout.decode(errors="replace")

    def opens_with(self, password_file: Path) -> bool:
        try:
            self._probe(password_file)
        except Refused:
            return False
        return True

    def check_access(self) -> None:
        """Change nothing. A location without a repository passes, because the first backup creates one."""
        try:
            self._probe(self._password_file)
        except NoRepository:
            if self.has_lost_config():
                raise Refused(describe_missing_config(self.url)) from None

    def _probe(self, password_file: Path) -> None:
        """Open the repository, without waiting for all of restic's retries."""
        with self._start("cat", ("config", "--no-lock"), None, password_file) as process:
            for _ in range(OPEN_SECONDS // RETRY_SECONDS):
                try:
                    errors = process.communicate(timeout=RETRY_SECONDS)[1]
                    break
                except subprocess.TimeoutExpired as running:
                    errors = (running.stderr or b"").decode(errors="replace")
                    if restic_errors.RETRY.search(errors):
                        break
            process.kill()
        if process.returncode:
            cause = restic_errors.find_cause(errors) or "its server does not respond"
            error = (
                NoRepository if restic_errors.MISSING.search(cause) or NO_CONFIG_FILE.search(cause) else Inaccessible
            )
            raise error(f"cannot open {self.url}: {cause}")

    def change_password(self, old_file: Path) -> None:
        self.run("key", "passwd", f"--new-password-file={self._password_file}", password_file=old_file)

    def run(self, command: str, *arguments: str, cwd: Path | None = None, password_file: Path | None = None) -> str:
        with self._start(command, arguments, cwd, password_file) as process:
            try:
                output, errors = process.communicate(timeout=TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                raise Refused(f"restic {command} on {self.url} timed out after {TIMEOUT_SECONDS} s") from None
        if process.returncode:
            lines = restic_errors.list_lines(errors)[-MAX_ERROR_LINES:]
            if command in READ_REMEDIES:
                lines.append(restic_errors.advise_on_read(errors, self.url, READ_REMEDIES[command]))
            raise Refused(f"restic {command} on {self.url} failed: {join_clauses(*lines)}")
        return output

    def _start(
        self, command: str, arguments: tuple[str, ...], cwd: Path | None, password_file: Path | None
    ) -> subprocess.Popen[str]:
        if self._interrupted:
            raise Refused("the server was stopped")
        if shutil.which("restic") is None:
            raise Refused("restic is not installed on this machine")
        options = (f"--repo={self.url}", f"--password-file={password_file or self._password_file}", "--no-cache")
        argv, pipe = ("restic", command, *options, "--quiet", *arguments), subprocess.PIPE
        self._process = subprocess.Popen(
            argv, cwd=cwd, env=self.read_environment(), stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True
        )
        return self._process

    def read_environment(self) -> dict[str, str]:
        """Return restic's variables. The file's keys replace the server's own, which may be for another account."""
        variables = dict(os.environ)
        if self._keys_file is not None:
            for name in (*S3_KEYS, "AWS_SESSION_TOKEN"):
                variables.pop(name, None)
            variables |= parse_keys(Path(self._keys_file).read_text(encoding="utf-8-sig", errors="replace"))
        if self.url.startswith("s3:") and not all(map(variables.get, S3_KEYS)):
            place = "backup.keysFile" if self._keys_file else "the environment, or for a server, in backup.keysFile"
            raise Refused(f"{self.url} needs {' and '.join(S3_KEYS)} in {place}")
        return variables

    def interrupt(self) -> None:
        """End the running command from another thread, and refuse further ones."""
        self._interrupted = True
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)  # restic then removes its lock
