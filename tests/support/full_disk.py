"""Runs a full-disk scenario on a tmpfs and prints JSON: `unshare -rm python -m tests.support.full_disk DIR`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.fleet import COMMAND, Fleet

SIZE = "8m"
BLOCK = b"x" * 4096


class Disk:
    """A small tmpfs. `fill` uses up all free space, and `free` releases it."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SIZE},mode=700", "tmpfs", str(directory)], check=True)
        self._filler = directory / "filler"

    def fill(self) -> None:
        with self._filler.open("ab", buffering=0) as file:
            try:
                while True:
                    file.write(BLOCK)
            except OSError:
                return

    def free(self) -> None:
        self._filler.unlink()


def bundle(name: str) -> str:
    requirements = {"requiredCapacity": 0.01, "onRuntimeFailure": "avoidSpare"}
    job = {"jobName": "web", "command": ["sleep", "1000"], "requirements": requirements}
    spec = {"pool": "default", "jobs": [job]}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec})


def main(directory: Path) -> dict[str, Any]:
    disk = Disk(directory / "data")
    fleet = Fleet(directory)
    fleet.environment["RM_DATA"] = str(directory / "data")
    try:
        return _run_scenario(fleet, disk)
    finally:
        fleet.end()


def _run_scenario(fleet: Fleet, disk: Disk) -> dict[str, Any]:
    results: dict[str, Any] = {}
    server = fleet.server()
    fleet.agent("n1", "--data", str(fleet.directory / "agents" / "n1"))
    results["before"] = _apply(fleet, "before")
    (reserve := fleet.directory / "data" / "reserve").write_bytes(BLOCK * 64)
    disk.fill()
    rejected = _apply_until_rejected(fleet)
    results["while it is full"] = [rejected.code, rejected.err]
    listed = fleet.rmctl("get", "bundle", "before", "-o", "name")
    results["reads go on"] = [listed.code, listed.out]
    results["the reserve is left"] = reserve.exists()
    for command in ("get jobs", "get resources --problems", "doctor", "server status", "wait bundle/before"):
        result = fleet.rmctl(*command.split())
        results[command] = [result.code, *(name for name in ("out", "err") if "is full" in getattr(result, name))]
    disk.free()
    results["after"] = _apply(fleet, "after")
    disk.fill()
    _apply_until_rejected(fleet)
    stopped = fleet.rmctl("server", "stop")
    results["it ends"] = [stopped.code, server.popen.wait()]
    started = subprocess.run([*COMMAND, "server"], env=fleet.environment, capture_output=True, text=True, check=False)
    results["it does not start"] = [started.returncode, started.stderr.splitlines()[-1]]
    disk.free()
    fleet.server()
    results["again"] = _apply(fleet, "again")
    return results


def _apply(fleet: Fleet, name: str) -> int:
    return fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "120s", stdin=bundle(name)).code


def _apply_until_rejected(fleet: Fleet) -> Any:
    """Apply bundles until one fails. The free pages in the database files have to be used up first."""
    number = 0
    while True:
        result = fleet.rmctl("apply", "-f", "-", stdin=bundle(f"more-{number}"))
        if result.code:
            return result
        number += 1


if __name__ == "__main__":
    print(json.dumps(main(Path(sys.argv[1]))))
