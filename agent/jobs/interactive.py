"""The life of an interactive job: a placeholder holds its resources while a client is attached to its command."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from dataclasses import replace

import anyio
from anyio import to_thread

from rmctl.agent.files.directories import ExitFile, InstanceDirectory
from rmctl.agent.shim.files import read_json, replace_json
from rmctl.agent.start_request import StartRequest

ATTACH_TIMEOUT_SECONDS = 60
FOREVER = str(2**31 - 1)
RECORD = "attachment.json"
"""Written empty before the command starts, and again with its exit status."""


def as_launched(request: StartRequest) -> StartRequest:
    """Return the request with the placeholder as its command, if the job is interactive."""
    if not request.interactive:
        return request
    if not request.image:
        return replace(request, command=(shutil.which("sleep", path=os.defpath) or "sleep", FOREVER))
    # As PID 1, the placeholder ignores SIGTERM and does not forward it, so a grace period would only delay the stop.
    container = replace(request.container, entrypoint=("sleep",))
    return replace(request, command=(FOREVER,), container=container, stop_grace_seconds=0)


def with_command_exit(exit_record: ExitFile, request: StartRequest, directory: InstanceDirectory) -> ExitFile:
    """Replace the placeholder's exit status with the command's, unless something else ended the job first."""
    status = read_json(directory.path / RECORD) if request.interactive and exit_record.cause == "exited" else None
    return replace(exit_record, code=status["code"], signal=status["signal"], reason="") if status else exit_record


class Attachment:
    """The only connection that an interactive instance accepts for its command, even across agent restarts."""

    def __init__(self, directory: InstanceDirectory) -> None:
        self._record = directory.path / RECORD
        self._ended = anyio.Event()
        self._reason = "its client disconnected"
        self.is_used = False
        if self._record.exists():
            self._expire("the agent restarted while its client was attached")

    async def begin(self) -> None:
        """Record that the command is about to start. The caller must call `end`, even after an OSError."""
        self.is_used = True
        await to_thread.run_sync(replace_json, self._record, {})

    async def record_exit(self, code: int, signal: int) -> None:
        self._reason = "the exit status of its command could not be stored"  # reported only without the record
        with suppress(OSError), anyio.CancelScope(shield=True):
            status = {"code": None if signal else code, "signal": signal or None}
            await to_thread.run_sync(replace_json, self._record, status)

    def end(self) -> None:
        self._ended.set()

    async def await_end(self) -> str:
        """Wait until the instance has no further purpose, and return the reason."""
        with anyio.move_on_after(ATTACH_TIMEOUT_SECONDS):
            await self._ended.wait()
        if not self.is_used:
            self._expire(f"no client attached within {ATTACH_TIMEOUT_SECONDS}s")
        await self._ended.wait()
        return self._reason

    def _expire(self, reason: str) -> None:
        self.is_used, self._reason = True, reason
        self.end()
