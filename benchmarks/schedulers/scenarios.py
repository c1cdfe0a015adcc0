"""The workloads.

Run as a program, this module measures one of them and prints the results as JSON.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from benchmarks.schedulers.meter import TIMEOUT_SECONDS, Meter, elapsed, memory_mib, sleepers, until
from benchmarks.schedulers.nomad import Nomad
from benchmarks.schedulers.rmctl_fleet import Rmctl
from benchmarks.schedulers.sandbox import prepare_namespaces
from benchmarks.schedulers.scheduler import SLEEP, TRUE, Scheduler

SCHEDULERS = {"rmctl": Rmctl, "nomad": Nomad}
TASKS = 2000
SLOTS = 2
MAX_COUNT = 64
REPEATS = 7
"""The number of samples behind each latency."""


def processes(system: str, meter: Meter, scale: float) -> None:
    """Run real processes with one server and one node, and then drain that node to a second one."""
    scheduler, jobs, moved = SCHEDULERS[system](), round(200 * scale), round(50 * scale)
    meter.values["ready"] = elapsed(scheduler.start_server)
    meter.server_pid = scheduler.daemons["server"].pid
    scheduler.add_node("one")
    scheduler.watch()
    _time_first_instruction(scheduler, "warm")
    meter.settle()
    empty_mib, server_mib = meter.overhead_mib(), memory_mib([meter.server_pid])
    meter.values |= {"server.memory": server_mib, "agent.memory": empty_mib - server_mib}
    meter.values["first"] = median(_time_first_instruction(scheduler, name) for name in _names("one", REPEATS)) * 1000

    sleeping, half = _names("sleep", jobs), jobs // 2
    with meter.step("start", half):
        scheduler.submit(sleeping[:half], SLEEP)
        scheduler.wait("sleep", half, "running")
    scheduler.submit(sleeping[half:], SLEEP)
    scheduler.wait("sleep", jobs, "running")
    meter.settle()
    assert len(sleepers()) == jobs
    meter.values["job.memory"] = (meter.overhead_mib() - empty_mib) / jobs
    meter.values["list"] = median(elapsed(scheduler.list_jobs) for _ in range(REPEATS)) * 1000
    with meter.step("stop", jobs):
        scheduler.delete(sleeping)
        scheduler.wait_until_deleted("sleep", jobs)
        until(lambda: not sleepers(), "the processes to exit", 0.05)

    with meter.step("true", jobs):
        scheduler.submit(_names("true", jobs), TRUE)
        scheduler.wait("true", jobs, "completed")

    scheduler.submit(_names("moved", moved), SLEEP)
    scheduler.wait("moved", moved, "running")
    scheduler.add_node("two")
    scheduler.allow_concurrent_moves(moved)
    meter.settle()
    old = sleepers()
    with meter.step("drain", moved):
        command_seconds = elapsed(lambda: scheduler.drain("one"))
        scheduler.wait("moved", moved, "running", "two")
        until(lambda: len(now := sleepers()) == moved and now.isdisjoint(old), "the new processes", 0.05)
    meter.values["drain.moving"] = meter.values["drain.seconds"] - command_seconds


def _time_first_instruction(scheduler: Scheduler, name: str) -> float:
    """Return the seconds from a request until its job writes to a FIFO."""
    path = scheduler.directory / f"{name}.fifo"
    os.mkfifo(path)
    request = scheduler.create_request(name, ("/bin/sh", "-c", f"echo >'{path}'"))
    with path.open("r+b", buffering=0) as fifo, ThreadPoolExecutor(1) as pool:
        began = time.monotonic()
        response = pool.submit(scheduler.send, request)
        select.select([fifo], [], [], TIMEOUT_SECONDS)
        seconds = time.monotonic() - began
        response.result()
    scheduler.wait(name, 1, "completed")
    scheduler.delete_many([name])
    time.sleep(0.3)
    return seconds


def placing(system: str, meter: Meter, scale: float) -> None:
    """Place and record jobs, which no node hears about."""
    scheduler, jobs = _with_simulated_nodes(system, meter, scale), round(1000 * scale)
    scheduler.stop_commanding_nodes()
    meter.settle()
    with meter.step("place", jobs):
        scheduler.submit(_names("place", jobs), SLEEP)
        scheduler.wait("place", jobs)


def control_plane(system: str, meter: Meter, scale: float) -> None:
    """Place and delete jobs on simulated nodes. Only rmctl's nodes receive commands and respond."""
    scheduler, jobs = _with_simulated_nodes(system, meter, scale), round(1000 * scale)
    meter.settle()
    with meter.step("batch", jobs):
        scheduler.submit(_names("batch", jobs), SLEEP)
        scheduler.wait("batch", jobs)
    with meter.step("delete", jobs):
        scheduler.delete_many(_names("batch", jobs))
        scheduler.wait_until_deleted("batch", jobs)
    with meter.step("singly", jobs):
        scheduler.send_concurrently([scheduler.create_request(name, SLEEP) for name in _names("singly", jobs)])
        scheduler.wait("singly", jobs)
    with meter.step("array", jobs):
        scheduler.place_array("array", jobs)


def members(system: str, meter: Meter, scale: float) -> None:
    """Start and delete bundles with the largest `count` on simulated nodes."""
    rmctl = _with_simulated_nodes(system, meter, scale)
    assert isinstance(rmctl, Rmctl)
    bundles = _names("counted", round(16 * scale))
    jobs = len(bundles) * MAX_COUNT
    meter.settle()
    with meter.step("start", jobs):
        rmctl.submit(bundles, SLEEP, count=MAX_COUNT)
        rmctl.wait("counted", jobs, "running")
    with meter.step("delete", jobs):
        rmctl.delete(bundles)
        rmctl.wait_until_deleted("counted", jobs)


def _with_simulated_nodes(system: str, meter: Meter, scale: float) -> Scheduler:
    """Return a server that has already placed a few jobs."""
    scheduler = SCHEDULERS[system]()
    scheduler.start_with_simulated_nodes(_names("node", round(100 * scale)))
    meter.server_pid = scheduler.daemons["server"].pid
    if simulator := scheduler.daemons.get("simulator"):
        meter.ignored.add(simulator.pid)
    scheduler.watch()
    scheduler.submit(_names("warm", 10), SLEEP)
    scheduler.wait("warm", 10)
    return scheduler


def tasks(system: str, meter: Meter, scale: float) -> None:
    """Run short tasks on two slots."""
    count = round(TASKS * scale)
    run = {"rmctl": _rmctl_tasks, "hyperqueue": _hyperqueue_tasks, "xargs": _xargs_tasks}[system](count, meter)
    meter.settle()
    with meter.step("tasks", count):
        run()


def _rmctl_tasks(count: int, meter: Meter) -> Callable[[], object]:
    rmctl = Rmctl()
    rmctl.start_server()
    rmctl.add_node("one")
    rmctl.watch()

    def run(name: str, total: int) -> None:
        rmctl.submit_array(name, TRUE, total, SLOTS)
        rmctl.wait(name, 1, "completed")
        meter.values["server.memory"] = memory_mib([rmctl.daemons["server"].pid])

    run("warm", SLOTS)
    return lambda: run("array", count)


def _hyperqueue_tasks(count: int, _meter: Meter) -> Callable[[], object]:
    command = (os.environ["RMCTL_PEERS"], str(Path(__file__).with_name("hyperqueue_peer.py")), str(count), str(SLOTS))
    with Path("hyperqueue.log").open("w") as log:
        peer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0)
    assert b"ready\n" in peer.stdout  # reads up to that line

    def run() -> None:
        peer.stdin.write(b"go\n")
        assert b"done\n" in peer.stdout

    return run


def _xargs_tasks(count: int, _meter: Meter) -> Callable[[], object]:
    return lambda: subprocess.run(("xargs", f"-P{SLOTS}", "-n1", *TRUE), input=b"x\n" * count, check=True)


def _names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number:05}" for number in range(count)]


SCENARIOS = {
    "processes": processes,
    "placing": placing,
    "control-plane": control_plane,
    "members": members,
    "tasks": tasks,
}


def main(scenario: str, system: str, scale: str) -> None:
    prepare_namespaces()
    meter = Meter()
    SCENARIOS[scenario](system, meter, float(scale))
    print(json.dumps(meter.values))


if __name__ == "__main__":
    main(*sys.argv[1:])
