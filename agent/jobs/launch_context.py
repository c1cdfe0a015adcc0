"""Recovers an adopted instance's environment and secrets, which are never written to disk."""

from __future__ import annotations

import json
import os
import stat
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.logs import masking
from rmctl.agent.logs.masking import Mask
from rmctl.agent.shim.files import read_json
from rmctl.agent.shim.processes import find_job_processes, is_running, marker
from rmctl.resources.canonical_json import Document


@dataclass(frozen=True)
class LaunchContext:
    """The environment for an instance's probes and `exec`, and the mask for its output.

    `missing` names the secret variables that could not be recovered.
    """

    env: Mapping[str, str] = field(repr=False)
    mask: Mask
    missing: tuple[str, ...] = ()


def recover(directory: InstanceDirectory, job_directory: Path, public: Mapping[str, str], key: bytes) -> LaunchContext:
    """Recover the context that a running instance was launched with. `public` is its environment without secrets.

    The shim keeps its launch request in memory. Older shims do not, so their secrets are read from the job's processes
    instead. That fails if the processes have overwritten their environment, as Redis and nginx do.
    """
    request = _read_launch_request(directory)
    if request is not None:
        return LaunchContext(_job_environment(request), Mask(forms=request["output"]["secrets"]))
    names = masking.list_names(directory.path)
    variables = [name for name in names if not os.path.islink(job_directory / name)]  # noqa: PTH114 - never raises
    secrets = _read_variables(directory, variables) if variables else {}
    mask = Mask(secrets.values()) if len(secrets) == len(names) else masking.restore(directory.path, key)
    return LaunchContext({**public, **secrets}, mask, tuple(name for name in variables if name not in secrets))


def _read_launch_request(directory: InstanceDirectory) -> Document | None:
    shim = directory.shim()
    if shim is None or not is_running(shim.pid, shim.start_time):
        return None
    stdin = Path(f"/proc/{shim.pid}/fd/0")
    try:
        return read_json(stdin) if stat.S_ISREG(stdin.stat().st_mode) else None  # opening a pipe would block
    except OSError:
        return None


def _job_environment(request: Document) -> Mapping[str, str]:
    """Return the environment in a launch request. A container's is part of its runner's input."""
    if not request.get("input"):
        return dict(request["env"])
    return dict(entry.split("=", 1) for entry in json.loads(request["input"])["container"]["Env"])


def _read_variables(directory: InstanceDirectory, names: list[str]) -> dict[str, str]:
    """Read the named variables from the job's processes, where still present. The main process takes precedence."""
    job = directory.job()
    main = _read_environment(job.pid) if job is not None and is_running(job.pid, job.start_time) else {}
    others = () if main.keys() >= set(names) else find_job_processes(marker(directory.path.name))
    environments = ChainMap(main, *map(_read_environment, others))
    return {name: environments[name] for name in names if name in environments}


def _read_environment(pid: int) -> dict[str, str]:
    try:
        block = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes())
    except OSError:
        return {}
    return dict(entry.split("=", 1) for entry in block.split("\0") if "=" in entry)
