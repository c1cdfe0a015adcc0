"""The side of a step that runs in `srun`: relays the input, output and signals of its tasks."""

from __future__ import annotations

import os
import signal
import termios
import threading
import tty
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from rmctl.cli.slurm import allocation
from rmctl.cli.slurm.channel import CHUNK_BYTES, Channel, Message, in_background, write_all
from rmctl.cli.slurm.options import Options

FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
KILL_WAIT_SECONDS = 30.0


class Relay:
    """Only `srun` opens the tasks' input and output files. The constructor raises OSError if it cannot."""

    def __init__(self, options: Options, job: Message, tasks: list[Message]) -> None:
        self._options = options
        self._job = job
        self._directory = Path.cwd() / options.value("chdir", "")
        self._channels: dict[int, Channel] = {}
        self._has_terminal = "pty" in options
        self._is_labelled = "label" in options and not self._has_terminal
        self._is_by_line = len(tasks) > 1 and "unbuffered" not in options and not self._has_terminal
        self._open_lines: set[tuple[int, int]] = set()
        self._codes: dict[int, int] = {}
        self._fed = {task["node"]: threading.Semaphore(0) for task in tasks}
        self._writing = threading.Lock()
        self._is_stopping = False
        source = "0" if self._has_terminal else options.value("input", "all")
        is_file = source not in ("all", "none") and not source.isdecimal()
        self._input = os.open(self._directory / source, os.O_RDONLY) if is_file else 0
        self._tasks = [task | {"input": is_file or source in ("all", str(task["id"]))} for task in tasks]
        self._files = self._open_outputs()

    def _open_outputs(self) -> dict[tuple[int, int], int]:
        """Return a descriptor for each task's stream that does not go to the same stream of `srun`."""
        options, variables = self._options, self._job["variables"]
        patterns = {1: options.value("output"), 2: options.value("error", options.value("output"))}
        paths = {}
        for task in self._tasks:
            for stream, pattern in patterns.items():
                if pattern == "none" or (self._has_terminal and task["id"]):
                    paths[task["id"], stream] = Path(os.devnull)
                elif pattern and not self._has_terminal:
                    path = allocation.expand_pattern(pattern, variables | task["variables"])
                    paths[task["id"], stream] = self._directory / path
        mode = options.value("open-mode", "append" if self._job["plan"]["append"] else "truncate")
        opened = {path: allocation.open_output(str(path), append=mode == "append") for path in set(paths.values())}
        return {key: opened[path] for key, path in paths.items()}

    def run(self, channels: dict[int, Channel], command: list[str], environment: dict[str, str]) -> int:
        """Start the tasks through a channel to each of their nodes, and return the highest exit code."""
        self._channels = channels
        request: Message = {"command": command, "directory": str(self._directory), "environment": environment}
        if self._has_terminal:
            request["terminal"] = termios.tcgetwinsize(0)
        with self._forwarding_signals(), self._raw_terminal() if self._has_terminal else nullcontext():
            for node, channel in channels.items():
                channel.send(request | {"tasks": [task for task in self._tasks if task["node"] == node]})
            if seconds := self._options.value("time"):
                self._stop_after(seconds, "the step has reached its time limit", signal.SIGTERM)
            if any(task["input"] for task in self._tasks):
                in_background(self._feed)
            for thread in [in_background(self._receive, node) for node in channels]:
                thread.join()
        self._is_stopping = True
        return max(self._codes.get(task["id"], 1) for task in self._tasks)

    @contextmanager
    def _forwarding_signals(self) -> Iterator[None]:
        def forward(number: int, _frame: object) -> None:
            self._broadcast({"signal": number})

        signal.signal(signal.SIGTTIN, signal.SIG_IGN)  # reading would suspend a step in the background of a shell
        for number in FORWARDED_SIGNALS:
            signal.signal(number, forward)
        yield
        signal.signal(signal.SIGINT, signal.default_int_handler)

    @contextmanager
    def _raw_terminal(self) -> Iterator[None]:
        def resize(*_signal: object) -> None:
            in_background(self._broadcast, {"resize": termios.tcgetwinsize(0)})

        settings = termios.tcgetattr(0)
        signal.signal(signal.SIGWINCH, resize)
        tty.setraw(0, termios.TCSANOW)
        try:
            yield
        finally:
            with suppress(termios.error):  # the terminal has hung up
                termios.tcsetattr(0, termios.TCSANOW, settings)

    def _stop_after(self, seconds: float, cause: str, number: int) -> None:
        timer = threading.Timer(seconds, self._stop, (cause, number))
        timer.daemon = True
        timer.start()

    def _stop(self, cause: str, number: int) -> None:
        if cause and not self._is_stopping:
            self._report(f"{cause}; stopping its tasks")
        self._is_stopping = True
        self._broadcast({"signal": number})
        if number != signal.SIGKILL:
            self._stop_after(KILL_WAIT_SECONDS, "", signal.SIGKILL)

    def _broadcast(self, frame: Message, data: bytes = b"") -> None:
        for channel in self._channels.values():
            channel.send(frame, data)

    def _feed(self) -> None:
        with suppress(OSError):
            while chunk := os.read(self._input, CHUNK_BYTES):
                self._broadcast({}, chunk)
                for acknowledgement in self._fed.copy().values():
                    acknowledgement.acquire()
        self._broadcast({})

    def _receive(self, node: int) -> None:
        name, partial = self._job["nodes"][node], dict[tuple[int, int], bytes]()
        running = {task["id"] for task in self._tasks if task["node"] == node}
        for frame, data in self._channels[node]:
            if "fed" in frame:
                self._fed[node].release()
            elif "stream" in frame:
                key = frame["task"], frame["stream"]
                text = partial.pop(key, b"") + data
                end = text.rfind(b"\n") + 1 if self._is_by_line and len(text) < 2 * CHUNK_BYTES else len(text)
                partial[key] = text[end:]
                self._write(*key, text[:end])
            else:
                task = frame["task"]
                for stream in (1, 2):
                    self._write(task, stream, partial.pop((task, stream), b""), is_last=True)
                self._record_exit(name, task, frame["exit"])
                running.remove(task)
                if not running:
                    self._fed.pop(node).release()
                    return
        self._report(f"lost the connection to {name}")
        self._broadcast({"signal": signal.SIGKILL})

    def _record_exit(self, node: str, task: int, code: int) -> None:
        self._codes[task] = code if code >= 0 else 128 - code
        if code:
            result = f"Exited with exit code {code}" if code > 0 else signal.strsignal(-code)
            self._report(f"{node}: task {task}: {result}")
        if self._is_stopping or len(self._codes) == len(self._tasks):
            return
        if code and self._options.value("kill-on-bad-exit"):
            self._stop(f"task {task} has failed, and --kill-on-bad-exit is set", signal.SIGTERM)
        elif seconds := self._options.value("wait"):
            self._stop_after(seconds, f"the step's first task exited {seconds}s ago", signal.SIGKILL)

    def _write(self, task: int, stream: int, data: bytes, *, is_last: bool = False) -> None:
        if self._is_labelled:
            data = self._label(task, stream, data, is_last=is_last)
        try:
            with self._writing:
                write_all(self._files.get((task, stream), stream), data)
        except OSError as error:
            if not isinstance(error, BrokenPipeError):
                self._report(f"cannot write the output of task {task}: {error.strerror}")
            os._exit(1)  # the launchers kill the tasks

    def _label(self, task: int, stream: int, data: bytes, *, is_last: bool) -> bytes:
        label, key = f"{task:{len(str(len(self._tasks) - 1))}}: ".encode(), (task, stream)
        *lines, rest = data.split(b"\n")
        labelled = b""
        for line in lines:
            labelled += (b"" if key in self._open_lines else label) + line + b"\n"
            self._open_lines.discard(key)
        if rest:
            labelled += (b"" if key in self._open_lines else label) + rest
            self._open_lines.add(key)
        return labelled + b"\n" if is_last and key in self._open_lines else labelled

    def _report(self, problem: str) -> None:
        ending = "\r\n" if self._has_terminal else "\n"
        with self._writing, suppress(OSError):
            write_all(2, f"srun: error: {problem}{ending}".encode())
