"""Where a process job's cgroup comes from, and why a node cannot provide one."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from pathlib import Path

import structlog

from rmctl.agent.shim import cgroups

CgroupSource = Callable[[str, int], str]
"""Given an instance ID and the PID of its idle shim, returns the delegated cgroup in which to create the job's.

On return, the shim is in a leaf of that cgroup and memory limits are enabled there. That is all a later agent needs
to find the job's cgroup. An empty string runs the job without limits, and an OSError defers its start.
"""

AGENT_UNIT = "rmctl-agent.service"
UNLIMITED = "memory limits of process jobs are not enforced"
SHARED_UNIT = "jobs run in the agent's own unit, where they can prevent its restart on systemd 258 or newer"
INSTALL_UNITS = "install the current units from share/rmctl/systemd and restart the agent (see docs/upgrading.md)"

log = structlog.get_logger()


def shim_unit(_instance: str, shim_pid: int) -> str:
    """The CgroupSource of an unprivileged agent: the delegated unit in which the shim was forked."""
    if reason := _enable_limits(root := cgroups.root_of(shim_pid)):
        _warn_once(f"{UNLIMITED}: {reason}")
    return "" if reason else root


def check_cgroups(server_pid: int, launcher_error: str) -> str | None:
    """If the agent runs in rmctl's unit, log and return any problem with the cgroups of a fork server's jobs."""
    own = cgroups.cgroup_of(os.getpid())
    is_shared = cgroups.cgroup_of(server_pid) == own
    reason = _enable_limits(cgroups.root_of(server_pid))
    if AGENT_UNIT not in Path(own).parts or not (reason or is_shared):
        return None
    parts = (
        f"{UNLIMITED}: {reason}" if reason else SHARED_UNIT,
        launcher_error and f"cannot use rmctl-shims.socket: {launcher_error}",
        INSTALL_UNITS if is_shared else "",
    )
    _warn_once(problem := "; ".join(filter(None, parts)))
    return problem


@cache
def _warn_once(problem: str) -> None:
    log.warning(problem)


def _enable_limits(root: str) -> str | None:
    """Return why that failed, or None."""
    if not Path(cgroups.HIERARCHY, "cgroup.controllers").exists():
        return "this machine does not use cgroup v2"
    if not root:
        return "no cgroup is delegated to the jobs"
    try:
        cgroups.enable_memory(root)
    except OSError as error:
        return f"cannot enable the memory controller in {root}: {error.strerror}"
    return None
