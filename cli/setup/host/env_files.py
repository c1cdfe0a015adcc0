"""Reads and edits the text of the units' environment files."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise

from rmctl.cli.setup.host.system import Role
from rmctl.resources.installation import join_flags

ENV_HEADER = "# Written once by rmctl setup. Edit it as you like, and restart the unit.\n"
OWNER_GROUP = "RMCTL_OWNER_GROUP"
"""In the server's file, this variable records `setup --members` for the nodes of later runs."""


def parse_env(text: str) -> dict[str, str]:
    """Parse a systemd environment file, in which the last assignment counts."""
    joined = re.sub(r"(?m)^\s*[#;].*", "", text).replace("\\\n", "")
    assignments = re.findall(r"""(?m)^\s*(\w+)[ \t]*=[ \t]*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(.*))""", joined)
    return {
        name: single or re.sub(r"\\(.)", r"\1", double or bare.strip()) for name, double, single, bare in assignments
    }


def list_flags(text: str, role: Role) -> list[str]:
    """Return the words of a role's flags, with `--name=value` as two."""
    words = shlex.split(parse_env(text).get(f"RMCTL_{role.upper()}_FLAGS", ""))
    return [part for word in words for part in word.split("=", 1 if word.startswith("--") else 0)]


def flag_values(flags: Sequence[str], flag: str) -> tuple[str, ...]:
    return tuple(value for name, value in pairwise(flags) if name == flag)


def last_flag(flags: Sequence[str], flag: str) -> str | None:
    return next(reversed(flag_values(flags, flag)), None)


def without_flags(flags: Sequence[str], unwanted: Collection[str]) -> list[str]:
    """Each of the unwanted flags must take a value."""
    return [word for before, word in pairwise(("", *flags)) if word not in unwanted and before not in unwanted]


def with_flags(text: str, role: Role, flags: list[str]) -> str:
    if flags == list_flags(text, role):
        return text
    return with_variables(text, {f"RMCTL_{role.upper()}_FLAGS": join_flags(flags)})


def with_variables(text: str, variables: Mapping[str, str | None]) -> str:
    """Replace these assignments, or with None remove them, and leave all other lines as they are."""
    for name, value in variables.items():
        if parse_env(text).get(name) == value:
            continue
        text = re.sub(rf"""(?m)^[ \t]*{name}[ \t]*=[ \t]*("(?:[^"\\]|\\[\s\S])*"|'[^']*')?(\\\n|.)*\n?""", "", text)
        if value is not None:
            text = f"{text.rstrip()}\n{name}={value}\n".lstrip()
    return text
