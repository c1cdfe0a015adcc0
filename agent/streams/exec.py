"""Runs a command in a job's directory and environment, connected to a stream or to a buffer."""

from __future__ import annotations

import math
import os
import signal
import termios
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from fcntl import F_SETPIPE_SZ, fcntl
from tty import setraw
from typing import Protocol

import anyio
from anyio import to_thread

from rmctl.agent.containers.runner import EXEC_ID, EXIT_FAILED
from rmctl.agent.jobs.environment import fill
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.launcher import find_address
from rmctl.agent.jobs.pinning import inherited_affinity
from rmctl.agent.jobs.watchdog import EXIT_CANNOT_EXECUTE, WatchedCommand
from rmctl.agent.shim import cgroups
from rmctl.agent.streams.stream import Stream
from rmctl.agent.tasks import wait_in_thread
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.streams import MAX_FRAME_BYTES, Exec, Exit, StreamChannel, StreamError

MAX_OUTPUT_BYTES = 512 * 1024
"""The size limit for each of stdout and stderr when they are buffered. Further output is discarded."""
MAX_TIMEOUT_SECONDS = 600.0
DRAIN_BYTES = 1024 * 1024
"""The most that a pipe can hold. After the command's exit, anything more comes from a daemon that it left behind."""


class Ends(Protocol):
    """A command's input and outputs."""

    async def receive(self) -> bytes: ...

    async def send(self, data: bytes, channel: StreamChannel) -> None: ...


class _Buffers:
    """Stands in for a stream: supplies a fixed input, and keeps the beginning of the output."""

    def __init__(self, stdin: bytes) -> None:
        self._stdin = stdin
        self.outputs = {StreamChannel.OUTPUT: bytearray(), StreamChannel.ERROR: bytearray()}
        self.truncated = False

    async def receive(self) -> bytes:
        data, self._stdin = self._stdin, b""
        return data

    async def send(self, data: bytes, channel: StreamChannel) -> None:
        remaining = MAX_OUTPUT_BYTES - len(self.outputs[channel])
        self.outputs[channel] += data[:remaining]
        self.truncated = self.truncated or len(data) > remaining
        await anyio.lowlevel.checkpoint()


async def execute(instance: JobInstance, command: wire.Exec) -> wire.Executed:
    """Run a command, and return the beginning of its output with secrets masked."""
    seconds = min(max(command.timeout_seconds, 0.1), MAX_TIMEOUT_SECONDS)
    buffers = _Buffers(command.input)
    ended = await run(instance, Exec(tuple(command.argv), timeout_seconds=seconds), buffers)
    output, error = (instance.mask.apply(bytes(data)) for data in buffers.outputs.values())
    return wire.Executed(**ended._asdict(), output=output, error=error, truncated=buffers.truncated)


async def run_command(stream: Stream, request: Exec) -> Exit:
    """The handler for `exec` streams."""
    instance = stream.running()
    ended = await (_run_main if request.main else run)(instance, request, stream)
    if (ended.signal or ended.code > 128) and instance.facts.state in ("stopping", "exited"):
        await stream.warn(f"the job was stopped while {request.command[0]} was running")
    return ended


async def _run_main(instance: JobInstance, request: Exec, stream: Stream) -> Exit:
    """Run an interactive job's own command, at most once, and then end the job."""
    attachment, command = instance.attachment, instance.request.command
    if attachment is None or attachment.is_used or not command:
        raise StreamError(409, "Conflict", "the job has no command that is waiting for a client")
    if instance.request.referenced_secrets:
        command = tuple(fill(text, instance.target.references, "command") for text in command)
    starts_elsewhere = instance.request.image or instance.request.submit_dir
    if not starts_elsewhere and instance.request.working_dir != ".":  # an exec starts in the job's directory
        command = ("/bin/sh", "-c", 'cd "./$0" && exec "$@"', instance.request.working_dir, *command)
    try:
        try:
            await attachment.begin()
        except OSError as error:
            raise StreamError(507, "InsufficientStorage", f"cannot record the start: {error.strerror}") from None
        await instance.await_container()
        status = await run(instance, request._replace(command=command), stream)
        await attachment.record_exit(status.code, status.signal)
        return status
    finally:
        attachment.end()


async def run(instance: JobInstance, request: Exec, stream: Ends) -> Exit:
    """Run a command until it exits or times out, then kill all processes in its session."""
    if instance.target.missing:
        await stream.send(f"rmctl: warning: {instance.target.missing_warning}\n".encode(), StreamChannel.ERROR)
    with ExitStack() as cleanup:
        try:
            watched, stdin, outputs = await to_thread.run_sync(_spawn, instance, request, cleanup)
        except (OSError, ValueError) as error:
            message = f"{request.command[0]}: {getattr(error, 'strerror', None) or error}\n"
            await stream.send(os.fsencode(message), StreamChannel.ERROR)
            return Exit(EXIT_CANNOT_EXECUTE)
        if request.tty and isinstance(stream, Stream):
            stream.on_resize = lambda rows, columns: termios.tcsetwinsize(stdin, (rows, columns))
            cleanup.callback(setattr, stream, "on_resize", lambda _rows, _columns: None)
        idle = _IdleTimer(request.idle_seconds)
        close_input = (lambda: None) if request.tty else watched.process.stdin.close  # type: ignore[union-attr]
        async with anyio.create_task_group() as draining:
            for output in outputs:
                draining.start_soon(output.copy, stream.send, idle)
            try:
                async with anyio.create_task_group() as running:
                    running.start_soon(_feed, stream.receive, stdin, close_input, idle)
                    running.start_soon(_kill_with_job, instance, watched, request)
                    with anyio.move_on_after(request.timeout_seconds or None), idle.scope:
                        await wait_in_thread(watched.process.wait)
                    running.cancel_scope.cancel()
            finally:
                code = watched.process.returncode
                _kill(watched)
                watched.release(kill_command=code is None or code < 0 or code == EXIT_FAILED)
            for output in outputs:
                output.finish()
    return Exit(0, signal.SIGKILL, timed_out=True) if code is None else Exit(max(code, 0), max(-code, 0))


def _spawn(instance: JobInstance, request: Exec, cleanup: ExitStack) -> tuple[WatchedCommand, int, list[_Output]]:
    """Return the command, and non-blocking descriptors for its input and outputs, which `cleanup` closes."""
    target, exec_id = instance.target, uuid.uuid4().hex
    env = {**target.env, EXEC_ID: exec_id, **({"TERM": request.term} if request.term else {})}
    terminal, group = None, ""
    if not target.wrapper:
        instance.directory.clear_self_contained()  # the shim stops what the command leaves behind when the job ends
        if not target.entry and (shim := instance.directory.shim()) is not None:
            group = cgroups.find(shim.pid, instance.facts.id)
    with inherited_affinity(target.cpus), ExitStack() as inherited:
        if request.tty:
            master, terminal = os.openpty()
            cleanup.callback(os.close, master)
            inherited.callback(os.close, terminal)
            termios.tcsetwinsize(master, (request.rows, request.columns))
            if target.wrapper:  # the container has its own terminal, which echoes and sends the signals
                setraw(terminal)
        mark = f"{EXEC_ID}={exec_id}"
        argv = (*target.entry, *request.command)
        watched = WatchedCommand(argv, env, target.cwd, target.wrapper, mark, terminal, group, find_address(group))
    process = watched.process
    pipes = [cleanup.enter_context(pipe).fileno() for pipe in (process.stdin, process.stdout, process.stderr) if pipe]
    stdin, *outputs = handles = pipes or [master, master]
    for handle in handles:
        os.set_blocking(handle, False)
        with suppress(OSError):  # a terminal, or over the user's limit
            fcntl(handle, F_SETPIPE_SZ, MAX_FRAME_BYTES)
    return watched, stdin, list(map(_Output, outputs, (StreamChannel.OUTPUT, StreamChannel.ERROR)))


class _IdleTimer:
    """Cancels `scope` once no data has moved for `seconds`, unless that is 0."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds or math.inf
        self._pauses = 0
        self.scope = anyio.CancelScope()
        self.restart()

    def restart(self) -> None:
        self.scope.deadline = math.inf if self._pauses else anyio.current_time() + self._seconds

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._pauses += 1
        self.restart()
        yield
        self._pauses -= 1
        self.restart()


class _Output:
    """One of a command's outputs. It may never reach end of file, because a daemon can inherit it."""

    def __init__(self, handle: int, channel: StreamChannel) -> None:
        self._handle = handle
        self._channel = channel
        self._remaining = math.inf
        self._waiting: anyio.CancelScope | None = None

    async def copy(self, send: Callable[[bytes, StreamChannel], Awaitable[None]], idle: _IdleTimer) -> None:
        while self._remaining > 0:
            try:
                data = os.read(self._handle, MAX_FRAME_BYTES)
            except BlockingIOError:
                if self._remaining < math.inf:
                    return
                with anyio.CancelScope() as self._waiting:
                    await anyio.wait_readable(self._handle)
                continue
            except OSError:  # a terminal's end of file
                return
            if not data:
                return
            self._remaining -= len(data)
            with idle.paused():
                await send(data, self._channel)

    def finish(self) -> None:
        """Make `copy` return once it has sent what is already written."""
        self._remaining = DRAIN_BYTES
        if self._waiting is not None:
            self._waiting.cancel()


async def _feed(
    receive: Callable[[], Awaitable[bytes]], handle: int, close: Callable[[], None], idle: _IdleTimer
) -> None:
    """Copy the input to the command. Once the command has closed its end, the rest is discarded."""
    with idle.paused():  # the program at the other end of a pipe may take any time to produce its first byte
        data = memoryview(await receive())
    while data:
        with suppress(OSError):
            while data:
                try:
                    data = data[os.write(handle, data) :]
                    idle.restart()
                except BlockingIOError:
                    await anyio.wait_writable(handle)
        data = memoryview(await receive())
    close()


async def _kill_with_job(instance: JobInstance, watched: WatchedCommand, request: Exec) -> None:
    """The shim misses a command that has cleared its environment, or that starts while the job is ending."""
    if instance.target.wrapper:  # a container's commands end with it, and the proxy may still hold their output
        return
    if request.tty and not request.main and instance.facts.pid:
        # An interactive shell ignores SIGTERM, and would delay every stop by the whole grace period.
        await instance.wait_for_process()
    else:
        await instance.ended.wait()
    _kill(watched)


def _kill(watched: WatchedCommand) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(watched.process.pid, signal.SIGKILL)
