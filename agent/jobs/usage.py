"""Samples the resource usage of the machine and of all running instances."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakKeyDictionary

import anyio

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.edge.open_requests import inspect_open_requests, read_load_time
from rmctl.agent.edge.request_log import RequestCounter
from rmctl.agent.hardware.gpu_usage import GpuMeter
from rmctl.agent.hardware.machine_usage import MachineMeter
from rmctl.agent.jobs.environment import gpus_of
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.process_usage import ProcessTable, Reading, find_own_cgroup, is_container_init, read_cgroup
from rmctl.agent.shim import cgroups
from rmctl.agent.shim.processes import boottime
from rmctl.agent.tasks import wait_in_thread
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.resource_usage import Consumption

HEARTBEATS_PER_SAMPLE = 2
MIN_INTERVAL_SECONDS = 1.0
URGENT_INTERVAL_SECONDS, URGENT_SECONDS = 2.0, 65.0
"""The interval after the proxy has loaded its backends, and for how long. That covers a rollout's longest watch."""
ENGINE_TIMEOUT_SECONDS = 5.0


@dataclass
class Meter:
    """The state of one instance's measurement. `root` is its shim, or the first process of its container."""

    sampled_at: float
    root: int = 0
    root_start_time: int | None = None
    cgroup: str = ""
    earlier_cpu_seconds: float = 0.0
    """The CPU time of a slot's previous containers."""
    pids: set[int] = field(default_factory=set)


class UsageSampler:
    """Takes samples in the background, for the session to send with its heartbeats."""

    def __init__(self, instances: Callable[[], Sequence[JobInstance]], images: ImageManager, logs: Path) -> None:
        self._instances = instances
        self._logs = logs
        self._requests = RequestCounter(time.time())
        self._images = images
        self._machine = MachineMeter(logs.parent)
        self._gpus: GpuMeter | None = None
        self._meters: WeakKeyDictionary[JobInstance, Meter] = WeakKeyDictionary()
        self._idle_since: dict[tuple[str, str], float] = {}
        """By instance and GPU."""
        self._latest: wire.Usage | None = None
        self.is_urgent = False
        """Whether the latest samples should be sent without waiting for the next heartbeat."""
        self.on_urgent: Callable[[], None] = lambda: None

    def use_gpu_meter(self, meter: GpuMeter) -> None:
        self._gpus = meter

    async def run(self, heartbeat_seconds: float) -> None:
        """Take samples until cancelled."""
        interval = max(MIN_INTERVAL_SECONDS, HEARTBEATS_PER_SAMPLE * heartbeat_seconds)
        while True:
            is_urgent = await self._await_next_sample(interval)
            self._latest = await self.sample()
            if is_urgent:
                self.is_urgent = True
                self.on_urgent()

    async def _await_next_sample(self, interval: float) -> bool:
        """Return early, with True, if a rollout may be waiting for the proxy's counts."""
        due = anyio.current_time() + interval
        while (remaining := due - anyio.current_time()) > 0:
            proxy = _find_proxy(self._instances())
            await anyio.sleep(remaining if proxy is None else min(remaining, URGENT_INTERVAL_SECONDS))
            if proxy is not None and 0 <= time.time() - read_load_time(proxy.target.directory) < URGENT_SECONDS:
                return True
        return False

    def take(self) -> wire.Usage | None:
        """Return the latest samples, unless they have already been taken."""
        latest, self._latest = self._latest, None
        self.is_urgent = False
        return latest

    async def sample(self) -> wire.Usage:
        """Measure the machine and the running instances, and update their consumption."""
        meters = {
            instance: self._meters.setdefault(instance, Meter(instance.started))
            for instance in self._instances()
            if instance.facts.alive and instance.facts.pid
        }
        with anyio.move_on_after(ENGINE_TIMEOUT_SECONDS):
            for instance, meter in meters.items():
                if instance.request.image and not meter.root:
                    await self._find_container(instance, meter)
        return await wait_in_thread(self._measure_all, meters)

    async def _find_container(self, instance: JobInstance, meter: Meter) -> None:
        with suppress(EngineError):
            state = await self._images.call(lambda engine: engine.find_container(instance.request.instance))
            pid = (state or {}).get("Pid")
            if isinstance(pid, int) and is_container_init(pid):
                meter.root = pid

    def _measure_all(self, meters: dict[JobInstance, Meter]) -> wire.Usage:
        machine = self._machine.measure()
        if not meters:
            self._measure_gpus({}, {}, boottime())
            return wire.Usage(machine=machine)
        processes, now = ProcessTable(), boottime()
        samples: dict[str, wire.InstanceUsage] = {}
        holders: defaultdict[str, dict[str, set[int]]] = defaultdict(dict)
        for instance, meter in meters.items():
            read = _read_container if instance.request.image else self._read_processes
            if (reading := read(instance, meter, processes)) is not None:
                samples[instance.facts.id] = _to_sample(instance, meter, reading, now)
            for device in gpus_of(instance.request.devices):
                holders[device][instance.facts.id] = meter.pids
        self._measure_gpus(holders, samples, now)
        return wire.Usage(instances=samples.values(), requests=self._count_requests(meters), machine=machine)

    def _measure_gpus(
        self, holders: Mapping[str, Mapping[str, set[int]]], samples: Mapping[str, wire.InstanceUsage], now: float
    ) -> None:
        if self._gpus is None:
            return
        usages = self._gpus.measure(holders)
        self._idle_since = {key: self._idle_since.get(key, now) for key in self._gpus.idle}
        for instance_id in usages.keys() & samples.keys():
            milli, memory_bytes = usages[instance_id]
            since = min((at for (instance, _), at in self._idle_since.items() if instance == instance_id), default=now)
            samples[instance_id].MergeFrom(
                wire.InstanceUsage(gpu_milli=milli, gpu_memory_bytes=memory_bytes, gpu_idle_seconds=int(now - since))
            )

    def _count_requests(self, instances: Iterable[JobInstance]) -> wire.Requests | None:
        proxy = _find_proxy(instances)
        if proxy is None:
            return None
        open_requests = inspect_open_requests(proxy.target.directory)
        return self._requests.sample(self._logs / proxy.request.directory_name, time.time(), open_requests)

    def _read_processes(self, instance: JobInstance, meter: Meter, processes: ProcessTable) -> Reading | None:
        if not meter.root and (record := instance.directory.shim()) is not None:
            meter.root, meter.root_start_time = record.pid, record.start_time
            meter.cgroup = cgroups.find(record.pid, instance.request.instance)
        shim = processes.find(meter.root)
        if shim is None or shim.start_time != meter.root_start_time:
            return None
        meter.pids = processes.list_descendants(meter.root)
        return (meter.cgroup and read_cgroup(meter.cgroup)) or processes.read(meter.pids, shim)


def _find_proxy(instances: Iterable[JobInstance]) -> JobInstance | None:
    return next((each for each in instances if each.request.proxy == "haproxy" and each.facts.alive), None)


def _read_container(instance: JobInstance, meter: Meter, processes: ProcessTable) -> Reading | None:
    init = processes.find(meter.root)
    if init is None or meter.root_start_time not in (None, init.start_time):  # a slot may have started another one
        meter.root, meter.root_start_time, meter.pids = 0, None, set()
        meter.earlier_cpu_seconds = instance.sampled.cpu_seconds
        return None
    if meter.root_start_time is None:
        meter.root_start_time, meter.cgroup = init.start_time, find_own_cgroup(meter.root, init.parent)
    meter.pids = {meter.root, *processes.list_descendants(meter.root)}
    reading = (meter.cgroup and read_cgroup(meter.cgroup)) or processes.read(meter.pids)
    return reading._replace(cpu_seconds=meter.earlier_cpu_seconds + reading.cpu_seconds)


def _to_sample(instance: JobInstance, meter: Meter, reading: Reading, now: float) -> wire.InstanceUsage:
    before = instance.sampled
    after = instance.sampled = before.at_least(Consumption(reading.cpu_seconds, reading.memory_bytes))
    seconds, meter.sampled_at = now - meter.sampled_at, now
    return wire.InstanceUsage(
        instance_id=instance.facts.id,
        cpu_milli=round(1000 * (after.cpu_seconds - before.cpu_seconds) / seconds),
        memory_bytes=reading.memory_bytes,
        consumption=wire.Consumption(**vars(after)),
    )
