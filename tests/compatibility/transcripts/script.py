"""Reads the shell scripts in `scripts`, as sections of commands.

A line that starts with `## ` names a section. A command is an unindented line, with the indented lines or the
here-document that follow it. Each section runs in a new shell, so only files carry over to the next one.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).parent
NAMES = sorted(path.stem for path in (HERE / "scripts").glob("*.sh"))
DEPLOY, APPLY_AGAIN = "Deploy", "Apply again"
"""The first two sections of every script. An upgrade takes place between them."""
COMMAND = re.compile(r"^(?![#\s])(?:.*<<'(\w+)'\n(?:.*\n)*?\1\n|.+\n(?: .*\n)*)", re.MULTILINE)


class Script(NamedTuple):
    name: str
    sections: dict[str, list[str]]

    @property
    def digest(self) -> str:
        """Ties a recording to the commands and here-documents from which it was made. Comments do not count."""
        return hashlib.sha256(repr(self.sections).encode()).hexdigest()[:12]


def read_script(name: str) -> Script:
    _, *parts = re.split(r"^## (.+)\n", (HERE / "scripts" / f"{name}.sh").read_text(), flags=re.MULTILINE)
    titles, bodies = parts[::2], parts[1::2]
    assert titles[:2] == [DEPLOY, APPLY_AGAIN], f"{name}.sh must begin with the sections {DEPLOY} and {APPLY_AGAIN}"
    assert len(set(titles)) == len(titles), f"{name}.sh repeats a section's name"
    commands = [[match[0] for match in COMMAND.finditer(body)] for body in bodies]
    return Script(name, dict(zip(titles, commands, strict=True)))
