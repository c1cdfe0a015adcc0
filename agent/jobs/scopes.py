"""Gives each job on an owner node a systemd scope, which holds all of its processes and filters its devices."""

from __future__ import annotations

import errno
import os
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rmctl.agent.jobs.cgroup_source import UNLIMITED
from rmctl.agent.shim import cgroups

PREFIX, SUFFIX, SLICE = "rmctl-job-", ".scope", "system.slice"
START_UNIT = (
    *("busctl", "call", "--system", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"),
    *("org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"),
)
PROPERTIES = (
    ("Slice", "s", SLICE),
    ("Delegate", "b", "true"),
    ("DefaultDependencies", "b", "false"),  # at shutdown, rmctl-jobs.service gives each job its grace period
    ("RefuseManualStop", "b", "true"),
    ("CollectMode", "s", "inactive-or-failed"),
    ("TasksMax", "t", str(2**64 - 1)),
    ("DevicePolicy", "s", "closed"),
)
TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.001
MAX_POLL_SECONDS = 0.05


def start(devices: Sequence[str], instance: str, shim_pid: int) -> str:
    """With `devices` bound, the CgroupSource of an owner node. Raises OSError, so no job starts without its scope."""
    if not shim_pid:  # such a shim would ignore the account
        raise OSError(errno.ENOTSUP, "rmctl was downgraded while the agent was running: restart the agent")
    path = path_of(instance)
    allowed = [word for device in devices for word in (device, "rw")]
    properties = (
        *PROPERTIES,
        ("PIDs", "au", "1", str(shim_pid)),
        ("DeviceAllow", "a(ss)", str(len(devices)), *allowed),
    )
    words = (word for each in properties for word in each)
    result = subprocess.run(
        (*START_UNIT, f"--timeout={TIMEOUT_SECONDS:g}", path.name, "fail", str(len(properties)), *words, "0"),
        env={"PATH": os.defpath},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise OSError(errno.EIO, f"cannot start {path.name}: {result.stderr.strip()}")
    started = time.monotonic()
    while cgroups.cgroup_of(shim_pid) != str(path):  # systemd installs the device filter before it moves the shim
        if (waited := time.monotonic() - started) > TIMEOUT_SECONDS:
            raise OSError(errno.ETIMEDOUT, f"systemd did not start {path.name} within {TIMEOUT_SECONDS:g} s")
        time.sleep(min(max(POLL_SECONDS, waited / 10), MAX_POLL_SECONDS))
    (path / cgroups.SHIM_LEAF).mkdir(exist_ok=True)
    cgroups.move(shim_pid, str(path / cgroups.SHIM_LEAF))
    if not find_limits_problem():
        cgroups.enable_memory(str(path))
    return str(path)


def kill(instance: str) -> None:
    """Kill whatever outlived the instance's shim. systemd then removes the scope."""
    with suppress(OSError):
        cgroups.kill(str(path_of(instance)))


def list_instances() -> set[str]:
    """Return the instances that have a scope. Unlike an environment or a command line, a user cannot fake one."""
    paths = _slice().glob(f"{PREFIX}*{SUFFIX}")
    return {path.name.removeprefix(PREFIX).removesuffix(SUFFIX).replace(":", "@") for path in paths}


def find_limits_problem() -> str | None:
    controllers = (_slice().parent / "cgroup.controllers").read_text(encoding="ascii").split()
    return (
        None if "memory" in controllers else f"{UNLIMITED}: cannot enable the memory controller, which is unavailable"
    )


def path_of(instance: str) -> Path:
    return _slice() / f"{PREFIX}{instance.replace('@', ':')}{SUFFIX}"  # `@` would make it a template's instance


def _slice() -> Path:
    """systemd runs in init.scope, at the top of the tree that it manages."""
    return Path(cgroups.cgroup_of(1)).parent / SLICE
