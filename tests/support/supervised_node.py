"""Runs an agent's supervisor in the test's process, without a server."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
from anyio import to_thread

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.jobs.admission import NodeResources
from rmctl.agent.jobs.cleanup import stop_all
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.start_request import Applied, StartRequest
from rmctl.resources.records.agent_report import Instance
from tests.unit.agent.orders import an_order

JOB = "ch-1.primary.encode"
RESOURCES = NodeResources(4000, 4, 1024)


class Node:
    """Each entry in `faults` makes one report of that state fail."""

    def __init__(self, data: Path, address: str = "127.0.0.1") -> None:
        self.data = data
        self.faults: list[str] = []
        self.reports: list[Instance] = []
        self.images = ImageManager("none")
        self.supervisor = Supervisor(data, "node-a", address, RESOURCES, self._report, self.images)
        self._reported = anyio.Event()

    async def _report(self, facts: Instance) -> None:
        if facts.state in self.faults:
            self.faults.remove(facts.state)
            raise RuntimeError("a bug")
        self.reports.append(facts)
        self._reported.set()

    async def exit_of(self, instance: str) -> Instance:
        with anyio.fail_after(60):
            while not (exits := [report for report in self.reports if report.id == instance and not report.alive]):
                self._reported = anyio.Event()
                await self._reported.wait()
        return exits[0]

    async def run(self, order: StartRequest) -> None:
        assert isinstance(await self.supervisor.start(order, {}), Applied)
        await self.exit_of(order.instance)

    @property
    def files(self) -> list[str]:
        return sorted(path.name for path in (self.data / "jobs" / JOB).iterdir())


@asynccontextmanager
async def a_node(data: Path) -> AsyncIterator[Node]:
    node = Node(data)
    try:
        async with anyio.create_task_group() as tasks:
            node.supervisor.open(tasks)
            await node.supervisor.adopt()
            yield node
            tasks.cancel_scope.cancel()
    finally:
        await to_thread.run_sync(lambda: stop_all(data, grace=0))


def touching(uid: str, attempt: int = 1, then: str = "true") -> StartRequest:
    """A job that creates a file named after its instance."""
    instance = f"{uid}-{os.getpid()}-{attempt}"
    command = ("sh", "-c", f"touch {uid}{attempt}; {then}")
    return an_order(job_uid=uid, instance=instance, attempt=attempt, command=command)
