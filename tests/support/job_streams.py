"""Drives `rmctl exec` and its relatives through binary pipes, through a terminal, or as a library."""

from __future__ import annotations

import os
import select
import signal
import termios
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Self

import psutil

from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient
from tests.support.fleet import Fleet, Popen
from tests.support.forks import start_rmctl
from tests.support.waiting import TIMEOUT_SECONDS, gave_up


def client_of(fleet: Fleet) -> ApiClient:
    """The client knows the server's version already, so opening a stream leaves no other connection open."""
    with closing(ApiClient(ServerAddress("unix", str(fleet.directory / "rmctl.sock"), 0))) as client:
        client.head("/livez")
    return client


def job_path(bundle: str, job: str = "main") -> str:
    return f"/apis/rmctl/v1/namespaces/default/jobs/{bundle}.primary.{job}"


def find_processes(argument: str) -> list[psutil.Process]:
    """Return the live `sleep` processes with this argument, including those in containers."""
    return [process for process in psutil.process_iter(["cmdline"]) if process.info["cmdline"] == ["sleep", argument]]


class Piped:
    """A running client, and the unbuffered other ends of its standard streams."""

    def __init__(self, process: Popen, stdin: IO[bytes], stdout: IO[bytes], stderr: IO[bytes]) -> None:
        self.process = process
        self.stdin = stdin
        self.stdout = stdout
        self.stderr = stderr

    def finish(self) -> tuple[int, bytes, str]:
        """Return the exit code, and the rest of stdout and stderr."""
        out, err = self.stdout.read(), self.stderr.read()
        return self.process.wait(), out, err.decode()


@contextmanager
def start_client(fleet: Fleet, *args: str, stdin: Path | None = None, **env: str) -> Iterator[Piped]:
    with ExitStack() as stack:
        with ExitStack() as inherited:
            (in_read, in_write), (out_read, out_write), (err_read, err_write) = os.pipe(), os.pipe(), os.pipe()
            theirs = [inherited.enter_context(os.fdopen(handle)) for handle in (in_read, out_write, err_write)]
            process = start_rmctl(
                *args,
                env=fleet.environment | env,
                stdin=inherited.enter_context(stdin.open()) if stdin else theirs[0],
                stdout=theirs[1],
                stderr=theirs[2],
            )
        stack.callback(process.wait)
        stack.callback(process.kill)
        ends = ((in_write, "wb"), (out_read, "rb"), (err_read, "rb"))
        yield Piped(process, *(stack.enter_context(os.fdopen(handle, mode, 0)) for handle, mode in ends))


class Terminal:
    """A client on a pseudoterminal of 24 rows and 80 columns. Use it as a context manager."""

    def __init__(self, fleet: Fleet, *args: str, **env: str) -> None:
        self._master, self._slave = os.openpty()
        termios.tcsetwinsize(self._master, (24, 80))
        self._settings = termios.tcgetattr(self._slave)
        self._unread = b""
        with os.fdopen(os.dup(self._slave)) as file:
            environment = fleet.environment | {"TERM": "vt220"} | env
            self.process = start_rmctl(*args, env=environment, stdin=file, stdout=file, stderr=file)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.process.kill()
        self.process.wait()
        for handle in (self._master, self._slave):
            with suppress(OSError):
                os.close(handle)

    @property
    def has_original_settings(self) -> bool:
        return termios.tcgetattr(self._slave) == self._settings

    def type(self, text: str) -> None:
        os.write(self._master, text.encode())

    def resize(self, rows: int, columns: int) -> None:
        termios.tcsetwinsize(self._master, (rows, columns))
        self.process.send_signal(signal.SIGWINCH)  # it is not the client's controlling terminal

    def expect(self, text: str) -> str:
        """Read up to the next occurrence of the text, and return what came before it."""
        while text.encode() not in self._unread:
            if not select.select([self._master], [], [], TIMEOUT_SECONDS)[0]:
                raise gave_up(self._unread)
            self._unread += os.read(self._master, 65536)
        before, _, self._unread = self._unread.partition(text.encode())
        return before.decode()
