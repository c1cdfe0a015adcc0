"""An agent session against a minimal server: message ordering, acknowledgements and the fence deadline."""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import anyio
import grpc
import pytest
from anyio import to_thread
from grpc import aio

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import StreamLost
from rmctl.agent.jobs.admission import NodeResources
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.server.commands import CommandExecutor
from rmctl.agent.server.epoch import EpochFile
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.server.session import AgentComponents, Session
from rmctl.agent.shim.files import read_fence
from rmctl.agent.shim.processes import boottime
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsStub, add_AgentsServicer_to_server
from rmctl.resources.records.agent_report import Instance

pytestmark = pytest.mark.anyio

Serve = Callable[[AsyncIterator[wire.Up]], AsyncIterator[wire.Down]]
WELCOME = wire.Down(welcome=wire.Welcome(heartbeat_seconds=0.05, fence_seconds=100))


class Call:
    """The parts of a gRPC call that the session uses."""

    def __init__(self, serve: Serve) -> None:
        self._up, self._received = anyio.create_memory_object_stream[wire.Up](0)
        self._down = serve(aiter(self._received))
        self.cancelled = False

    async def write(self, message: wire.Up) -> None:
        await self._up.send(message)

    def __aiter__(self) -> AsyncIterator[wire.Down]:
        return self._down

    def cancel(self) -> None:
        self.cancelled = True
        self._up.close()
        self._received.close()


class Stub:
    def __init__(self, serve: Serve) -> None:
        self._serve = serve

    def Session(self) -> Call:  # noqa: N802 (the RPC's name)
        return Call(self._serve)


class StubImages(ImageManager):
    references = ()


@pytest.fixture
def parts(tmp_path: Path) -> AgentComponents:
    journal = Journal(tmp_path / "journal")
    outbox = Outbox(journal)
    images = StubImages("none")
    supervisor = Supervisor(tmp_path, "node-a", "127.0.0.1", NodeResources(4000, 4, 1024), outbox.report, images)
    tails = LogShipper(supervisor, outbox)
    return AgentComponents(
        journal,
        outbox,
        supervisor,
        tails,
        CommandExecutor(journal, supervisor, tails, images, outbox),
        images,
        EpochFile(tmp_path / "epoch"),
    )


async def run_session(parts: AgentComponents, serve: Serve) -> str:
    """Run one session, and return the reason that it ended."""
    return await run_session_with(parts, Stub(serve))


async def run_session_with(parts: AgentComponents, stub: Any) -> str:
    hello = wire.Hello(node="node-a", report_seq=parts.journal.last_report)
    reasons: list[str] = []
    try:
        async with anyio.create_task_group() as work:
            parts.supervisor.open(work)
            await Session(parts, work, hello, lambda _welcome: None, lambda _servers: None).run(stub)
    except* (StreamLost, grpc.RpcError) as lost:
        reasons.append(str(_leaf(lost)))
    [reason] = reasons
    return reason


def _leaf(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def serving(*steps: Callable[[wire.Up], Awaitable[wire.Down | None] | wire.Down | None]) -> Serve:
    """A server that handles one incoming message per step, and then closes the stream."""

    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        for step in steps:
            response: Any = step(await anext(up))
            if response is not None:
                yield response

    return serve


def kinds(ups: list[wire.Up]) -> list[str | None]:
    return [up.WhichOneof("message") for up in ups]


async def test_hello_is_sent_first_and_heartbeats_follow_the_welcome(parts: AgentComponents):
    received: list[wire.Up] = []

    def record(response: wire.Down | None) -> Callable[[wire.Up], wire.Down | None]:
        def step(up: wire.Up) -> wire.Down | None:
            received.append(up)
            return response

        return step

    assert await run_session(parts, serving(record(WELCOME), record(None), record(None))) == "the stream ended"
    assert kinds(received) == ["hello", "heartbeat", "heartbeat"]
    assert [up.heartbeat.seq for up in received[1:]] == [1, 2]


async def test_a_heartbeat_includes_the_nodes_images_only_if_they_changed(parts: AgentComponents):
    """A server that does not support the field gets the images from the next Hello."""
    received: list[tuple[bool, list[str]]] = []

    def hold(*images: str) -> Callable[[wire.Up], wire.Down]:
        def step(up: wire.Up) -> wire.Down:
            received.append((up.heartbeat.HasField("images"), list(up.heartbeat.images.references)))
            parts.images.references = images
            return wire.Down(ack=wire.Ack(heartbeat=up.heartbeat.seq))

        return step

    same = hold("a:1", "b:1")
    await run_session(parts, serving(lambda _up: WELCOME, same, same, same, hold(), hold(), hold()))
    assert received == [(False, []), (True, ["a:1", "b:1"]), (False, []), (False, []), (True, []), (False, [])]


async def test_the_fence_counts_from_the_send_time_of_the_acknowledged_message(parts: AgentComponents):
    """Not from the acknowledgement's arrival, nor from a later heartbeat that is still unacknowledged."""
    fences: list[tuple[float, float, float]] = []

    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        before = boottime()
        await anext(up)
        received_at = boottime()
        yield WELCOME
        fences.append((before, read_fence(parts.supervisor.fence) - 100, received_at))
        before = boottime()
        await anext(up)
        received_at = boottime()
        await anext(up)
        yield wire.Down(ack=wire.Ack(heartbeat=1))
        fences.append((before, read_fence(parts.supervisor.fence) - 100, received_at))

    await run_session(parts, serve)
    assert [before <= counted <= received_at for before, counted, received_at in fences] == [True, True]


async def test_the_session_times_out_if_heartbeats_are_not_acknowledged(parts: AgentComponents):
    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        await anext(up)
        yield WELCOME
        async for _ in up:
            pass

    assert await run_session(parts, serve) == "timed out: the server did not acknowledge the heartbeats"


async def test_the_session_ends_if_the_stream_closes_before_the_welcome(parts: AgentComponents):
    assert await run_session(parts, serving(lambda _up: None)) == "the stream ended"


def an_instance(number: int) -> Instance:
    return Instance("u", f"i{number}", "primary", "node-a", number, "running", job="b.primary.web", ports=("1/tcp",))


async def test_reports_are_resent_until_acknowledged(parts: AgentComponents):
    """The Welcome acknowledges the reports in the Hello. Later reports are resent on the next connection."""
    await parts.outbox.report(an_instance(1))

    async def until_report(up: AsyncIterator[wire.Up], count: int) -> list[wire.Report]:
        received: list[wire.Report] = []
        while len(received) < count:
            message = await anext(up)
            if message.WhichOneof("message") == "report":
                received.append(message.report)
        return received

    reports: list[list[tuple[int, str]]] = []

    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        hello = (await anext(up)).hello
        if hello.report_seq == 1:
            await parts.outbox.report(an_instance(2))
            await parts.outbox.report(an_instance(3))
        welcome = wire.Down()
        welcome.CopyFrom(WELCOME)
        welcome.welcome.report_seq = 1
        yield welcome
        received = await until_report(up, 2)
        reports.append([(report.seq, report.instance.instance_id) for report in received])

    await run_session(parts, serve)
    await run_session(parts, serve)
    assert reports == [[(2, "i2"), (3, "i3")]] * 2
    assert [seq for seq, _ in parts.journal.reports_after(0)] == [2, 3]


async def test_a_notice_is_resent_until_a_later_heartbeat_is_acknowledged(parts: AgentComponents):
    """This is safe because the server handles a stream's messages in order."""
    parts.outbox.add_notice(wire.Notice(kind="spotInterruption", deadline=9))
    received: list[list[str | None]] = []

    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        received.append(kinds([await anext(up)]))
        yield WELCOME
        received[-1] += kinds([await anext(up), await anext(up), await anext(up)])
        yield wire.Down(ack=wire.Ack(heartbeat=len(received)))
        received[-1] += kinds([await anext(up)])

    for _ in range(3):
        await run_session(parts, serve)
    once = ["hello", "heartbeat", "notice", "heartbeat", "heartbeat"]
    assert received == [once, once, ["hello", *["heartbeat"] * 4]]


async def test_a_commands_result_is_sent_and_journaled(parts: AgentComponents):
    command = wire.Command(effect_id="e", fingerprint="f", stop=wire.Stop(instance_id="i"))
    results: list[wire.Result] = []

    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        await anext(up)
        yield WELCOME
        yield wire.Down(command=command)
        while not results:
            message = await anext(up)
            if message.WhichOneof("message") == "result":
                results.append(message.result)

    await run_session(parts, serve)
    assert [(result.effect_id, result.outcome) for result in results] == [("e", wire.Result.APPLIED)]
    entry = parts.journal.find("e")
    assert entry is not None
    assert (entry.kind, entry.instance, entry.result is not None) == ("stop", "i", True)


async def test_a_stalled_disk_delays_a_command_but_not_other_messages_or_the_fence(
    parts: AgentComponents, monkeypatch: pytest.MonkeyPatch
):
    await parts.outbox.report(an_instance(1))
    stalled, recovered = threading.Event(), threading.Event()
    monkeypatch.setattr(os, "fdatasync", lambda _handle: (stalled.set(), recovered.wait(60)))
    during: list[object] = []

    async def serve(up: AsyncIterator[wire.Up]) -> AsyncIterator[wire.Down]:
        await anext(up)
        yield wire.Down(welcome=wire.Welcome(heartbeat_seconds=1000, fence_seconds=100))
        assert kinds([await anext(up), await anext(up)]) == ["heartbeat", "report"]
        yield wire.Down(command=a_stop())
        await to_thread.run_sync(stalled.wait)
        fence = read_fence(parts.supervisor.fence)
        yield wire.Down(ack=wire.Ack(seq=1))
        yield wire.Down(ack=wire.Ack(heartbeat=1))
        parts.outbox.add_notice(wire.Notice(kind="spotInterruption"))
        during.extend([read_fence(parts.supervisor.fence) > fence, kinds([await anext(up)]), parts.journal.find("e")])
        recovered.set()
        assert kinds([await anext(up)]) == ["result"]

    await run_session(parts, serve)
    assert during == [True, ["notice"], None]


class TwoStreamServer:
    """Closes the first stream after its Welcome. On the second, it sends a command and records the reply."""

    def __init__(self) -> None:
        self.streams: list[list[wire.Up]] = []

    async def Session(  # noqa: N802 (the RPC's name)
        self, up: AsyncIterator[wire.Up], _context: object
    ) -> AsyncIterator[wire.Down]:
        received = [await anext(up)]
        self.streams.append(received)
        yield wire.Down(welcome=wire.Welcome(heartbeat_seconds=1000))
        received.append(await anext(up))
        if len(self.streams) == 2:
            yield wire.Down(command=wire.Command(effect_id="e", fingerprint="f", stop=wire.Stop(instance_id="i")))
            received.append(await anext(up))


async def test_a_closed_stream_does_not_consume_the_next_streams_messages(parts: AgentComponents, tmp_path: Path):
    """Uses real gRPC, which does not cancel a sending task when its call ends."""
    serving = TwoStreamServer()
    server = aio.server()
    add_AgentsServicer_to_server(serving, server)
    server.add_insecure_port(f"unix:{tmp_path}/s")
    await server.start()
    try:
        async with aio.insecure_channel(f"unix:{tmp_path}/s") as channel:
            for _ in range(2):
                await run_session_with(parts, AgentsStub(channel))
    finally:
        await server.stop(None)
    assert [kinds(messages) for messages in serving.streams] == [
        ["hello", "heartbeat"],
        ["hello", "heartbeat", "result"],
    ]


async def test_an_unsupported_command_is_rejected_by_name(parts: AgentComponents):
    command = wire.Command(effect_id="e", fingerprint="f")
    command.handover.SetInParent()
    result = await parts.commands.execute(command)
    assert (result.outcome, result.code, result.detail) == (
        wire.Result.REJECTED,
        "UNSUPPORTED",
        "this agent does not support the command handover: upgrade it",
    )


def a_stop(effect: str = "e", fingerprint: str = "f") -> wire.Command:
    return wire.Command(effect_id=effect, fingerprint=fingerprint, stop=wire.Stop(instance_id="u-1-1"))


async def test_a_repeated_effect_with_a_different_fingerprint_is_rejected(parts: AgentComponents):
    first = await parts.commands.execute(a_stop())
    other = await parts.commands.execute(a_stop(fingerprint="g"))
    again = await parts.commands.execute(a_stop())
    assert (first == again, first.outcome, other.code) == (True, wire.Result.APPLIED, "EFFECT_FINGERPRINT_DIFFERS")


async def test_a_start_that_arrives_after_its_stop_is_rejected(parts: AgentComponents):
    await parts.commands.execute(a_stop("u:stop/1/1"))
    start = wire.Start(instance_id="u-1-1", job="b.primary.web", command=["true"])
    result = await parts.commands.execute(wire.Command(effect_id="u:start/1/1", fingerprint="f", start=start))
    assert (result.outcome, result.code) == (wire.Result.REJECTED, "JOB_REJECTED_CANCELLED")


async def test_a_start_is_deferred_if_its_stream_has_closed(parts: AgentComponents):
    """With a slow disk, a newer Hello may already have reported that the instance does not exist."""
    start = wire.Start(job_uid="u", instance_id="u-1-1", instance_key="primary", job="b.primary.web", command=["true"])
    command = wire.Command(effect_id="u:start/1/1", fingerprint="f", start=start)
    result = await parts.commands.execute(command, lambda: False)
    assert (result.outcome, parts.supervisor.instances()) == (wire.Result.DEFERRED, ())
    entry = parts.journal.find("u:start/1/1")
    assert entry is not None
    assert entry.result is None


async def test_a_deferred_start_is_rejected_after_its_stop(parts: AgentComponents):
    start = wire.Start(job_uid="u", instance_id="u-1-1", instance_key="primary", job="b.primary.web", command=["true"])
    start.defer_start = True
    command = wire.Command(effect_id="u:prepare/1/1", fingerprint="f", start=start)
    await parts.commands.execute(command, lambda: False)
    await parts.commands.execute(a_stop("u:stop/1/1"))
    result = await parts.commands.execute(command)
    assert (result.code, parts.supervisor.instances()) == ("JOB_REJECTED_CANCELLED", ())
