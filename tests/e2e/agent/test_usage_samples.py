"""A real agent measures the CPU, memory and GPUs that its instances use."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from rmctl.api.proto import agent_pb2 as wire
from tests.support.nvml_library import Machine, build
from tests.support.scripted_arrays import Array
from tests.support.scripted_server import a_scripted_server

pytestmark = [pytest.mark.anyio]
MIB = 1024 * 1024
WORK = f"import time\nwhile time.process_time() < 0.2: pass\ndata = b'x' * {64 * MIB}\n"
GPUS = [f"GPU-0000000{number}-0000-0000-0000-000000000000" for number in range(3)]


async def test_usage_includes_child_processes_and_short_jobs_keep_their_totals(tmp_path: Path) -> None:
    async with a_scripted_server(tmp_path, heartbeat_seconds=0.1) as server:
        running, short = (
            Array.of(server, command=["sh", "-c", '"$0" -S -c "$1"; true', sys.executable, WORK + then])
            for then in ("time.sleep(1000)", "")
        )
        await running.start_plain()
        await short.start_plain()
        await running.sample(lambda usage: usage.cpu_milli > 0)
        await running.sample(lambda usage: usage.memory_bytes > 64 * MIB and usage.consumption.cpu_seconds > 0.15)
        await server.send(stop=wire.Stop(instance_id=running.id()))
        for job in (running, short):
            total = (await job.exit()).consumption
            assert (total.cpu_seconds > 0.15, 64 * MIB < total.peak_memory_bytes < 128 * MIB) == (True, True)


@pytest.mark.needs("cc")
async def test_whole_gpus_are_measured_per_device_and_shared_ones_per_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(tmp_path, build(tmp_path))
    cards = [f"card {gpu} 00000000:{number + 1}A:00.0 81559 NVIDIA H100" for number, gpu in enumerate(GPUS)]
    machine.has(*cards)
    for name in ("LD_LIBRARY_PATH", "FAKE_NVML"):
        monkeypatch.setenv(name, machine.environment[name])
    async with a_scripted_server(tmp_path, heartbeat_seconds=0.1) as server:
        holdings = (GPUS[:2], GPUS[2:], GPUS[2:], [])
        whole, busy, idle, plain = jobs = [Array.of(server, "exec sleep 1000", devices=gpus) for gpus in holdings]
        for job in jobs:
            await job.start_plain()
        pid = server.instances[busy.id()].pid
        machine.has(*cards, "process 0 1 90 1000", "process 1 1 50 24", f"process 2 {pid} 30 512", "process 2 1 9 9")
        await whole.sample(lambda usage: (usage.gpu_milli, usage.gpu_memory_bytes) == (1400, 1024 * MIB))
        await busy.sample(lambda usage: (usage.gpu_milli, usage.gpu_memory_bytes) == (300, 512 * MIB))
        others = [await job.sample(lambda _: True) for job in (idle, plain)]
        assert [(usage.HasField("gpu_milli"), usage.gpu_milli, usage.gpu_memory_bytes) for usage in others] == [
            (True, 0, 0),
            (False, 0, 0),
        ]
        assert (await idle.sample(lambda usage: usage.gpu_idle_seconds > 0)).gpu_milli == 0
        assert (await busy.sample(lambda _: True)).gpu_idle_seconds == 0
