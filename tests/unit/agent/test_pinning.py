"""CPU selection for `requiredCores`, and the pinning of real processes."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import pytest
from anyio import to_thread
from hypothesis import given
from hypothesis import strategies as st

from rmctl.agent.containers.engine import Engine
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.hardware.cpus import Cpu, format_cpu_list, read_topology
from rmctl.agent.jobs import pinning
from rmctl.agent.jobs.admission import NodeResources
from rmctl.agent.jobs.cleanup import stop_all
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.pinning import OLDER_AGENT, Pinning, assign
from rmctl.agent.jobs.probes import run_probe
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.start_request import Applied, ProbeRequest, StartRequest
from rmctl.agent.streams.exec import execute
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import instance_from_wire, instance_to_wire
from rmctl.resources.records.agent_report import Instance
from tests.support.fake_engine import FakeDocker, served
from tests.support.waiting import until
from tests.unit.agent.orders import an_order

TWO_SOCKETS = tuple(Cpu(cpu, core=str(cpu % 8), numa_node=str(cpu % 8 // 4)) for cpu in range(16))
"""CPUs n and n + 8 are hyperthreads of one core. Cores 0 to 3 are on the first NUMA node."""
ALLOWED = os.sched_getaffinity(0)
SHOW_CPUS = 'echo "$RM_CPUS" $(grep Cpus_allowed_list /proc/self/status | cut -f2)'


@pytest.mark.parametrize(
    ("cores", "taken", "cpus"),
    [
        (2, (), (0, 8)),
        (3, (), (0, 1, 8)),
        (1, (1,), (9,)),
        (2, (0,), (1, 9)),
        (2, (4, 12), (5, 13)),
        (8, (0,), (4, 5, 6, 7, 12, 13, 14, 15)),
        (10, (0,), (1, 4, 5, 6, 7, 9, 12, 13, 14, 15)),
    ],
    ids=[
        "both threads of a core",
        "an odd number splits one core",
        "a split core is filled",
        "a whole core before two halves",
        "the fuller NUMA node",
        "the NUMA node that has enough",
        "more than a NUMA node has",
    ],
)
def test_a_job_spans_few_cores_and_numa_nodes(cores: int, taken: tuple[int, ...], cpus: tuple[int, ...]) -> None:
    assert assign(cores, 16, TWO_SOCKETS, taken) == Pinning(cpus)


@pytest.mark.parametrize(
    ("taken", "numa_nodes", "cpus"),
    [
        pytest.param((0, 8), {1}, (4, 12), id="the device's node before the fuller one"),
        pytest.param((4, 5, 6, 7, 12, 13, 14), {1}, (0, 15), id="as many as the device's node has"),
        pytest.param((), {7}, (0, 8), id="a node without CPUs"),
    ],
)
def test_cpus_come_from_the_numa_node_of_the_jobs_devices(
    taken: tuple[int, ...], numa_nodes: set[int], cpus: tuple[int, ...]
) -> None:
    named = [cpu._replace(numa_node=f"node{cpu.numa_node}") for cpu in TWO_SOCKETS]
    assert assign(2, 16, named, taken, numa_nodes) == Pinning(cpus)


@given(st.sets(st.sampled_from(TWO_SOCKETS), min_size=1), st.sets(st.integers(0, 15)), st.integers(1, 16))
def test_a_job_gets_exactly_the_requested_free_cpus_or_an_unpinned_reason(
    allowed: set[Cpu], taken: set[int], cores: int
) -> None:
    free = {cpu.id for cpu in allowed} - taken
    assigned = assign(cores, len(allowed), sorted(allowed), taken)
    assert set(assigned.cpus) <= free
    assert (len(set(assigned.cpus)), bool(assigned.unpinned_reason)) == (
        (cores, False) if cores <= len(free) else (0, True)
    )


def test_the_topology_is_read_from_sysfs_if_available(tmp_path: Path) -> None:
    (tmp_path / "cpu4/topology").mkdir(parents=True)
    (tmp_path / "cpu4/node1").mkdir()
    (tmp_path / "cpu4/topology/thread_siblings_list").write_text("4,12\n")
    assert read_topology({5, 4}, tmp_path) == (Cpu(4, "4,12", "node1"), Cpu(5, "5", ""))


def test_cpu_lists_are_formatted_with_ranges() -> None:
    assert [format_cpu_list(ids) for ids in ((), (3,), (8, 0, 1, 2, 10, 11))] == ["", "3", "0-2,8,10-11"]


@pytest.mark.parametrize("cpus", ["all", "1,", "-1", "0\n"])
def test_the_server_rejects_an_invalid_cpu_list(cpus: str) -> None:
    message = instance_to_wire(Instance("u1", "i1", "primary", "node-a", 1, "running", cpus=cpus))
    with pytest.raises(ValueError, match=r"instance\.cpus: .* is not a CPU list"):
        instance_from_wire(message, "node-a", now=0)


@pytest.mark.parametrize("supported", [True, False])
def test_cpuset_support_is_detected_from_docker(tmp_path: Path, supported: bool) -> None:
    docker, path = FakeDocker(), tmp_path / "docker.sock"
    docker.has_cpusets = supported
    with served(docker, path), Engine(path) as engine:
        assert engine.supports_cpusets() is supported


class Node:
    """A data directory whose jobs outlive its supervisors, as they outlive an agent."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._abandoned: list[JobInstance] = []

    @asynccontextmanager
    async def supervisor(self, cores: int = len(ALLOWED), **options: Any) -> AsyncIterator[Supervisor]:
        resources = NodeResources(4000, cores, 1024)
        supervisor = Supervisor(
            self._data, "node-a", "127.0.0.1", resources, self._report, ImageManager("none"), **options
        )
        async with anyio.create_task_group() as tasks:
            supervisor.open(tasks)
            await supervisor.adopt()
            yield supervisor
            tasks.cancel_scope.cancel()
        for instance in supervisor.instances():
            instance.handover.close()
            self._abandoned.append(instance)

    async def _report(self, _: Instance) -> None:
        """Discard the report: the tests read the instances' facts directly."""

    async def stop_jobs(self) -> None:
        await to_thread.run_sync(lambda: stop_all(self._data, grace=0))
        for instance in self._abandoned:
            await instance.run()  # closes its descriptors


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(tmp_path)
    yield node
    await node.stop_jobs()


def sleeping(attempt: int, cores: int) -> StartRequest:
    """An instance of the same job each time, as when two instances run during an `overlap` update."""
    return an_order(instance=f"pinned-{os.getpid()}-{attempt}", attempt=attempt, cores=cores, command=("sleep", "1000"))


def find(supervisor: Supervisor, order: StartRequest) -> JobInstance:
    instance = supervisor.find(order.instance)
    assert instance is not None
    return instance


async def start(supervisor: Supervisor, order: StartRequest) -> JobInstance:
    assert isinstance(await supervisor.start(order, {}), Applied)
    return find(supervisor, order)


def affinity(instance: JobInstance) -> set[int]:
    assert instance.facts.pid is not None
    return os.sched_getaffinity(instance.facts.pid)


@pytest.mark.anyio
@pytest.mark.req("F68")
async def test_instances_never_share_a_cpu_even_across_an_agent_restart(node: Node) -> None:
    old, new, later = sleeping(1, 1), sleeping(2, len(ALLOWED) - 1), sleeping(3, len(ALLOWED) - 1)
    async with node.supervisor() as supervisor:
        async with anyio.create_task_group() as starts:
            for order in (old, new):
                starts.start_soon(start, supervisor, order)
        (cpu,) = affinity(find(supervisor, old))
        assert affinity(find(supervisor, new)) == ALLOWED - {cpu}
    async with node.supervisor() as supervisor:
        assert find(supervisor, old).facts.cpus == str(cpu)
        await supervisor.stop(new.instance, "replaced", 0)
        await find(supervisor, new).ended.wait()
        assert await supervisor.start(later, {}, prepare=True) == Applied()
        assert isinstance(await supervisor.start_prepared(later.instance), Applied)
        assert affinity(find(supervisor, later)) == ALLOWED - {cpu}
        assert affinity(await start(supervisor, sleeping(4, 0))) == ALLOWED


@pytest.mark.anyio
async def test_isolation_moves_unpinned_jobs_off_pinned_cpus_and_back(node: Node) -> None:
    early = replace(sleeping(1, 0), command=("sh", "-c", "sleep 1000 & echo $! >child; wait"))
    pinned, late = sleeping(2, 1), sleeping(3, 0)
    async with node.supervisor(isolate_cores=True) as supervisor:
        assert supervisor.isolation is not None
        instance = await start(supervisor, early)
        path = instance.target.directory / "child"
        child = int(await to_thread.run_sync(until, lambda: path.exists() and path.read_text()))
        shared = ALLOWED - affinity(await start(supervisor, pinned))
        assert affinity(await start(supervisor, late)) == shared
        await supervisor.isolation.enforce()
        assert (affinity(instance), os.sched_getaffinity(child), set(instance.target.cpus)) == (shared, shared, shared)
    async with node.supervisor(isolate_cores=True) as supervisor:
        assert supervisor.isolation is not None
        await supervisor.stop(pinned.instance, "replaced", 0)
        await find(supervisor, pinned).ended.wait()
        await supervisor.isolation.enforce()
        assert (affinity(find(supervisor, late)), os.sched_getaffinity(child)) == (ALLOWED, ALLOWED)


@pytest.mark.anyio
async def test_unpinned_jobs_share_all_cpus_if_all_are_pinned(node: Node) -> None:
    async with node.supervisor(isolate_cores=True) as supervisor:
        await start(supervisor, sleeping(1, len(ALLOWED)))
        assert affinity(await start(supervisor, sleeping(2, 0))) == ALLOWED


@pytest.mark.anyio
async def test_probes_and_exec_run_on_the_jobs_cpus_even_after_an_agent_restart(node: Node) -> None:
    order = sleeping(1, 1)
    for _ in range(2):
        async with node.supervisor() as supervisor:
            instance = await start(supervisor, order)
            (cpu,) = affinity(instance)
            executed = await execute(instance, wire.Exec(argv=["sh", "-c", SHOW_CPUS], timeout_seconds=60))
            assert executed.output == f"{cpu} {cpu}\n".encode()
            probe = ProbeRequest(exec=("sh", "-c", f'[ "$({SHOW_CPUS})" = "{cpu} {cpu}" ]'))
            assert await run_probe(probe, instance.target) is None
            assert await to_thread.run_sync(os.sched_getaffinity, 0) == ALLOWED


@pytest.mark.anyio
async def test_an_overcommitted_node_runs_the_job_unpinned_and_reports_why(node: Node) -> None:
    async with node.supervisor(cores=len(ALLOWED) + 1) as supervisor:
        instance = await start(supervisor, sleeping(1, 1))
        reason = f"the node offers {len(ALLOWED) + 1} cores, but its agent may use only {len(ALLOWED)}; lower --cpu"
        assert (affinity(instance), instance.facts.cpus, instance.facts.unpinned_reason) == (ALLOWED, None, reason)


@pytest.mark.anyio
async def test_an_instance_of_an_older_agent_keeps_running_unpinned(node: Node) -> None:
    order = sleeping(1, 1)
    async with node.supervisor(cores=len(ALLOWED) + 1) as supervisor:
        before = await start(supervisor, order)
    (before.directory.path / pinning.FILE).unlink()
    async with node.supervisor() as supervisor:
        after = find(supervisor, order)
        assert (after.facts.pid, affinity(after), after.facts.unpinned_reason) == (
            before.facts.pid,
            ALLOWED,
            OLDER_AGENT,
        )
