"""Runs the command of a restore drill in the job that was started on the restored copy."""

from __future__ import annotations

import anyio
from anyio import to_thread

from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.shim.output import read_tail
from rmctl.agent.streams import exec as commands
from rmctl.agent.volumes.helper import Helper, OperationFailed
from rmctl.resources.durations import format_duration
from rmctl.resources.records.copies import MAX_CHECK_OUTPUT_BYTES, CheckResult
from rmctl.resources.records.copy_requests import CheckCopy
from rmctl.resources.streams import Exec, StreamChannel

FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 1.0, 5.0
EXIT_WAIT_SECONDS = 2.0
"""A command can fail with its container before the container's exit is known."""
EMPTY_DIRECTORIES = r"""
for path; do
    path=/data/volume/$path
    if [[ -d $path && $(realpath "$path") = "$path" ]]; then find "$path" -mindepth 1 -delete; fi
done
"""
"""Follows no symlink, because its target is not what the mount covers."""


async def empty_directories(helper: Helper, paths: tuple[str, ...]) -> None:
    if paths:
        await helper.run("prepare the drill's copy", EMPTY_DIRECTORIES, *paths)


async def check(instance: JobInstance | None, request: CheckCopy) -> CheckResult:
    """Repeat the command until it succeeds, the job exits or the timeout has passed. Raises OperationFailed."""
    if instance is None:
        raise OperationFailed("the drill's job is no longer on its node")
    program, pause = request.command[0], FIRST_PAUSE_SECONDS
    timeout = format_duration(request.timeout_seconds)
    problem, output = f"{program} did not finish within {timeout}", _Output(instance)
    with anyio.move_on_after(request.timeout_seconds):
        await instance.await_container()
        attempt = output
        while not instance.ended.is_set():
            ended = await commands.run(instance, Exec(request.command), attempt)
            if not (ended.code or ended.signal):
                return CheckResult(output=attempt.text())
            problem = f"{program} did not succeed within {timeout}, and last exited with {ended.code or ended.signal}"
            output, attempt = attempt, _Output(instance)
            with anyio.move_on_after(pause):
                await instance.ended.wait()
            pause = min(2 * pause, MAX_PAUSE_SECONDS)
    with anyio.move_on_after(EXIT_WAIT_SECONDS):
        await instance.ended.wait()
        return await _describe_exit(instance, program)
    return CheckResult(problem, output.text())


async def _describe_exit(instance: JobInstance, program: str) -> CheckResult:
    facts = instance.facts
    tail = await to_thread.run_sync(read_tail, instance.directory.path, instance.mask.longest)
    cause = facts.reason or (f"signal {facts.signal}" if facts.signal else f"exit code {facts.code}")
    data = instance.mask.apply(tail.data)[instance.mask.longest if tail.truncated else 0 :]
    return CheckResult(f"the job ended ({cause}) before {program} succeeded", _text_of(data), job_ended=True)


class _Output:
    """Keeps the end of a command's outputs. They stay apart until they are masked, so that no secret is split."""

    def __init__(self, instance: JobInstance) -> None:
        self._mask = instance.mask
        self._limit = MAX_CHECK_OUTPUT_BYTES + 2 * self._mask.longest
        self._tails = {StreamChannel.OUTPUT: b"", StreamChannel.ERROR: b""}

    async def receive(self) -> bytes:
        return b""

    async def send(self, data: bytes, channel: StreamChannel) -> None:
        self._tails[channel] = (self._tails[channel] + data)[-self._limit :]
        await anyio.lowlevel.checkpoint()

    def text(self) -> str:
        """A tail that was cut may begin with the end of a secret."""
        cut = self._mask.longest
        masked = (self._mask.apply(tail)[cut if len(tail) == self._limit else 0 :] for tail in self._tails.values())
        return _text_of(b"".join(masked))


def _text_of(data: bytes) -> str:
    return data[-MAX_CHECK_OUTPUT_BYTES:].decode(errors="ignore").replace("\0", "")
