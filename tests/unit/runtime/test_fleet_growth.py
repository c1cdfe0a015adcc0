"""The number of function calls per job or node does not grow with the fleet size."""

from __future__ import annotations

import cProfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.one_thread import SingleThreadedServer
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.node.phases import HEALTHY_POLL_SECONDS
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.resource_rows import resource_of
from tests.support.builders import a_bundle, a_job_entry

pytestmark = pytest.mark.slow

FEW, MANY = 20, 200
NODE = Ref("node", "node-0")


def calls(work: Callable[[], object]) -> int:
    """Counts the function calls in a second run, after the first has warmed the caches."""
    work()
    profile = cProfile.Profile()
    profile.runcall(work)
    return sum(entry.callcount for entry in profile.getstats())


def calls_per_reconcile(server: SingleThreadedServer, ref: Ref, phase: str) -> int:
    with server.store.read() as tx:
        assert resources.get(tx, ref).status.phase == phase

    def reconcile() -> None:
        before = server.passes.reconcile_count
        server.clock.time += 0.02
        server.store.write(lambda tx: queue.enqueue(tx, ref))
        assert server.passes.reconcile_count > before

    return calls(reconcile)


@pytest.fixture(scope="module")
def counted(tmp_path_factory: pytest.TempPathFactory) -> dict[int, dict[str, int]]:
    return {nodes: _count(tmp_path_factory.mktemp("fleet"), nodes) for nodes in (FEW, MANY)}


def _count(directory: Path, nodes: int) -> dict[str, int]:
    with closing(SingleThreadedServer(directory, nodes)) as server:
        counts = {"start": calls(lambda: server.run(1))}
        huge = a_bundle(a_job_entry("j", requirements={"requiredCapacity": 100}), pool="default")
        server.store.write(lambda tx: resources.create(tx, Ref("bundle", "huge", "default"), huge))
        server.wait(1.0)
        server.wait(1.0)
        counts["unschedulable"] = calls_per_reconcile(server, Ref("job", "huge.primary.j", "default"), "pending")
        server.wait(HEALTHY_POLL_SECONDS)
        server.wait(1.0)
        counts["outage"] = calls_per_reconcile(server, NODE, "silent")
    return counts


@pytest.mark.parametrize("case", ["start", "unschedulable", "outage"])
def test_a_reconcile_makes_no_per_node_calls(counted: dict[int, dict[str, int]], case: str) -> None:
    assert counted[MANY][case] - counted[FEW][case] < MANY - FEW


def test_server_startup_does_not_parse_running_jobs(tmp_path: Path) -> None:
    with closing(SingleThreadedServer(tmp_path, nodes=1)) as server:
        server.run(FEW)
        profile = cProfile.Profile()
        profile.runcall(Fleet(server.store).hydrate)
    parsed = [entry.callcount for entry in profile.getstats() if entry.code is resource_of.__code__]
    assert parsed == [2], "the pool and its node"
