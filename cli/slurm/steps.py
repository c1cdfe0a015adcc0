"""Runs one node's tasks of each step, on behalf of `srun`."""

from __future__ import annotations

import fcntl
import os
import queue
import select
import signal
import subprocess
import termios
import threading
import time
from contextlib import ExitStack, closing, suppress
from io import FileIO
from typing import IO, Any

from rmctl.cli.slurm.allocation import with_node_variables
from rmctl.cli.slurm.channel import CHUNK_BYTES, Channel, Message, in_background, write_all

GRACE_SECONDS = 30.0
SAME_STOP_SECONDS = 5.0
"""A stop reaches a task through both its launcher and `srun`, and a second SIGTERM could interrupt its checkpoint."""
POLL_MILLISECONDS = 200


class Steps:
    def __init__(self) -> None:
        self._steps: set[Step] = set()
        self._is_finished = False

    def serve(self, channel: Channel) -> None:
        """Run a step until `srun` disconnects, and then kill what is left of it."""
        with closing(channel), suppress(OSError):
            step = Step(channel, channel.receive()[0])
            self._steps.add(step)
            try:
                if not self._is_finished:  # it has been waiting for a step that `finish` has stopped
                    step.run()
            finally:
                step.signal(signal.SIGKILL)
                self._steps.discard(step)

    def signal(self, number: int) -> None:
        for step in self._steps.copy():
            step.signal(number)

    def finish(self) -> None:
        """Stop the steps that outlast the script."""
        self._is_finished = True
        self.signal(signal.SIGTERM)
        deadline = time.monotonic() + GRACE_SECONDS
        for step in self._steps.copy():
            for relay in step.relays:
                relay.join(max(0, deadline - time.monotonic()))
        self.signal(signal.SIGKILL)


class Step:
    def __init__(self, channel: Channel, request: Message) -> None:
        self.relays: list[threading.Thread] = []
        self._channel = channel
        self._request = request
        self._running: set[int] = set()
        self._terminated_at = -SAME_STOP_SECONDS
        self._terminal: FileIO | None = None
        """The master of task 0's terminal, if it has one."""

    def run(self) -> None:
        started = [self._start(task) for task in self._request["tasks"]]
        chunks = queue.SimpleQueue[bytes]()
        in_background(self._feed, [process for process in started if process is not None], chunks)
        for frame, data in self._channel:
            if "signal" in frame:
                self.signal(frame["signal"])
            elif "resize" not in frame:
                chunks.put(data)
            elif self._terminal is not None:
                with suppress(termios.error, ValueError):
                    termios.tcsetwinsize(self._terminal, frame["resize"])
        chunks.put(b"")

    def signal(self, number: int) -> None:
        if number == signal.SIGTERM:
            if time.monotonic() - self._terminated_at < SAME_STOP_SECONDS:
                return
            self._terminated_at = time.monotonic()
        for pid in self._running.copy():
            with suppress(OSError):
                os.killpg(pid, number)
                if number == signal.SIGTERM and self._terminal is not None:  # which an interactive shell ignores
                    os.killpg(pid, signal.SIGHUP)

    def _start(self, task: Message) -> subprocess.Popen[bytes] | None:
        environment = with_node_variables(self._request["environment"]) | task["variables"]
        if visible := environment.get("CUDA_VISIBLE_DEVICES"):
            gpus = visible.split(",")
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[index] for index in task["gpus"] if index < len(gpus))
        command: list[str] = task.get("command") or self._request["command"]
        directory = self._request["directory"]
        process: subprocess.Popen[Any]
        try:
            with ExitStack() as cleanup:
                streams = self._streams_for(task, cleanup)
                process = subprocess.Popen(command, bufsize=0, cwd=directory, env=environment, **streams)
        except OSError as error:
            problem = f"srun: error: cannot start task {task['id']}: {error.filename}: {error.strerror}\n"
            self._channel.send({"task": task["id"], "stream": 2}, os.fsencode(problem))
            self._channel.send({"task": task["id"], "exit": error.errno})
            return None
        self._running.add(process.pid)
        self.relays.append(in_background(self._relay, task["id"], process))
        return process

    def _streams_for(self, task: Message, cleanup: ExitStack) -> dict[str, Any]:
        """Return the arguments of `Popen` that give the task its streams and its own process group."""
        if task["id"] or "terminal" not in self._request:
            stdin = subprocess.PIPE if task.get("input", True) else subprocess.DEVNULL
            return {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "process_group": 0}
        master, terminal = os.openpty()
        cleanup.callback(os.close, terminal)
        self._terminal = FileIO(master, "r+")
        termios.tcsetwinsize(master, self._request["terminal"])
        session = {"start_new_session": True, "preexec_fn": lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)}
        return dict.fromkeys(("stdin", "stdout", "stderr"), terminal) | session

    def _feed(self, processes: list[subprocess.Popen[bytes]], chunks: queue.SimpleQueue[bytes]) -> None:
        """Copy stdin to every task. `srun` waits for each acknowledgement, so a signal never queues behind data."""
        pipes = [process.stdin for process in processes if process.stdin is not None]
        while chunk := chunks.get():
            for file in pipes if self._terminal is None else [self._terminal]:
                with suppress(OSError, ValueError):
                    write_all(file.fileno(), chunk)
            self._channel.send({"fed": True})
        for pipe in pipes:
            pipe.close()

    def _relay(self, task: int, process: subprocess.Popen[bytes]) -> None:
        """Send the task's output, and then its exit code. A background process may keep the pipes open."""
        files: list[IO[bytes] | None] = [process.stdout or self._terminal, process.stderr]
        poller = select.poll()
        with ExitStack() as cleanup:
            streams = {cleanup.enter_context(file).fileno(): stream for stream, file in enumerate(files, 1) if file}
            for descriptor in streams:
                poller.register(descriptor, select.POLLIN)
            while streams:
                has_exited = self._reap(process, os.WNOHANG)
                ready = poller.poll(0 if has_exited else POLL_MILLISECONDS)
                if has_exited and not ready:
                    break
                for descriptor, _ in ready:
                    if data := _read(descriptor):
                        self._channel.send({"task": task, "stream": streams[descriptor]}, data)
                    else:
                        poller.unregister(descriptor)
                        del streams[descriptor]
            self._reap(process, 0)  # first, because closing a terminal hangs up on the task
        self._channel.send({"task": task, "exit": process.returncode})

    def _reap(self, process: subprocess.Popen[bytes], flags: int) -> bool:
        """Once the task has exited, kill its process group while the ID is still reserved, and return True."""
        if process.returncode is None and os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT | flags):
            self._running.discard(process.pid)
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        return process.returncode is not None


def _read(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, CHUNK_BYTES)
    except OSError:  # a terminal's end of file
        return b""
