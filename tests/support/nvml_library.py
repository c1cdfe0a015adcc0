"""Builds a fake NVML shared library, and queries it from a subprocess."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

SOURCE = Path(__file__).parents[1] / "data" / "nvml" / "library.c"
ROOT = Path(__file__).resolve().parents[2]
READER = """
import json, structlog, sys
from dataclasses import asdict
from pathlib import Path
from rmctl.agent.hardware.gpu_devices import devices_of
from rmctl.agent.hardware.gpus import Nvml, NvmlUnavailable
structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
try:
    library = Nvml.open(Path(sys.argv[1]))
except NvmlUnavailable:
    library = None
print(json.dumps(library is not None), flush=True)
for _ in sys.stdin:
    try:
        cards = library.list_gpus()
        told = {"devices": [asdict(device) for device in devices_of(cards)]}
        told["indices"] = {card.id: card.cuda_index for card in cards}
        told["sick"] = {card.id: card.health.reason for card in cards if not card.health.healthy}
    except NvmlUnavailable as error:
        told = {"unreadable": str(error)}
    print(json.dumps(told), flush=True)
"""
WATCHER = """
import anyio, structlog
from rmctl.agent.hardware import gpus
gpus.POLL_INTERVAL_SECONDS = 0
structlog.configure(processors=[lambda logger, level, entry: entry["event"]])
async def main():
    with anyio.move_on_after(30) as scope:
        async with anyio.create_task_group() as tasks:
            monitor = gpus.GpuMonitor(lambda devices: scope.cancel(), lambda meter: None)
            await tasks.start(monitor.watch)
            print("hides GPUs:", bool(monitor.cuda_indices))
    print(monitor.cuda_indices)
anyio.run(main)
"""
"""Runs the monitor until its first report."""
UUIDS = [f"GPU-0000000{index}-aaaa-bbbb-cccc-0123456789ab" for index in range(3)]
GPUS = [f"card {uuid} 00000000:{index + 1}A:00.0 81559 NVIDIA H100 80GB HBM3" for index, uuid in enumerate(UUIDS)]


def build(directory: Path) -> Path:
    """Compile libnvidia-ml.so.1, and return its directory."""
    output = directory / "libnvidia-ml.so.1"
    command = ["cc", "-shared", "-fPIC", "-O1", "-Wl,-soname,libnvidia-ml.so.1", "-o", str(output), str(SOURCE)]
    subprocess.run(command, check=True)
    return directory


class Machine:
    """Fake GPU state, and a subprocess that queries it, because a loaded library cannot be unloaded."""

    def __init__(self, directory: Path, library: Path, **extra_env: str) -> None:
        self._file = directory / "nvml.txt"
        self.sysfs = directory / "sysfs"
        self.environment: Mapping[str, str] = {
            **os.environ,
            "LD_LIBRARY_PATH": str(library),
            "FAKE_NVML": str(self._file),
            **extra_env,
        }
        self._process: subprocess.Popen[str] | None = None

    def has(self, *lines: str) -> None:
        """Atomically replace the state that the library reports."""
        temporary = self._file.with_suffix(".new")
        temporary.write_text("".join(f"{line}\n" for line in lines))
        temporary.replace(self._file)

    def numa(self, bus: str, node: int) -> None:
        (self.sysfs / bus).mkdir(parents=True)
        (self.sysfs / bus / "numa_node").write_text(f"{node}\n")

    def open(self) -> bool:
        """Start the reader process, and return whether the driver initialized."""
        command = [sys.executable, "-c", READER, str(self.sysfs)]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=self.environment, cwd=ROOT
        )
        assert self._process.stdout is not None
        return bool(json.loads(self._process.stdout.readline()))

    def watch(self) -> list[str]:
        """Return the lines that WATCHER prints."""
        command = [sys.executable, "-c", WATCHER]
        return subprocess.check_output(command, text=True, env=self.environment, cwd=ROOT).splitlines()

    def query(self) -> dict[str, Any]:
        assert self._process is not None
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        result: dict[str, Any] = json.loads(self._process.stdout.readline())
        return result

    def close(self) -> None:
        if self._process is not None:
            self._process.communicate()
