"""Finds the edge's proxies on this node. The server names a proxy, and never sends its command line."""

from __future__ import annotations

import os
import shutil

from rmctl.agent.errors import JobRejected
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM
from rmctl.resources.records.proxies import CONFIG, PROGRAMS

CANDIDATE = f"{CONFIG}.new"


def command_of(name: str, *, check: bool = False) -> tuple[str, ...]:
    """Return the command line of a proxy, or of its checker. Raises JobRejected if it is not installed."""
    if (program := PROGRAMS.get(name)) is None:
        raise JobRejected(INVALID_SPEC, f"command: expected one of {', '.join(PROGRAMS)} for a proxy")
    path = shutil.which(name, path=f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin")
    if path is None:
        raise JobRejected(NO_PROGRAM, f"{name} is not installed (on Debian: apt install {program.packages})")
    return (path, *program.check, CANDIDATE) if check else (path, *program.run, CONFIG)
