"""Helpers for running rmctl and capturing its result."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from tests.support.fake_api import FakeApi

REPORT = (
    "import sys; from rmctl.cli.main import main; code = main(sys.argv[1:]); "
    "print(f'\\ncode {code}, rich', any(name.partition('.')[0] == 'rich' for name in sys.modules))"
)


class CliResult(NamedTuple):
    code: int
    out: str
    err: str


Rmctl = Callable[..., CliResult]


def at_terminal(api: FakeApi, *args: str, **environment: str) -> str:
    return run_at_terminal(api.address, *args, **environment)


def run_at_terminal(server: str, *args: str, **environment: str) -> str:
    """Run a command in a pseudo-terminal. Returns its output, followed by whether it imported rich."""
    ours, theirs = pty.openpty()
    clean = {name: text for name, text in os.environ.items() if name not in ("NO_COLOR", "TERM", "COLUMNS")}
    with subprocess.Popen(
        [sys.executable, "-c", REPORT, "--server", server, *args],
        stdin=subprocess.DEVNULL,
        stdout=theirs,
        stderr=theirs,
        env={**clean, "TERM": "xterm-256color", "COLUMNS": "100", **environment},
    ):
        os.close(theirs)
        text = b"".join(read_all(ours))
        os.close(ours)
    return text.decode().replace("\r\n", "\n")


def final_screen(drawn: str) -> str:
    """Return the text that a live view leaves on the terminal. It only erases lines, and moves up."""
    lines, row = [""], 0
    for token in re.findall(r"\x1b\[[0-9;?]*\w|\n|[^\x1b\r\n]+", drawn):
        if token == "\n":
            row += 1
            lines.append("")
        elif token == "\x1b[1A":
            row -= 1
        elif token == "\x1b[2K":
            lines[row] = ""
        elif not token.startswith("\x1b"):
            lines[row] += token
    return "\n".join(lines).rstrip() + "\n"


def read_all(terminal: int) -> Iterator[bytes]:
    """Read until the other end closes, which Linux reports as an error."""
    while True:
        try:
            part = os.read(terminal, 65536)
        except OSError:
            return
        if not part:
            return
        yield part
