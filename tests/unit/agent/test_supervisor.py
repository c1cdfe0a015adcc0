"""The supervisor with real shims and jobs: recovery from internal errors, and cleanup after deleted jobs."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path

import anyio
import pytest
from anyio import to_thread

from rmctl.agent.errors import AGENT_FAULT, root_cause
from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs import supervisor
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.launch import NotLaunched, launch
from rmctl.agent.server.commands import CommandExecutor
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.start_request import Applied, CommandDeferred, CommandRejected, Container, ProbeRequest, StartRequest
from rmctl.agent.tasks import TaskFailed, supervised
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.effect import STOPPED_FIRST
from tests.support.supervised_node import JOB, Node, a_node, touching
from tests.support.waiting import until
from tests.unit.agent.orders import an_order

pytestmark = pytest.mark.anyio


async def test_an_unrecoverable_task_failure_stops_the_agent() -> None:
    async def faulty(message: str) -> None:
        raise RuntimeError(message)

    with pytest.raises(TaskFailed, match="faulty: internal error in the agent: RuntimeError: no; jobs keep running"):
        await supervised(faulty, "no")


async def test_an_instance_whose_watcher_fails_is_adopted_again(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        node.faults = ["exited"]
        order = touching("a", then="exit 3")
        await node.run(order)
        assert ((await node.exit_of(order.instance)).code, node.faults) == (3, [])


async def test_an_adopted_job_is_probed_at_the_address_that_it_was_started_with(tmp_path: Path) -> None:
    order = touching("a", then="exec sleep 1000")
    async with a_node(tmp_path) as node:
        await node.supervisor.start(order, {})
        restarted = Node(tmp_path, address="127.0.0.2").supervisor
        async with anyio.create_task_group() as tasks:
            restarted.open(tasks)
            await restarted.adopt()
            tasks.cancel_scope.cancel()
    adopted = restarted.find(order.instance)
    for instance in (node.supervisor.find(order.instance), adopted):
        instance.handover.close()
    assert adopted.target.address == "127.0.0.1"


async def test_an_instance_that_is_superseded_during_a_slow_start_never_runs(tmp_path: Path, monkeypatch) -> None:
    async with a_node(tmp_path) as node:
        order, prepare = touching("a"), node.supervisor.job_data.prepare

        async def reconnect_meanwhile(request: StartRequest) -> None:
            node.supervisor.list_reportable()
            await node.supervisor.supersede(request.instance)
            await prepare(request)

        monkeypatch.setattr(node.supervisor.job_data, "prepare", reconnect_meanwhile)
        assert await node.supervisor.start(order, {}) == CommandRejected(
            STOPPED_FIRST, "this instance is no longer needed"
        )
        assert ((await node.exit_of(order.instance)).cause, node.files) == ("stopped", [])


async def test_an_instance_that_is_superseded_just_after_its_launch_is_stopped(tmp_path: Path, monkeypatch) -> None:
    async with a_node(tmp_path) as node:
        order = touching("a", then="exec sleep 1000")

        def launch_then_supersede(*args, **kwargs):
            result = launch(*args, **kwargs)
            node.supervisor.find(order.instance).superseded = True
            return result

        monkeypatch.setattr(supervisor, "launch", launch_then_supersede)
        assert isinstance(await node.supervisor.start(order, {}), Applied)
        assert (await node.exit_of(order.instance)).reason == "this instance is no longer needed"


async def test_a_watcher_that_keeps_failing_stops_the_agent(tmp_path: Path) -> None:
    async def run() -> None:
        async with a_node(tmp_path) as node:
            node.faults = ["exited"] * 100
            await node.run(touching("a"))

    with pytest.raises(ExceptionGroup) as raised:
        await run()
    assert isinstance(root_cause(raised.value), TaskFailed)


async def test_a_start_that_fails_after_the_launch_is_adopted_and_not_repeated(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        journal = Journal(tmp_path / "journal")
        outbox = Outbox(journal)
        commands = CommandExecutor(journal, node.supervisor, LogShipper(node.supervisor, outbox), node.images, outbox)
        instance = touching("a").instance
        start = wire.Start(job_uid="a", instance_id=instance, job=JOB, command=["sh", "-c", "echo $$ >> pids; exit 3"])
        command = wire.Command(effect_id="e", start=start)
        node.faults = ["running"]
        with pytest.raises(RuntimeError):
            await commands.execute(command)
        assert (await commands.recover(command, "a bug")).outcome == wire.Result.DEFERRED
        assert (await node.exit_of(instance)).code == 3
        retried = await commands.execute(command)
        journal.close()
    assert (tmp_path / "jobs" / JOB / "pids").read_text() == f"{retried.pid}\n"


def test_a_shim_error_before_the_job_starts_is_reported_as_an_agent_fault(tmp_path: Path) -> None:
    directory, cwd = InstanceDirectory(tmp_path), os.open(tmp_path, os.O_RDONLY)
    try:
        result = launch(
            ForkClient(), directory, command=("true",), env={}, cwd=cwd, grace=0, fence=None, output={}, text="\ud800"
        )
    finally:
        os.close(cwd)
    assert isinstance(result, NotLaunched)
    assert result.code == AGENT_FAULT
    assert result.reason.startswith("internal error in rmctl's shim: UnicodeEncodeError")


async def test_a_new_job_keeps_its_own_data_but_does_not_inherit_a_deleted_jobs(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        await node.run(touching("old"))
    async with a_node(tmp_path) as node:
        await node.run(touching("new"))
        await node.run(touching("new", 2))
        assert await node.supervisor.forget("default", JOB, "old") == Applied()
        assert node.files == ["new1", "new2"]


async def test_a_new_job_waits_for_a_deleted_job_with_the_same_name_to_stop(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        old = touching("old", then="exec sleep 1000")
        await node.supervisor.start(old, {})
        assert node.supervisor.list_job_directories() == [("default", JOB, "old")]
        waiting = await node.supervisor.start(touching("new"), {})
        assert waiting == CommandDeferred("a deleted job with the same name is still stopping", 1.0)
        await node.exit_of(old.instance)
        await node.run(touching("new"))
        assert node.files == ["new1"]


async def test_data_that_cannot_be_removed_is_remembered_and_blocks_a_new_job(tmp_path: Path) -> None:
    """The engine that holds a container's volumes is unavailable."""
    container = Container(keep_image_volumes=True)
    directory = InstanceDirectory(tmp_path / "instances" / "old-1-1")
    directory.create(an_order(job_uid="old", instance="old-1-1", image="db:1", container=container).to_document())
    (directory.path / "job.json").write_text('{"pid": 0, "start_time": 1, "at": 1, "started": 1}')
    (directory.path / "exit.json").write_text('{"code": 0, "signal": null, "at": 2, "ran_seconds": 1, "reason": ""}')
    async with a_node(tmp_path) as node:
        outcomes = [await node.supervisor.forget("default", JOB, "old"), await node.supervisor.start(touching("n"), {})]
        assert node.supervisor.list_job_directories() == [("default", JOB, "old")]
    for outcome in outcomes:
        assert isinstance(outcome, CommandDeferred)
        assert outcome.detail.startswith(f"cannot remove the data of the deleted job {JOB}: ")


async def test_a_new_job_inherits_the_data_of_a_job_lost_in_a_restore(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        await node.run(touching("lost"))
        await node.supervisor.handle_restore((), ("lost",))
    async with a_node(tmp_path) as node:
        assert node.supervisor.list_job_directories() == [("default", JOB, "")]
        await node.run(touching("new"))
        assert (node.files, node.supervisor.list_job_directories()) == (["lost1", "new1"], [("default", JOB, "new")])


LINGERING = "(trap '' TERM; touch lingers; exec sleep 1000) & until [ -e lingers ]; do sleep 0.01; done"
"""Leaves a process that keeps the shim busy for its grace period after the job has exited."""


@pytest.mark.slow
async def test_a_job_that_has_exited_does_not_become_ready_while_its_shim_cleans_up(tmp_path: Path) -> None:
    """Its probe succeeds only once the main process is gone."""
    probe = ProbeRequest(exec=("sh", "-c", "test -s pid && ! kill -0 $(cat pid)"), period_seconds=0.05)
    async with a_node(tmp_path) as node:
        await node.run(replace(touching("a", then=f"{LINGERING}; echo $$ >pid; exit 1"), readiness=probe))
    assert [report.state for report in node.reports] == ["running", "exited"]


@pytest.mark.slow
async def test_a_job_that_exits_on_its_reload_signal_is_not_ready_while_its_shim_cleans_up(tmp_path: Path) -> None:
    probe = ProbeRequest(exec=("test", "-e", "lingers"), period_seconds=0.05)
    order = replace(touching("a", then=f"{LINGERING}; wait"), readiness=probe)
    async with a_node(tmp_path) as node:
        await node.supervisor.start(order, {})
        await to_thread.run_sync(until, lambda: node.reports[-1].state == "ready")
        await node.supervisor.reload(order.instance, (), signal.SIGHUP)
        end = await node.exit_of(order.instance)
    assert [report.state for report in node.reports] == ["running", "ready", "stopping", "exited"]
    assert (end.cause, end.signal) == ("exited", signal.SIGHUP)
