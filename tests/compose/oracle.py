"""Runs `docker-compose config`, and brings its output and the loader's into one form."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rmctl.cli.compose.nodes import plain
from rmctl.cli.compose.project import Project

DURATIONS = ("interval", "timeout", "start_period", "start_interval", "stop_grace_period", "delay", "window", "monitor")
SIZES = ("mem_limit", "mem_reservation", "mem_swappiness", "memswap_limit", "shm_size", "memory", "size")
UNIT_SECONDS = {"ns": 1e-9, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
USER_KEYED = ("environment", "labels", "annotations", "sysctls", "args", "options", "driver_opts", "ulimits")
"""Their entries are compared exactly."""
EXPLICIT_ZEROS = ("command", "entrypoint", "replicas", "scale", "retries", "max_attempts", "required", "init")
"""Compose omits every other key whose value is zero, false or empty."""
NAMED = (".services", ".networks", ".volumes", ".secrets", ".configs", ".depends_on")


class Rejected(Exception):
    """Compose cannot load the project."""


def run_config(program: str, directory: Path, arguments: Sequence[str], environment: Mapping[str, str]) -> Any:
    """Raises Rejected. The command needs no engine, and is given a socket that does not exist."""
    with tempfile.TemporaryDirectory() as scratch:
        isolation = {"DOCKER_HOST": f"unix://{scratch}/none.sock", "DOCKER_CONFIG": scratch}
        result = subprocess.run(
            [program, *arguments, "config", "--format", "json"],
            cwd=directory,
            env={**environment, **isolation},
            capture_output=True,
            timeout=60,
            check=False,
        )
    if result.returncode:
        raise Rejected(result.stderr.decode(errors="replace").strip().rpartition("\n")[2])
    return json.loads(result.stdout.replace(b"$$", b"$"))


def from_compose(document: Any) -> Any:
    def convert(value: Any, path: str) -> Any:
        key = path.rpartition(".")[2]
        if key in DURATIONS:
            return round(sum(float(n) * UNIT_SECONDS[unit] for n, unit in re.findall(r"([\d.]+)(\D+)", value)), 9)
        if key in SIZES:
            return int(value)
        if path.endswith(("secrets[].mode", "configs[].mode")):
            return int(value, 8)
        return sorted(value) if key == "extra_hosts" else value

    return _normalize(document, "", convert)


def from_loader(project: Project, home: str) -> Any:
    def absolute(path: str) -> str:
        if path.startswith("~"):
            return os.path.normpath(f"{home}/{path[1:]}")
        return os.path.normpath(project.directory / path) if path.startswith(".") else path

    def convert(value: Any, path: str) -> Any:
        if path.endswith((".file", ".context", ".label_file[]")):
            return absolute(value)
        if path.endswith(".volumes[]") and value["type"] == "bind":
            return value | {"source": absolute(value["source"])}
        if path.endswith(".extra_hosts"):
            return sorted(f"{host}={address}" for host, addresses in value.items() for address in addresses)
        if path in (".secrets.*", ".configs.*") and "environment" in value:
            return value | {"content": None}
        return value

    return _normalize(plain(project.document), "", convert)


def _normalize(value: Any, path: str, convert: Callable[[Any, str], Any]) -> Any:
    """In `path`, `*` stands for a name and `[]` for an index."""
    value = convert(value, path)
    if isinstance(value, list):
        items = [_normalize(item, f"{path}[]", convert) for item in value]
        # Compose orders the ports of a range as strings.
        return sorted(items, key=lambda port: json.dumps(port, sort_keys=True)) if path.endswith(".ports") else items
    if not isinstance(value, dict) or path.rpartition(".")[2] in USER_KEYED:
        return value
    if path.endswith(NAMED):
        return {name: _normalize(item or {}, f"{path}.*", convert) for name, item in value.items()}
    entries = {key: _normalize(item, f"{path}.{key}", convert) for key, item in value.items() if key[:2] != "x-"}
    return {key: item for key, item in entries.items() if _is_printed(key, item)}


def _is_printed(key: str, value: Any) -> bool:
    if key == "create_host_path":
        return value is False
    return key != "version" and value is not None and (bool(value) or key in EXPLICIT_ZEROS)


def differences(ours: Any, theirs: Any, path: str = "") -> Iterator[str]:
    """Yield the paths at which two documents differ."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            yield from differences(ours.get(key, ...), theirs.get(key, ...), f"{path}.{key}" if path else key)
    elif ours != theirs:
        yield path
