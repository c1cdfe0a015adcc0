"""Runs one node's tasks of each step, on behalf of `srun`."""

from __future__ import annotations

import os
import queue
import select
import signal
import subprocess
import threading
import time
from contextlib import closing, suppress

from rmctl.cli.slurm.allocation import with_node_variables
from rmctl.cli.slurm.channel import CHUNK_BYTES, Channel, Message, in_background, write_all

GRACE_SECONDS = 30.0
SAME_STOP_SECONDS = 5.0
"""A stop reaches a task through both its launcher and `srun`, and a second SIGTERM could interrupt its checkpoint."""
POLL_MILLISECONDS = 200


class Steps:
    def __init__(self) -> None:
        self._steps: set[Step] = set()

    def serve(self, channel: Channel) -> None:
        """Run a step until `srun` disconnects, and then kill what is left of it."""
        with closing(channel), suppress(OSError):
            step = Step(channel, channel.receive()[0])
            self._steps.add(step)
            try:
                step.run()
            finally:
                step.signal(signal.SIGKILL)
                self._steps.discard(step)

    def signal(self, number: int) -> None:
        for step in self._steps.copy():
            step.signal(number)

    def finish(self) -> None:
        """Stop the steps that outlast the script."""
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

    def run(self) -> None:
        started = [self._start(task) for task in self._request["tasks"]]
        chunks = queue.SimpleQueue[bytes]()
        in_background(self._feed, [process for process in started if process is not None], chunks)
        for frame, data in self._channel:
            if "signal" in frame:
                self.signal(frame["signal"])
            else:
                chunks.put(data)
        chunks.put(b"")

    def signal(self, number: int) -> None:
        if number == signal.SIGTERM:
            if time.monotonic() - self._terminated_at < SAME_STOP_SECONDS:
                return
            self._terminated_at = time.monotonic()
        for pid in self._running.copy():
            with suppress(OSError):
                os.killpg(pid, number)

    def _start(self, task: Message) -> subprocess.Popen[bytes] | None:
        environment = with_node_variables(self._request["environment"]) | task["variables"]
        if visible := environment.get("CUDA_VISIBLE_DEVICES"):
            gpus = visible.split(",")
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[index] for index in task["gpus"] if index < len(gpus))
        try:
            process = subprocess.Popen(
                self._request["command"],
                bufsize=0,
                cwd=self._request["directory"],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                process_group=0,
            )
        except OSError as error:
            problem = f"srun: error: cannot start task {task['id']}: {error.filename}: {error.strerror}\n"
            self._channel.send({"task": task["id"], "stream": 2}, os.fsencode(problem))
            self._channel.send({"task": task["id"], "exit": error.errno})
            return None
        self._running.add(process.pid)
        self.relays.append(in_background(self._relay, task["id"], process))
        return process

    def _feed(self, processes: list[subprocess.Popen[bytes]], chunks: queue.SimpleQueue[bytes]) -> None:
        """Copy stdin to every task. `srun` waits for each acknowledgement, so a signal never queues behind data."""
        pipes = [process.stdin for process in processes if process.stdin is not None]
        while chunk := chunks.get():
            for pipe in pipes:
                with suppress(OSError):
                    write_all(pipe.fileno(), chunk)
            self._channel.send({"fed": True})
        for pipe in pipes:
            pipe.close()

    def _relay(self, task: int, process: subprocess.Popen[bytes]) -> None:
        """Send the task's output, and then its exit code. A background process may keep the pipes open."""
        assert process.stdout is not None
        assert process.stderr is not None
        streams, poller = {process.stdout.fileno(): 1, process.stderr.fileno(): 2}, select.poll()
        for descriptor in streams:
            poller.register(descriptor, select.POLLIN)
        with process.stdout, process.stderr:
            while streams:
                has_exited = self._reap(process, os.WNOHANG)
                ready = poller.poll(0 if has_exited else POLL_MILLISECONDS)
                if has_exited and not ready:
                    break
                for descriptor, _ in ready:
                    if data := os.read(descriptor, CHUNK_BYTES):
                        self._channel.send({"task": task, "stream": streams[descriptor]}, data)
                    else:
                        poller.unregister(descriptor)
                        del streams[descriptor]
        self._reap(process, 0)
        self._channel.send({"task": task, "exit": process.returncode})

    def _reap(self, process: subprocess.Popen[bytes], flags: int) -> bool:
        """Once the task has exited, kill its process group while the ID is still reserved, and return True."""
        if process.returncode is None and os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT | flags):
            self._running.discard(process.pid)
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        return process.returncode is not None
