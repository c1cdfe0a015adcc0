"""Command handling on an agent whose disk is full."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.jobs.admission import NodeResources
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.server.commands import CommandExecutor
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.start_request import Applied, CommandDeferred, Outcome
from rmctl.api.proto import agent_pb2 as wire

pytestmark = pytest.mark.anyio


class FullJournal(Journal):
    async def record_command(self, effect: str, kind: str, fingerprint: str, instance: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")


class RecordingSupervisor(Supervisor):
    """Records the instances that it is asked to stop."""

    stopped: tuple[str, ...] = ()

    async def stop(self, instance_id: str, reason: str, grace: float | None, drain: object = None) -> Outcome:
        self.stopped += (instance_id,)
        return Applied()


async def test_a_stop_that_cannot_be_journaled_is_executed_and_reported_as_deferred(tmp_path: Path) -> None:
    journal = FullJournal(tmp_path / "journal")
    outbox = Outbox(journal)
    images = ImageManager("none")
    supervisor = RecordingSupervisor(
        tmp_path, "node-a", "127.0.0.1", NodeResources(4000, 4, 1024), outbox.report, images
    )
    commands = CommandExecutor(journal, supervisor, LogShipper(supervisor, outbox), images, outbox)
    stop = await commands.execute(wire.Command(effect_id="e1", stop=wire.Stop(instance_id="i1")))
    start = await commands.execute(wire.Command(effect_id="e2", start=wire.Start(instance_id="i2")))
    assert (stop.outcome, start.outcome) == (wire.Result.DEFERRED, wire.Result.DEFERRED)
    assert (stop.code, start.code) == ("DISK_FULL", "DISK_FULL")
    assert (supervisor.stopped, supervisor.instances()) == (("i1",), ())
    assert str(tmp_path / "journal") in str(start)


def test_a_full_disk_is_reported_with_the_path_of_the_failed_write() -> None:
    error = OSError(errno.ENOSPC, "No space left on device", "/data/jobs")
    assert CommandDeferred.after(error, "No space left", 5) == CommandDeferred(
        "No space left: /data/jobs", 5, "DISK_FULL"
    )
