"""Races and write failures while an instance is exiting."""

from __future__ import annotations

from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.probes import ProbeTarget
from rmctl.resources.records.agent_report import Instance
from tests.unit.agent.orders import an_order

pytestmark = pytest.mark.anyio
TARGET = ProbeTarget(Path("/"), {}, "127.0.0.1", 0)


async def test_a_second_stop_during_cleanup_is_harmless(tmp_path: Path) -> None:
    """By then the instance's tasks have finished, but its exit has not been reported."""
    reported: list[Instance] = []

    async def report(facts: Instance) -> None:
        reported.append(facts)

    order = an_order()
    directory = InstanceDirectory(tmp_path / order.instance)
    directory.create({})
    facts = Instance("u1", order.instance, "primary", "n", 1, "stopping")
    job_instance = JobInstance(order, directory, facts, TARGET, report, socket=tmp_path / "s")
    async with job_instance._report_lock, anyio.create_task_group() as tasks:
        tasks.start_soon(job_instance.run)
        while directory.exit() is None:
            await anyio.lowlevel.checkpoint()
        await job_instance.stop("stopped", "again", 0.0)
        job_instance._report_lock.release()
        await job_instance.ended.wait()
        await job_instance._report_lock.acquire()
    assert [instance.state for instance in reported] == ["exited"]


async def test_an_exit_that_cannot_be_written_is_reported_immediately_and_written_later(tmp_path: Path) -> None:
    """A directory at the temporary file's path makes the write fail, as a full disk would."""
    reported: list[Instance] = []

    async def report(facts: Instance) -> None:
        reported.append(facts)

    order = an_order()
    directory = InstanceDirectory(tmp_path / order.instance)
    directory.create({})
    obstacle = directory.path / "exit.json.new"
    obstacle.mkdir()
    facts = Instance("u1", order.instance, "primary", "n", 1, "running")
    instance = JobInstance(order, directory, facts, TARGET, report, socket=tmp_path / "s")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(instance.run)
        await instance.ended.wait()
        assert directory.exit() is None
        obstacle.rmdir()
    exit_status = directory.exit()
    assert exit_status is not None
    assert [(update.state, update.reason, update.at) for update in reported] == [
        ("exited", "its shim was killed", exit_status.at)
    ]


def test_a_directory_that_has_been_removed_has_no_shim(tmp_path: Path) -> None:
    assert not InstanceDirectory(tmp_path / "removed").is_shim_running()
