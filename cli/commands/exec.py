"""`rmctl exec`: runs a command in a job's environment, as a pipe or on a terminal."""

from __future__ import annotations

import base64
import codecs
import os
import select
import signal
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from threading import Thread
from tty import setraw
from typing import Annotated, NoReturn, TextIO

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import find_job
from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.transport.stream import ClientStream, open_stream, print_warning
from rmctl.cli.errors import CliError, UsageError, WaitTimedOut
from rmctl.cli.output.durations import parse_duration
from rmctl.cli.output.formats import emit_json
from rmctl.cli.output.terminal import print_info, safe_lines, warn
from rmctl.resources.records.exits import signal_name
from rmctl.resources.streams import Exec, Exit, StreamChannel

DEFAULT_TIMEOUT_SECONDS = 60.0
MAX_BUFFERED_SECONDS = 600.0
MAX_BUFFERED_STDIN_BYTES = 1024 * 1024
OUTPUT_TRUNCATED = "{command} printed more than 512 KiB; the output was truncated"
OUTPUT_TRUNCATED_HINT = "redirect the output to a file in the job's directory, or reduce it with gzip or tail"
RECONNECT_SECONDS = 45.0
"""Added to the command's timeout, since the node may have to reconnect first."""
TIMEOUT_HELP = "time limit, or 0 for none; without it or -t, the command is killed once no data has moved for 60s"


def execute(
    context: typer.Context,
    words: Annotated[list[str], typer.Argument(metavar="JOB -- COMMAND [ARGUMENT]...", help="job and command")],
    timeout: Annotated[str | None, typer.Option(metavar="DURATION", help=TIMEOUT_HELP)] = None,
    stdin: Annotated[bool, typer.Option("-i", "--stdin", help="pass stdin to the command")] = False,
    tty: Annotated[bool, typer.Option("-t", "--tty", help="run the command on a terminal")] = False,
) -> int:
    """Run a command in a job's directory and environment.

    Exits with the command's exit code, 128 plus the signal number if it was killed, or 7 on timeout. The output is
    passed on unchanged. With -o json, secrets are masked, stdin is limited to 1 MiB, stdout and stderr to 512 KiB each,
    and --timeout to 10m.
    """
    session: Session = context.obj
    is_json = bool(session.output("json"))
    seconds = 0.0 if timeout in (None, "0", "0s") else parse_duration(timeout, "--timeout")
    names, command = _split_job_and_command(words)
    idle_seconds = DEFAULT_TIMEOUT_SECONDS if timeout is None and not tty else 0
    request = Exec(tuple(command), tty, timeout_seconds=seconds, idle_seconds=idle_seconds)
    if is_json and tty:
        raise UsageError("-t and -o json cannot be combined")
    if is_json and timeout is not None and not 0 < seconds <= MAX_BUFFERED_SECONDS:
        raise UsageError(f"--timeout {timeout}: must be more than 0 and at most 10m with -o json")
    target = find_job(session, *names)
    if not is_json:
        return run_in_job(session, target, request, stdin=stdin, timeout=timeout or "")
    request = request._replace(timeout_seconds=seconds or DEFAULT_TIMEOUT_SECONDS)
    return _run_buffered(session, target, request, timeout or "60s", stdin=stdin, is_json=is_json)


def _split_job_and_command(words: list[str]) -> tuple[list[str], list[str]]:
    job_arg_count = 2 if words[0] in (JOB.name, JOB.plural, *JOB.short) else 1
    command = words[job_arg_count:]
    if not command:
        raise UsageError("a command is required: rmctl exec BUNDLE/ROLE/JOB -- COMMAND")
    return words[:job_arg_count], command


def require_terminal() -> None:
    if sys.stdin is None or not sys.stdin.isatty():
        raise UsageError("-t requires a terminal, but stdin is not one", hint="omit -t; -i alone passes stdin on")


def run_in_job(session: Session, target: Target, request: Exec, *, stdin: bool, timeout: str = "") -> int:
    """Connect a command to the standard streams, and return the exit code. `timeout` is the limit as it was typed."""
    if request.tty:
        require_terminal()
        rows, columns = termios.tcgetwinsize(sys.stdin)
        request = request._replace(rows=rows, columns=columns, term=os.environ.get("TERM", "xterm"))
    with ExitStack() as stack:
        stream = stack.enter_context(open_stream(session.client, paths.item(target, session.project), request))
        if request.tty:
            stack.enter_context(_attached_terminal(stream, request, is_raw=stdin))
        stream.feed(read_stdin if stdin and sys.stdin is not None else lambda _size: b"")
        write_output = stack.enter_context(_writing(sys.stdout, is_raw=request.tty))
        write_error = print_warning if request.tty else stack.enter_context(_writing(sys.stderr))
        while frame := stream.receive():
            (write_error if frame.channel is StreamChannel.ERROR else write_output)(frame.data)
    return _exit_code(request, stream.exit, timeout)


@contextmanager
def _attached_terminal(stream: ClientStream, request: Exec, *, is_raw: bool) -> Iterator[None]:
    """Pass on resizes and, if `is_raw`, every key. The terminal's settings are restored even on SIGTERM."""

    def terminate(number: int, _frame: object) -> NoReturn:
        raise SystemExit(128 + number)

    def resize(*_signal: object) -> None:  # in a thread, because a signal handler must not block on the stream
        Thread(target=lambda: stream.resize(*termios.tcgetwinsize(sys.stdin)), daemon=True).start()

    settings = termios.tcgetattr(sys.stdin)
    handlers = {signal.SIGWINCH: resize, **dict.fromkeys((signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT), terminate)}
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}  # type: ignore[arg-type]
    try:
        if termios.tcgetwinsize(sys.stdin) != (request.rows, request.columns):
            resize()
        if is_raw:
            setraw(sys.stdin, termios.TCSANOW)
        yield
    finally:
        with suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(sys.stdin, termios.TCSANOW, settings)
        for number, handler in previous.items():
            signal.signal(number, handler)


def read_stdin(size: int) -> bytes:
    select.select([0], [], [])  # another process may have made it non-blocking
    return os.read(0, size)


@contextmanager
def _writing(file: TextIO, *, is_raw: bool = False) -> Iterator[Callable[[bytes], None]]:
    """Yield a function that writes a command's output. On a terminal it escapes control characters, unless `is_raw`."""
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
    is_escaped = file.isatty() and not is_raw
    held = ""

    def write(data: bytes, *, is_last: bool = False) -> None:
        nonlocal held
        if is_escaped:
            text = (held + decoder.decode(data, is_last)).replace("\r\n", "\n")
            held = "\r" if text.endswith("\r") and not is_last else ""
            file.write(safe_lines(text.removesuffix(held)))
        else:
            file.buffer.write(data)
        file.flush()

    file.flush()
    yield write
    write(b"", is_last=True)


def _exit_code(request: Exec, ended: Exit, timeout: str) -> int:
    program = request.command[0]
    if ended.timed_out and timeout:
        raise WaitTimedOut(f"{program} timed out after {timeout} and was killed")
    if ended.timed_out:
        message = f"{program} was killed because no data moved for {request.idle_seconds:g}s"
        raise WaitTimedOut(message, hint="--timeout 0 waits indefinitely")
    if ended.signal:
        print_info(f"rmctl: {program} was killed by {signal_name(ended.signal)}")
        return 128 + ended.signal
    return ended.code


def _run_buffered(session: Session, target: Target, request: Exec, timeout: str, *, stdin: bool, is_json: bool) -> int:
    """Use the route that returns the masked beginning of the output once the command has exited."""
    data = sys.stdin.buffer.read(MAX_BUFFERED_STDIN_BYTES + 1) if stdin else b""
    if len(data) > MAX_BUFFERED_STDIN_BYTES:
        raise UsageError("stdin exceeds the limit of 1 MiB")
    seconds = request.timeout_seconds
    body = {"command": request.command, "timeoutSeconds": seconds, "input": base64.b64encode(data).decode()}
    path = f"{paths.item(target, session.project)}/exec"
    response = session.client.send("POST", path, body, timeout_seconds=seconds + RECONNECT_SECONDS)
    if is_json:
        emit_json(response)
    else:
        for file, key in ((sys.stdout, "stdout"), (sys.stderr, "stderr")):
            with _writing(file) as write:
                write(base64.b64decode(str(response.get(key) or "")))
    ended = Exit(int(response.get("code") or 0), int(response.get("signal") or 0), bool(response.get("timedOut")))
    code = _exit_code(request, ended, timeout)
    if response.get("truncated") and code == 0:
        raise CliError(OUTPUT_TRUNCATED.format(command=request.command[0]), hint=OUTPUT_TRUNCATED_HINT)
    if response.get("truncated"):
        warn(OUTPUT_TRUNCATED.format(command=request.command[0]))
    return code
