"""A life's last moments: a stop that comes while the dead is being buried changes nothing."""

from __future__ import annotations

from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

from rmctl.agent.jobs.folders import Folder
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.probes import ProbeTarget
from rmctl.resources.records.agent_report import Instance
from tests.unit.agent.orders import an_order

pytestmark = pytest.mark.anyio
TARGET = ProbeTarget(Path("/"), {}, "127.0.0.1", 0)


async def test_a_second_stop_during_the_burial_is_no_fault(tmp_path: Path) -> None:
    """The tasks of the life are over by then, and its end is not told yet."""
    told: list[Instance] = []

    async def tell(facts: Instance) -> None:
        told.append(facts)

    order = an_order()
    folder = Folder(tmp_path / order.instance)
    folder.create({})
    facts = Instance("u1", order.instance, "primary", "n", 1, "stopping")
    life = JobInstance(order, folder, facts, TARGET, tell, socket=tmp_path / "s")
    async with life._reporting, anyio.create_task_group() as tasks:
        tasks.start_soon(life.run)
        while folder.exit() is None:
            await anyio.lowlevel.checkpoint()
        await life.stop("stopped", "again", 0.0)
        life._reporting.release()
        await life.ended.wait()
        await life._reporting.acquire()
    assert [one.state for one in told] == ["exited"]


async def test_an_exit_that_cannot_be_written_is_reported_at_once_and_written_later(tmp_path: Path) -> None:
    """A folder in the place of the new file refuses it, as a full disk does."""
    reported: list[Instance] = []

    async def report(facts: Instance) -> None:
        reported.append(facts)

    order = an_order()
    folder = Folder(tmp_path / order.instance)
    folder.create({})
    obstacle = folder.path / "exit.json.new"
    obstacle.mkdir()
    facts = Instance("u1", order.instance, "primary", "n", 1, "running")
    instance = JobInstance(order, folder, facts, TARGET, report, socket=tmp_path / "s")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(instance.run)
        await instance.ended.wait()
        assert folder.exit() is None
        obstacle.rmdir()
    end = folder.exit()
    assert end is not None
    assert [(one.state, one.reason, one.at) for one in reported] == [("exited", "its shim was killed", end.at)]
