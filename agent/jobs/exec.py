"""Runs a command in the folder and environment of a job, and returns its output."""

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
from rmctl.agent.jobs.watchdog import Watchdog
from rmctl.agent.tasks import wait_in_thread
from rmctl.api.proto import agent_pb2 as wire

OUTPUT_BYTES = 512 * 1024
"""The limit for each of the two streams. Further output is dropped."""
LONGEST_SECONDS = 600.0
NOT_RUN = 126
PART_BYTES = 65536
LAST_PARTS = 16
"""A pipe holds no more than this when the command exits."""
POLL_SECONDS = 0.05


@dataclass
class _Sink:
    """The first bytes of a stream."""

    data: bytearray = field(default_factory=bytearray)
    cut: bool = False

    def fill(self, stream: int, parts: int) -> bool:
        """Read at most so many parts of what is there. Returns False at the end of the stream."""
        for _ in range(parts):
            try:
                part = os.read(stream, PART_BYTES)
            except BlockingIOError:
                return True
            if not part:
                return False
            room = OUTPUT_BYTES - len(self.data)
            self.data += part[:room]
            self.cut = self.cut or len(part) > room
        return True


async def execute(instance: JobInstance, order: wire.Exec) -> wire.Executed:
    """Run a command until it exits or times out, then kill all processes of its session."""
    seconds = min(max(order.timeout_seconds, 0.1), LONGEST_SECONDS)
    try:
        process, watchdog = await to_thread.run_sync(_spawn, instance, tuple(order.argv))
    except (OSError, ValueError) as error:
        words = f"{order.argv[0]}: {getattr(error, 'strerror', None) or error}\n"
        return wire.Executed(code=NOT_RUN, error=words.encode())
    sinks = (_Sink(), _Sink())
    exited = False
    try:
        with anyio.move_on_after(seconds):
            await wait_in_thread(_communicate, process, order.input, sinks)
            exited = True
    finally:
        _kill(process)
        watchdog.release(kill_command=not exited)
    code = process.wait()
    output, error_output = (instance.mask.apply(bytes(sink.data)) for sink in sinks)
    if instance.target.missing:
        error_output = f"rmctl: warning: {instance.target.missing_note}\n".encode() + error_output
    return wire.Executed(
        code=max(code, 0),
        signal=max(-code, 0),
        output=output,
        error=error_output,
        truncated=any(sink.cut for sink in sinks),
        timed_out=not exited,
    )


def _spawn(instance: JobInstance, argv: tuple[str, ...]) -> tuple[subprocess.Popen[bytes], Watchdog]:
    target, exec_id = instance.target, uuid.uuid4().hex
    pipe = subprocess.PIPE
    watchdog = Watchdog(target.wrapper, f"{EXEC_ID}={exec_id}")
    try:
        with inherited_affinity(target.cpus):
            process = subprocess.Popen(
                (*target.wrapper, *argv),
                env={**target.env, EXEC_ID: exec_id},
                cwd=target.folder,
                stdin=pipe,
                stdout=pipe,
                stderr=pipe,
                start_new_session=True,
            )
    except BaseException:
        watchdog.release(kill_command=False)
        raise
    watchdog.watch(process.pid)
    return process, watchdog


def _communicate(process: subprocess.Popen[bytes], given: bytes, sinks: tuple[_Sink, _Sink]) -> None:
    """Feed a command and read its output until it exits. Children that still hold its streams are not waited for."""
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
                    given = _feed(key.fd, given)
                    ended = not given
                if ended:
                    selector.unregister(key.fileobj)
                    key.fileobj.close()  # type: ignore[union-attr]
        process.wait()
        _kill(process)
        for stream, sink in outputs:
            if not stream.closed:
                sink.fill(stream.fileno(), LAST_PARTS)


def _feed(stream: int, given: bytes) -> bytes:
    """Write some of the input and return the rest, which is empty if the command has closed its end."""
    try:
        return given[os.write(stream, given[:PART_BYTES]) :]
    except BrokenPipeError:
        return b""


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
