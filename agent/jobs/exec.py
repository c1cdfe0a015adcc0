"""Runs a command in a job's directory and environment, and returns its output."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import uuid
from contextlib import suppress
from dataclasses import dataclass, field

import anyio
from anyio import to_thread

from rmctl.agent.containers.runner import EXEC_ID
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.pinning import inherited_affinity
from rmctl.agent.jobs.watchdog import EXIT_CANNOT_EXECUTE, WatchedCommand
from rmctl.agent.tasks import wait_in_thread
from rmctl.api.proto import agent_pb2 as wire

MAX_OUTPUT_BYTES = 512 * 1024
"""The size limit for each of stdout and stderr. Further output is discarded."""
MAX_TIMEOUT_SECONDS = 600.0
CHUNK_BYTES = 65536
DRAIN_CHUNKS = 16
"""Enough chunks to drain a full pipe after the command exits."""
POLL_SECONDS = 0.05


@dataclass
class _OutputBuffer:
    """Buffers the beginning of a stream, up to the output limit."""

    data: bytearray = field(default_factory=bytearray)
    truncated: bool = False

    def fill(self, stream: int, max_chunks: int) -> bool:
        """Read up to `max_chunks` chunks without blocking. Return False at end of file."""
        for _ in range(max_chunks):
            try:
                chunk = os.read(stream, CHUNK_BYTES)
            except BlockingIOError:
                return True
            if not chunk:
                return False
            remaining = MAX_OUTPUT_BYTES - len(self.data)
            self.data += chunk[:remaining]
            self.truncated = self.truncated or len(chunk) > remaining
        return True


async def execute(instance: JobInstance, command: wire.Exec) -> wire.Executed:
    """Run a command until it exits or times out, then kill all processes in its session."""
    seconds = min(max(command.timeout_seconds, 0.1), MAX_TIMEOUT_SECONDS)
    try:
        watched = await to_thread.run_sync(_spawn, instance, tuple(command.argv))
    except (OSError, ValueError) as error:
        message = f"{command.argv[0]}: {getattr(error, 'strerror', None) or error}\n"
        return wire.Executed(code=EXIT_CANNOT_EXECUTE, error=message.encode())
    process, sinks = watched.process, (_OutputBuffer(), _OutputBuffer())
    exited = False
    try:
        with anyio.move_on_after(seconds):
            await wait_in_thread(_communicate, process, command.input, sinks)
            exited = True
    finally:
        _kill(process)
        watched.release(kill_command=not exited)
    code = process.wait()
    output, error_output = (instance.mask.apply(bytes(sink.data)) for sink in sinks)
    if instance.target.missing:
        error_output = f"rmctl: warning: {instance.target.missing_warning}\n".encode() + error_output
    return wire.Executed(
        code=max(code, 0),
        signal=max(-code, 0),
        output=output,
        error=error_output,
        truncated=any(sink.truncated for sink in sinks),
        timed_out=not exited,
    )


def _spawn(instance: JobInstance, argv: tuple[str, ...]) -> WatchedCommand:
    target, exec_id = instance.target, uuid.uuid4().hex
    if not target.wrapper:
        instance.directory.clear_self_contained()  # the shim stops what the command leaves behind when the job ends
    with inherited_affinity(target.cpus):
        return WatchedCommand(
            argv, {**target.env, EXEC_ID: exec_id}, target.directory, target.wrapper, f"{EXEC_ID}={exec_id}"
        )


def _communicate(process: subprocess.Popen[bytes], stdin: bytes, sinks: tuple[_OutputBuffer, _OutputBuffer]) -> None:
    """Write the command's input and read its output until it exits, without waiting for children holding its pipes."""
    assert process.stdin is not None
    assert process.stdout is not None
    assert process.stderr is not None
    outputs = ((process.stdout, sinks[0]), (process.stderr, sinks[1]))
    with process.stdin, process.stdout, process.stderr, selectors.DefaultSelector() as selector:
        for stream, sink in outputs:
            os.set_blocking(stream.fileno(), False)
            selector.register(stream, selectors.EVENT_READ, sink)
        os.set_blocking(process.stdin.fileno(), False)
        selector.register(process.stdin, selectors.EVENT_WRITE)
        while selector.get_map() and process.poll() is None:
            for key, _ in selector.select(POLL_SECONDS):
                if key.data is not None:
                    ended = not key.data.fill(key.fd, 1)
                else:
                    stdin = _feed(key.fd, stdin)
                    ended = not stdin
                if ended:
                    selector.unregister(key.fileobj)
                    key.fileobj.close()  # type: ignore[union-attr]
        process.wait()
        _kill(process)
        for stream, sink in outputs:
            if not stream.closed:
                sink.fill(stream.fileno(), DRAIN_CHUNKS)


def _feed(stream: int, data: bytes) -> bytes:
    """Write part of the input and return the remainder, which is empty if the command has closed its stdin."""
    try:
        return data[os.write(stream, data[:CHUNK_BYTES]) :]
    except BrokenPipeError:
        return b""


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
