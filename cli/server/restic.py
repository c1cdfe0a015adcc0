"""Runs restic on the repository that holds the server's backups."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from rmctl.resources.records.copies import GOOD_TAG
from rmctl.store.errors import Refused
from rmctl.store.maintenance.epochs import Epoch

TIMEOUT_SECONDS = 1800
MAX_ERROR_LINES = 3
S3_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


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


class Repository:
    """A restic repository. Every method raises Refused if restic fails."""

    def __init__(self, url: str, password_file: Path) -> None:
        self.url = url
        self._options = (f"--repo={url}", f"--password-file={password_file.absolute()}", "--no-cache", "--quiet")
        self._process: subprocess.Popen[str] | None = None
        self._interrupted = False

    def snapshots(self) -> list[Snapshot]:
        """Return the good snapshots, oldest first."""
        listed = json.loads(self.run("snapshots", "--no-lock", "--json", f"--tag={GOOD_TAG}")) or ()
        return sorted(Snapshot(datetime.fromisoformat(s["time"]), s["short_id"], s["hostname"]) for s in listed)

    def run(self, command: str, *arguments: str, cwd: Path | None = None) -> str:
        if self._interrupted:
            raise Refused("the server was stopped")
        if shutil.which("restic") is None:
            raise Refused("restic is not installed on this machine")
        if self.url.startswith("s3:") and not all(map(os.environ.get, S3_KEYS)):
            raise Refused(f"{self.url} needs {' and '.join(S3_KEYS)} in the environment")
        argv, pipe = ("restic", command, *self._options, *arguments), subprocess.PIPE
        with subprocess.Popen(argv, cwd=cwd, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True) as process:
            self._process = process
            try:
                output, errors = process.communicate(timeout=TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                raise Refused(f"restic {command} on {self.url} timed out after {TIMEOUT_SECONDS} s") from None
        if process.returncode:
            lines = [line.strip().removeprefix("Fatal: ") for line in errors.splitlines() if line.strip()]
            raise Refused(f"restic {command} on {self.url} failed: {'; '.join(lines[-MAX_ERROR_LINES:])}")
        return output

    def interrupt(self) -> None:
        """End the running command from another thread, and refuse further ones."""
        self._interrupted = True
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)  # restic then removes its lock
