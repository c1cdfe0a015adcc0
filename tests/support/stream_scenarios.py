"""What `rmctl exec` must do in any running job that has a POSIX shell, at any size and duration."""

from __future__ import annotations

import fcntl
import hashlib
import os
import random
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

from tests.support.fleet import Fleet
from tests.support.job_streams import Terminal, find_processes, start_client
from tests.support.waiting import until

MIB = 1024 * 1024
_sleeps = count(os.getpid() * 1000)


def a_long_sleep() -> str:
    """Return a number of seconds that identifies one `sleep` on this machine."""
    return str(next(_sleeps))


def check_tail(fleet: Fleet, job: str, *, mib: int, secret: str, pause: Callable[[], object] = int, **env: str) -> None:
    """Random data that contains the job's secret passes through `cat` intact. `pause` runs while nothing is read."""
    block = secret.encode() + random.Random(1).randbytes(MIB - len(secret))
    sent = hashlib.sha256()

    def send() -> None:
        with client.stdin:
            for number in range(mib):
                data = block + number.to_bytes(4)
                sent.update(data)
                client.stdin.write(data)

    with (
        ThreadPoolExecutor(1) as threads,
        start_client(fleet, "exec", "-i", job, "--", "cat", **env) as client,
    ):
        sending = threads.submit(send)
        received = hashlib.sha256(client.stdout.read(1))
        pause()
        while data := client.stdout.read(MIB):
            received.update(data)
        assert client.finish() == (0, b"", "")
        sending.result()
    assert received.hexdigest() == sent.hexdigest()


def check_end_of_input(fleet: Fleet, job: str) -> None:
    """Container engines take Ctrl-P and then Ctrl-Q as a request to detach, so those are sent one at a time."""
    script = "echo up; head -c 1; cat; echo b >&2; exit 3"
    with start_client(fleet, "exec", "-i", job, "--", "sh", "-c", script) as client:
        assert client.stdout.readline() == b"up\n"
        for byte in (b"a", b"\x10", b"\x11"):
            client.stdin.write(byte)
            assert client.stdout.read(1) == byte
        client.stdin.close()
        assert client.finish() == (3, b"", "b\n")


def check_unread_input(fleet: Fleet, job: str, *, may_fail: bool = False) -> None:
    """`may_fail` allows for Podman, which can lose the end of the output. The client must then say so."""
    source = fleet.directory / "unread"
    source.write_bytes(bytes(MIB))
    with start_client(fleet, "exec", "-i", job, "--", "head", "-c", "3000000", "/dev/zero", stdin=source) as client:
        code, out, err = client.finish()
    assert (code, len(out), err) == (0, 3_000_000, "") or (may_fail and code == 1 and "may be incomplete" in err)


def open_shell(fleet: Fleet, job: str, **env: str) -> Terminal:
    terminal = Terminal(fleet, "exec", "-it", job, "--", "env", "PS1=prompt>", "sh", "-i", **env)
    terminal.expect("prompt>")
    return terminal


def ask(terminal: Terminal, command: str) -> str:
    """Run a command in the shell, and return its output."""
    terminal.type(f'echo "<""<$({command})>"">"\n')
    terminal.expect("<<")
    return terminal.expect(">>")


def check_terminal(fleet: Fleet, job: str) -> None:
    seconds = a_long_sleep()
    with open_shell(fleet, job) as terminal:
        assert (ask(terminal, "echo $TERM"), terminal.has_original_settings) == ("vt220", False)
        until(lambda: ask(terminal, "stty size"), lambda size: size == "24 80")
        terminal.resize(40, 120)
        until(lambda: ask(terminal, "stty size"), lambda size: size == "40 120")
        terminal.type(f"sleep {seconds}\n")
        until(lambda: find_processes(seconds))
        terminal.type("\x03")
        until(lambda: not find_processes(seconds))
        assert ask(terminal, "echo $?") == "130"
        terminal.type("exit 5\n")
        assert (terminal.process.wait(), terminal.has_original_settings) == (5, True)
    with open_shell(fleet, job) as terminal:
        terminal.type(f"sleep {seconds} &\n")
        until(lambda: find_processes(seconds))
        terminal.process.terminate()
        assert (terminal.process.wait(), terminal.has_original_settings) == (128 + signal.SIGTERM, True)
    until(lambda: not find_processes(seconds))


def check_stop_under_a_shell(fleet: Fleet, job: str) -> None:
    """The job's grace period must be longer than any wait, or irrelevant because its main process ignores SIGTERM."""
    with open_shell(fleet, job) as terminal:
        assert fleet.rmctl("stop", job, "--now").code == 0
        terminal.expect("the job was stopped while env was running\r\n")
        assert terminal.process.wait() == 128 + signal.SIGKILL


def check_orphans(fleet: Fleet, job: str, *, with_unread_input: bool, **env: str) -> None:
    """With unread input, every buffer between the client and the command is full, so no end of file gets through."""
    seconds = a_long_sleep()
    with start_client(fleet, "exec", "-i", "--timeout", "0", job, "--", "sleep", seconds, **env) as client:
        until(lambda: find_processes(seconds))
        if with_unread_input:
            fill(client.stdin.fileno())
    until(lambda: not find_processes(seconds), timeout=20)


def fill(pipe: int) -> int:
    """Write to a pipe until its reader has stalled, and return the number of bytes written."""
    os.set_blocking(pipe, False)
    totals = [0]

    def write_more() -> list[int]:
        totals.append(totals[-1])
        with suppress(BlockingIOError):
            while True:
                totals[-1] += os.write(pipe, bytes(MIB))
        return totals[-4:]

    fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, MIB)
    return until(write_more, lambda last: len(last) == 4 and last[0] == last[-1])[-1]


def check_idle_shell(fleet: Fleet, job: str, *, seconds: float, **env: str) -> None:
    """`env` points the client at a proxy whose idle timeout is shorter than `seconds`."""
    with open_shell(fleet, job, **env) as terminal:
        assert ask(terminal, f"sleep {seconds}; echo awake") == "awake"
        assert ask(terminal, "echo again") == "again"
