"""Finds the edge's proxies on this node, so that the server never has to send a command line."""

from __future__ import annotations

import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

from rmctl.agent.errors import JobRejected
from rmctl.resources.distributions import advise_installing, list_ids
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM
from rmctl.resources.records.program_versions import Version, parse_version, version_problem
from rmctl.resources.records.proxies import CONFIG, PROGRAMS

CANDIDATE = f"{CONFIG}.new"
VERSION_TIMEOUT_SECONDS = 2.0
NGINX_WITH_LOG_OPTION = (1, 19, 5)
"""Without `-e`, nginx first tries its built-in error log. An older one complains that it may not, and carries on."""


def command_of(name: str, *, check: bool = False) -> tuple[str, ...]:
    """Return the command line of a proxy, or of its checker. Raises JobRejected if it is missing or too old."""
    if (program := PROGRAMS.get(name)) is None:
        raise JobRejected(INVALID_SPEC, f"command: expected one of {', '.join(PROGRAMS)} for a proxy")
    path = shutil.which(name, path=f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin")
    if path is None:
        raise JobRejected(NO_PROGRAM, f"{name} is not installed; {advise_installing(name, list_ids())}")
    version = _find_version(path)
    if problem := version_problem(name, version):
        raise JobRejected(NO_PROGRAM, problem)
    has_log_option = name == "nginx" and (version is None or version >= NGINX_WITH_LOG_OPTION)
    command = (path, "-e", "stderr") if has_log_option else (path,)
    return (*command, *program.check, CANDIDATE) if check else (*command, *program.run, CONFIG)


def _find_version(path: str) -> Version | None:
    try:
        return _ask_version(path, Path(path).stat().st_ctime_ns)
    except (OSError, subprocess.TimeoutExpired):
        return None


@cache
def _ask_version(path: str, _changed_at_ns: int) -> Version | None:
    """This blocks the agent for a few milliseconds, so it runs again only after the program has been replaced."""
    result = subprocess.run([path, "-v"], capture_output=True, timeout=VERSION_TIMEOUT_SECONDS, check=False)
    return None if result.returncode else parse_version((result.stdout + result.stderr).decode(errors="replace"))
