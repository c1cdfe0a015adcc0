"""Reads the shell scripts in `scripts`, as sections of commands.

A line that starts with `## ` names a section. A command is an unindented line, with the indented lines or the
here-document that follow it. Each section runs in a new shell, so only files carry over to the next one.
A script that older releases cannot run has a line such as `# Since 0.6.0` before its first section.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import NamedTuple

from rmctl.resources.version import is_older

HERE = Path(__file__).parent
NAMES = sorted(path.stem for path in (HERE / "scripts").glob("*.sh"))
FIRST_RECORDED_RELEASE = "0.3.0"
DEPLOY, APPLY_AGAIN = "Deploy", "Apply again"
"""The first two sections of every script. An upgrade takes place between them."""
COMMAND = re.compile(r"^(?![#\s])(?:.*<<'(\w+)'\n(?:.*\n)*?\1\n|.+\n(?: .*\n)*)", re.MULTILINE)
SINCE = re.compile(r"^# Since (\d+\.\d+\.\d+)$", re.MULTILINE)


class Script(NamedTuple):
    name: str
    sections: dict[str, list[str]]
    since: str

    @property
    def digest(self) -> str:
        """Ties a recording to the commands and here-documents from which it was made. Comments do not count."""
        return hashlib.sha256(repr(self.sections).encode()).hexdigest()[:12]


def read_script(name: str) -> Script:
    preamble, *parts = re.split(r"^## (.+)\n", (HERE / "scripts" / f"{name}.sh").read_text(), flags=re.MULTILINE)
    titles, bodies = parts[::2], parts[1::2]
    assert titles[:2] == [DEPLOY, APPLY_AGAIN], f"{name}.sh must begin with the sections {DEPLOY} and {APPLY_AGAIN}"
    assert len(set(titles)) == len(titles), f"{name}.sh repeats a section's name"
    commands = [[match[0] for match in COMMAND.finditer(body)] for body in bodies]
    since = SINCE.search(preamble)
    return Script(name, dict(zip(titles, commands, strict=True)), since[1] if since else FIRST_RECORDED_RELEASE)


def list_names(version: str) -> list[str]:
    """Return the names of the scripts that a release can run."""
    return [name for name in NAMES if not is_older(version, read_script(name).since)]
