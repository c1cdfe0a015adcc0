"""The handover protocol between an agent and a job, and the progress that the agent persists."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import pytest
from anyio.abc import SocketStream
from anyio.streams.buffered import BufferedByteReceiveStream

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.handover import (
    MAX_INVALID_LINES,
    MAX_LINE_BYTES,
    HandoverProgress,
    HandoverSocket,
    remove_sockets,
    socket_path,
    trim_handover_payloads,
)
from rmctl.agent.start_request import Applied, CommandDeferred, CommandRejected, Outcome
from rmctl.resources.records.agent_report import Instance

pytestmark = pytest.mark.anyio
OVERLAP = "use migrationStrategy: overlap or stopThenStart for this job"


class Job:
    """The job's end of a handover socket."""

    def __init__(self, stream: SocketStream) -> None:
        self._stream = stream
        self._lines = BufferedByteReceiveStream(stream)

    async def receive(self) -> dict[str, Any]:
        return json.loads(await self._lines.receive_until(b"\n", MAX_LINE_BYTES))

    async def send(self, line: dict[str, Any] | bytes) -> None:
        await self._stream.send((line if isinstance(line, bytes) else json.dumps(line).encode()) + b"\n")

    async def exchange(self, line: dict[str, Any]) -> dict[str, Any]:
        """Receive a line, reply with `line`, and return the received line."""
        received = await self.receive()
        await self.send(line)
        return received


class Agent:
    """The agent's handover state for one instance, in isolation."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = InstanceDirectory(directory / "i1")
        self.directory.path.mkdir(exist_ok=True)
        self.path = directory / "sockets" / "i1"
        self.reported: list[str] = []
        self._settings = settings
        self.handover = self.make()

    def make(self) -> HandoverSocket:
        return HandoverSocket(self.directory, self.path, self._report, **self._settings)

    async def _report(self, payload: str) -> None:
        self.reported.append(payload)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        assert await self.handover.open()
        yield
        self.handover.close()

    @asynccontextmanager
    async def job(self) -> AsyncIterator[Job]:
        async with await anyio.connect_unix(self.path) as stream:
            yield Job(stream)

    @asynccontextmanager
    async def source(self) -> AsyncIterator[Job]:
        """Connect a job that is producing output."""
        async with self.serving(), self.job() as job:
            assert await job.exchange({"type": "started"}) == {"type": "start"}
            yield job


async def run_with_reply(command: Any, line: dict[str, Any], job: Job) -> tuple[Outcome, dict[str, Any]]:
    """Run a command while the job replies with `line`. Returns the outcome and the line that the job received."""
    outcomes: list[Outcome] = []

    async def run() -> None:
        outcomes.append(await command)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
        received = await job.exchange(line)
    return outcomes[0], received


@pytest.mark.parametrize(
    ("progress", "takes_over", "line"),
    [
        (HandoverProgress(), False, {"type": "start"}),
        (HandoverProgress(over=2, paused_by=3, payload="p"), False, {"type": "pause", "move": 3, "payload": "p"}),
        (HandoverProgress(paused_by=3, payload="p", position="7"), False, {"type": "pause", "move": 3, "payload": "p"}),
        (HandoverProgress(), True, {"type": "takeOver"}),
        (HandoverProgress(ready="p"), True, {"type": "takeOver"}),
        (HandoverProgress(ready="p", start_at="7"), True, {"type": "apply", "position": "7"}),
        (HandoverProgress(ready="p", start_at="7", took_over=True), True, {"type": "start"}),
        (
            HandoverProgress(ready="p", start_at="7", took_over=True, paused_by=4),
            True,
            {"type": "pause", "move": 4, "payload": ""},
        ),
    ],
)
async def test_a_job_receives_the_current_state_when_it_connects(
    tmp_path: Path, progress: HandoverProgress, takes_over: bool, line: dict[str, Any]
):
    """The state survives an agent restart."""
    agent = Agent(tmp_path, takes_over=takes_over)
    agent.handover.progress = progress
    await agent.handover.resume(progress.over)
    agent.handover = agent.make()
    async with agent.serving(), agent.job() as job:
        assert await job.receive() == line


async def test_a_source_pauses_and_resumes_its_output(tmp_path: Path):
    agent = Agent(tmp_path)
    async with agent.source() as job:
        outcome, received = await run_with_reply(agent.handover.pause(1, "p"), {"type": "paused", "position": "7"}, job)
        assert (outcome, received) == (Applied(position="7"), {"type": "pause", "move": 1, "payload": "p"})
        assert await agent.handover.pause(1, "p") == outcome
        assert await agent.handover.resume(1) == Applied()
        assert await job.exchange({"type": "started"}) == {"type": "start"}


async def test_a_target_is_ready_applies_a_position_and_then_starts(tmp_path: Path):
    agent = Agent(tmp_path, takes_over=True)
    rejected = await agent.handover.apply("7")
    assert rejected == CommandRejected(
        "HANDOVER_NOT_READY", "this instance has not reported that it is ready to take over"
    )
    async with agent.serving(), agent.job() as job:
        assert await job.exchange({"type": "ready", "payload": "p"}) == {"type": "takeOver"}
        while not agent.reported:
            await anyio.lowlevel.checkpoint()
        outcome, received = await run_with_reply(agent.handover.apply("7"), {"type": "applied"}, job)
        assert (outcome, received) == (Applied(), {"type": "apply", "position": "7"})
        assert await job.receive() == {"type": "start"}
    assert agent.reported == ["p"]
    assert await agent.handover.apply("7") == Applied()


async def test_a_target_that_has_not_taken_over_is_not_paused(tmp_path: Path):
    outcome = await Agent(tmp_path, takes_over=True).handover.pause(1, "")
    assert outcome == CommandRejected("HANDOVER_NOT_READY", "this instance has not taken over the output yet")


async def test_apply_is_deferred_until_the_target_confirms(tmp_path: Path):
    agent = Agent(tmp_path, takes_over=True, response_timeout_seconds=0.0)
    agent.handover.progress = HandoverProgress(ready="p")
    outcome = await agent.handover.apply("7")
    assert outcome == CommandDeferred("the job has not confirmed the takeover yet", 1.0)


async def test_pause_and_resume_apply_only_to_their_own_migration(tmp_path: Path):
    agent = Agent(tmp_path)
    over = [CommandRejected("HANDOVER_MOVE_OVER", f"move {move} of this job has already ended") for move in (1, 2)]
    async with agent.source() as job:
        await agent.handover.resume(1)
        assert await agent.handover.pause(1, "") == over[0]
        paused, _ = await run_with_reply(agent.handover.pause(3, ""), {"type": "paused", "position": "7"}, job)
        assert await agent.handover.pause(2, "") == over[1]
        await agent.handover.resume(2)
        assert await agent.handover.pause(3, "") == paused
        assert agent.make().progress == HandoverProgress(over=2, paused_by=3, position="7")
        again, received = await run_with_reply(agent.handover.pause(4, "q"), {"type": "paused", "position": "7"}, job)
        assert (again, received) == (paused, {"type": "pause", "move": 4, "payload": "q"})


async def test_a_late_response_is_not_attributed_to_the_next_migration(tmp_path: Path):
    """A slow job responds to the first pause while the second is in effect."""
    agent = Agent(tmp_path, response_timeout_seconds=0.0)
    async with agent.source() as job:
        await agent.handover.pause(1, "")
        assert await job.receive() == {"type": "pause", "move": 1, "payload": ""}
        agent.handover._response_timeout_seconds = 60.0
        outcomes: list[Outcome] = []

        async def pause_again() -> None:
            outcomes.append(await agent.handover.pause(2, ""))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(pause_again)
            while agent.handover.progress.paused_by != 2:
                await anyio.lowlevel.checkpoint()
            await job.send({"type": "paused", "position": "7"})
            assert await job.exchange({"type": "paused", "position": "9"}) == {
                "type": "pause",
                "move": 2,
                "payload": "",
            }
        assert outcomes == [Applied(position="9")]


async def test_a_pause_is_rejected_if_the_job_never_connected(tmp_path: Path):
    agent = Agent(tmp_path, response_timeout_seconds=0.0)
    reason = f"the job cannot hand over: it has not connected to its RM_JOB_SOCKET; {OVERLAP}"
    async with agent.serving():
        assert await agent.handover.pause(1, "") == CommandRejected("HANDOVER_NOT_CONNECTED", reason)
    assert agent.make().progress == HandoverProgress(over=1)


async def test_a_job_resumes_after_the_pause_times_out(tmp_path: Path):
    agent = Agent(tmp_path, response_timeout_seconds=0.0)
    async with agent.source() as job:
        outcome = await agent.handover.pause(1, "")
        assert outcome == CommandRejected(
            "HANDOVER_NO_ANSWER",
            (
                "the job did not pause its output within 0 s and was resumed: "
                f"make it respond to `pause` sooner, or {OVERLAP}"
            ),
        )
        assert (await job.exchange({"type": "paused", "position": "7"}))["type"] == "pause"
        assert await job.receive() == {"type": "start"}


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        (b"paused", 'the line is not valid JSON: "paused"'),
        (b"\xff", 'the line is not valid JSON: "\\ufffd"'),
        (b"[" * 100_000, f'the line is not valid JSON: "{"[" * 39}…'),
        (b"[1]", "expected an object with a type, got [1]"),
        (b"{}", 'type: expected "paused", got null'),
        (b'{"type": "ready"}', 'type: expected "paused", got "ready"'),
        (b'{"type": "paused"}', "position: expected a string, got null"),
        (b'{"type": "paused", "position": 7}', "position: expected a string, got 7"),
        (b'{"type": "paused", "position": "\\ud800"}', "position: must not contain an unpaired surrogate"),
        (b'{"type": "paused", "position": "\\u0000"}', "position: must not contain a null character"),
        (b'{"type": "paused", "position": "%s"}' % (b"x" * 65537), "position: must be at most 65536 bytes, got 65537"),
        (b"x" * (MAX_LINE_BYTES + 1), f"the line is longer than {MAX_LINE_BYTES} bytes"),
    ],
    ids=lambda value: str(value[:24]),
)
async def test_an_invalid_response_is_rejected_with_the_reason_and_ends_the_pause(
    tmp_path: Path, line: bytes, fault: str
):
    agent = Agent(tmp_path)
    async with agent.source() as job:
        outcome, _ = await run_with_reply(agent.handover.pause(1, ""), line, job)  # type: ignore[arg-type]
        reason = f"the job sent an invalid response to `pause` and was resumed: {fault}"
        assert outcome == CommandRejected("HANDOVER_INVALID_ANSWER", reason)
        assert await job.receive() == {"type": "error", "message": fault}
        assert await job.receive() == {"type": "start"}


async def test_a_64_kib_position_is_accepted_even_if_fully_escaped(tmp_path: Path):
    agent = Agent(tmp_path)
    async with agent.source() as job:
        line = b'{"type": "paused", "position": "%s"}' % (b"\\u0001" * 65536)
        outcome, _ = await run_with_reply(agent.handover.pause(1, ""), line, job)  # type: ignore[arg-type]
        assert outcome == Applied(position="\1" * 65536)


async def test_a_job_is_disconnected_after_too_many_unsolicited_messages(tmp_path: Path):
    agent = Agent(tmp_path)
    async with agent.source() as job:
        for _ in range(MAX_INVALID_LINES):
            await job.send({"type": "paused"})
            error = {"type": "error", "message": 'type: no response is expected, got "paused"'}
            assert await job.receive() == error
        await job.send({"type": "paused"})
        with pytest.raises(anyio.IncompleteRead):
            await job.receive()


async def test_the_newest_connection_replaces_the_others(tmp_path: Path):
    agent = Agent(tmp_path)
    async with agent.source() as older, agent.job() as newer:
        assert await newer.receive() == {"type": "start"}
        with pytest.raises(anyio.IncompleteRead):
            await older.receive()


async def test_a_full_disk_delays_a_resume_but_not_the_job(tmp_path: Path):
    """A directory at the temporary file's path makes the write fail, as a full disk would."""
    agent = Agent(tmp_path)
    async with agent.source() as job:
        await run_with_reply(agent.handover.pause(1, ""), {"type": "paused", "position": "7"}, job)
        obstacle = agent.directory.path / "handover.json.new"
        obstacle.mkdir()
        with pytest.raises(OSError, match="Is a directory"):
            await agent.handover.resume(1)
        assert await job.receive() == {"type": "start"}
        obstacle.rmdir()
        assert await agent.handover.resume(1) == Applied()
        assert agent.make().progress == HandoverProgress(over=1)


def test_a_hello_includes_only_the_newest_handover_payloads():
    """Otherwise the Hello would become too large to send after many jobs had migrated to the node."""
    payloads: list[Any] = [("x" * 65536, float(number)) for number in range(18)]
    instances = [
        Instance("u", f"i{at}", "primary", "n", 1, "ready", started_at=at, handover=text)
        for text, at in [*payloads, (None, 99.0)]
    ]
    texts = [instance.handover for instance in trim_handover_payloads(instances)]
    assert texts == ["", "", *["x" * 65536] * 16, None]


def test_the_socket_path_is_short_and_stable_for_a_data_directory():
    near, deep = Path("/var/lib/rmctl-agent"), Path("/var") / ("x" * 100)
    paths = [socket_path(near, "i1"), socket_path(deep, "i1"), socket_path(deep / "y", "i1"), socket_path(deep, "i2")]
    assert paths[0].parent == near / "sockets"
    assert paths[1].parent == paths[3].parent
    assert len(set(paths)) == 4
    assert max(len(str(path)) for path in paths) <= 107
    assert socket_path(deep, "i1") == paths[1]


async def test_a_containers_socket_directory_survives_an_agent_restart(tmp_path: Path):
    data, report = tmp_path / "data", discard_report
    data.mkdir()
    own_socket, other = (socket_path(data, name, in_container=True) for name in ("i1", "i2"))
    assert len(str(own_socket)) == len(str(socket_path(data, "i1")))
    first = HandoverSocket(InstanceDirectory(tmp_path), own_socket, report, in_container=True)
    assert await first.open()
    assert first._server is not None
    first._server.close()  # as when the agent is killed
    mounted = own_socket.parent.stat().st_ino
    other.parent.mkdir()
    socket_path(data, "i3").touch()
    remove_sockets(data, ["i1"])
    assert list(own_socket.parent.parent.iterdir()) == [own_socket.parent]
    second = HandoverSocket(InstanceDirectory(tmp_path), own_socket, report, in_container=True)
    assert await second.open()
    modes = [path.stat().st_mode & 0o777 for path in (own_socket.parent.parent, own_socket.parent, own_socket)]
    assert (own_socket.parent.stat().st_ino, modes) == (mounted, [0o700, 0o755, 0o666])
    second.close()
    assert not own_socket.parent.parent.exists()


async def discard_report(_: str) -> None:
    """Discard a report."""


async def test_a_socket_is_not_opened_in_a_directory_that_others_can_access(tmp_path: Path):
    agent = Agent(tmp_path)
    agent.path.parent.mkdir()
    agent.path.parent.chmod(0o755)
    assert await agent.handover.open() is False
    agent.path.parent.rmdir()
    async with agent.serving():
        assert agent.path.parent.stat().st_mode & 0o777 == 0o700
    assert not agent.path.exists()
