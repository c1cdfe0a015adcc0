"""A counter is handed over between instances on two agents, with no gaps or duplicates."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest
from anyio import to_thread

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.cleanup import stop_all
from rmctl.agent.jobs.handover import socket_path
from rmctl.controllers.providers.agent_commands import Handover, StartJob, StopJob
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Applied, ApplyResult, Rejected, Unknown
from tests.architecture.tree import ROOT
from tests.fixtures.processes import agent_world  # noqa: F401
from tests.support.agent_world import AgentProcess, World
from tests.support.handover_counter import COUNTER, frozen
from tests.support.sampling import WHOLE
from tests.support.waiting import until

pytestmark = [pytest.mark.anyio, pytest.mark.req("F316", "F317", "F318", "F319", "F408")]


PHASES = ("starting", "ready", "pausing", "paused", "applying", "applied")
"""The phases of a move in which the acting instance's agent is killed."""


class Moves:
    """Moves one job between two nodes by sending the same commands as the server."""

    def __init__(self, world: World, job: StartJob, sink: Path) -> None:
        self.world = world
        self.sink = sink
        self.source = job
        self.node = "node-a"
        self.number = 0
        self.attempt = 1
        self.agents: dict[str, AgentProcess] = {}

    async def send(self, job: StartJob, node: str, message: str, payload: str = "", move: int = 0) -> ApplyResult:
        number = move or self.number
        effect = f"{job.job_uid}:{message}/{number}"
        return await self.world.send(Handover(effect, "f", job.instance, message, number, payload), node)  # type: ignore[arg-type]

    async def start_target(self, *, killed: bool = False) -> tuple[StartJob, str, str]:
        """Start a move. Return the target, its node, and its payload for the source."""
        self.number += 1
        self.attempt += 1
        target = a_target(self.source, self.attempt)
        node = "node-b" if self.node == "node-a" else "node-a"
        self.world.claim(target, node)
        started = await self.world.send(target, node)
        assert isinstance(started, Applied), started
        if killed:
            await self.restart(node)
        ready = await self.handover_of(target)
        return target, node, ready.handover or ""

    async def handover_of(self, target: StartJob) -> Instance:
        return await self.world.until(
            lambda tx: next(
                (instance for instance in self.world.instances(tx, target) if instance.handover is not None), None
            )
        )

    async def stop(self, job: StartJob, node: str) -> None:
        await self.world.send(StopJob(f"{job.job_uid}:stop/1/{job.attempt}", "f", job.instance, 0), node)
        await self.world.state(job, "exited")

    async def pause(self, payload: str) -> str:
        response = await self.send(self.source, self.node, "pause", payload)
        assert isinstance(response, Applied), response
        return response.ref

    async def move(self, *, killed: str = "") -> None:
        """Move the counter. `killed` is the phase in which an agent is killed and restarted."""
        target, node, payload = await self.start_target(killed=killed == "starting")
        if killed == "ready":
            await self.restart(node)
        if killed == "pausing":
            await self.kill_during(self.source, self.node, "pause", payload, "paused_by", self.number)
        position = await self.pause(payload)
        if killed == "paused":
            await self.restart(self.node)
            assert await self.pause(payload) == position
        if killed == "applying":
            await self.kill_during(target, node, "apply", position, "start_at", position)
        assert isinstance(await self.send(target, node, "apply", position), Applied)
        if killed == "applied":
            await self.restart(node)
            assert isinstance(await self.send(target, node, "apply", position), Applied)
        await self.stop(self.source, self.node)
        self.source, self.node = target, node

    async def kill_during(
        self, job: StartJob, node: str, message: str, payload: str, field: str, value: int | str
    ) -> None:
        """Kill the agent after it has recorded a command but before the job responds."""
        responses: list[ApplyResult] = []
        with frozen(self.pid(job, node)):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.send_and_record, responses, job, node, message, payload)
                await self.wait_until_recorded(job, node, field, value)
                await self.restart(node)
        assert responses == [Unknown("the stream closed before a response arrived")]

    async def send_and_record(
        self, responses: list[ApplyResult], job: StartJob, node: str, message: str, payload: str = ""
    ) -> None:
        responses.append(await self.send(job, node, message, payload))

    async def wait_until_recorded(self, job: StartJob, node: str, field: str, value: int | str) -> None:
        """Wait until the agent has persisted this value."""
        directory = InstanceDirectory(self.world.directory / node / "instances" / job.instance)
        await to_thread.run_sync(until, lambda: (directory.handover() or {}).get(field), lambda stored: stored == value)

    async def restart(self, node: str) -> None:
        await self.agents[node].kill()
        self.agents[node] = await self.world.agent(node)

    def pid(self, job: StartJob, node: str) -> int:
        process = InstanceDirectory(self.world.directory / node / "instances" / job.instance).job()
        assert process is not None
        return process.pid

    async def abort_after_pause(self) -> None:
        """Abort a move after the source has paused its output."""
        target, node, payload = await self.start_target()
        await self.pause(payload)
        await self.stop(target, node)
        assert isinstance(await self.send(self.source, self.node, "resume"), Applied)

    async def abort_during_pause(self) -> None:
        """Abort a move while the pause request to the source is in flight."""
        target, node, payload = await self.start_target()
        responses: list[ApplyResult] = []
        with frozen(self.pid(self.source, self.node)):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.send_and_record, responses, self.source, self.node, "pause", payload)
                await self.wait_until_recorded(self.source, self.node, "paused_by", self.number)
                await self.stop(target, node)
                assert isinstance(await self.send(self.source, self.node, "resume"), Applied)
        assert responses == [Rejected(f"move {self.number} of this job has already ended", "HANDOVER_MOVE_OVER")]

    def numbers(self) -> list[int]:
        return [int(line) for line in self.sink.read_text().split()]

    async def wait_for_progress(self) -> None:
        """Wait until the counter advances."""
        before = len(self.numbers())
        await to_thread.run_sync(until, lambda: len(self.numbers()) > before)


def a_target(source: StartJob, attempt: int) -> StartJob:
    instance = f"{source.job_uid[-12:]}-1-{attempt}"
    effect = f"{source.job_uid}:start/1/{attempt}"
    return replace(source, instance=instance, attempt=attempt, effect=effect, takes_over=True)


async def a_counter(world: World) -> Moves:
    agents = {node: await world.agent(node) for node in ("node-a", "node-b")}
    sink = world.directory / "numbers"
    job = world.job(command=[sys.executable, "-c", COUNTER, str(sink)], env={"PYTHONPATH": str(ROOT)})
    assert isinstance(await world.send(job), Applied)
    moves = Moves(world, job, sink)
    moves.agents = agents
    await world.state(job, "running", "ready")
    return moves


async def stop_and_collect(moves: Moves) -> list[int]:
    """Stop the counter and return all its numbers."""
    await moves.stop(moves.source, moves.node)
    return moves.numbers()


async def test_repeated_moves_and_aborts_leave_no_gaps_or_duplicates(world: World):
    """Every fifth move is aborted in cutover, before or after the source responds. Only a full run does all 100."""
    moves = await a_counter(world)
    for number in range(100 if WHOLE else 10):
        if number % 5:
            await moves.move()
        elif number % 10:
            await moves.abort_after_pause()
        else:
            await moves.abort_during_pause()
    numbers = await stop_and_collect(moves)
    assert numbers == list(range(1, len(numbers) + 1))


@pytest.mark.parametrize("phase", PHASES)
async def test_a_move_resumes_after_an_agent_restart(world: World, phase: str):
    moves = await a_counter(world)
    await moves.move(killed=phase)
    await moves.wait_for_progress()
    numbers = await stop_and_collect(moves)
    assert numbers == list(range(1, len(numbers) + 1))


async def test_a_paused_source_can_be_resumed_after_an_agent_restart(world: World):
    moves = await a_counter(world)
    target, node, payload = await moves.start_target()
    await moves.pause(payload)
    await moves.stop(target, node)
    await moves.restart(moves.node)
    assert isinstance(await moves.send(moves.source, moves.node, "resume"), Applied)
    await moves.wait_for_progress()
    numbers = await stop_and_collect(moves)
    assert numbers == list(range(1, len(numbers) + 1))


async def test_late_messages_of_an_earlier_move_change_nothing(world: World):
    """The number of a finished move survives an agent restart."""
    moves = await a_counter(world)
    await moves.abort_after_pause()
    await moves.restart(moves.node)
    late = await moves.send(moves.source, moves.node, "pause", move=1)
    assert isinstance(late, Rejected)
    assert late.code == "HANDOVER_MOVE_OVER"
    await moves.wait_for_progress()
    target, node, payload = await moves.start_target()
    position = await moves.pause(payload)
    assert isinstance(await moves.send(moves.source, moves.node, "resume", move=1), Applied)
    assert await moves.pause(payload) == position
    assert isinstance(await moves.send(target, node, "apply", position), Applied)
    await moves.wait_for_progress()
    await moves.stop(moves.source, moves.node)
    moves.source, moves.node = target, node
    numbers = await stop_and_collect(moves)
    assert numbers == list(range(1, len(numbers) + 1))


async def test_a_stop_does_not_wait_for_a_pending_pause(world: World):
    moves = await a_counter(world)
    moves.number = 1
    with frozen(moves.pid(moves.source, moves.node)):
        async with anyio.create_task_group() as tasks:
            responses: list[ApplyResult] = []
            tasks.start_soon(moves.send_and_record, responses, moves.source, moves.node, "pause")
            await moves.wait_until_recorded(moves.source, moves.node, "paused_by", 1)
            await moves.stop(moves.source, moves.node)
    assert responses == [Rejected("the job exited before it paused its output", "HANDOVER_NOT_RUNNING")]


async def test_job_sockets_work_with_a_long_data_directory_path(world: World):
    """Socket paths have a length limit, so the sockets are created outside the data directory."""
    data = world.directory / ("deep" * 30)
    await world.agent(data=str(data))
    sink = world.directory / "numbers"
    job = world.job(command=[sys.executable, "-c", COUNTER, str(sink)], env={"PYTHONPATH": str(ROOT)})
    try:
        assert isinstance(await world.send(job), Applied)
        await to_thread.run_sync(until, sink.exists)
        assert socket_path(data, job.instance).is_socket()
        await world.stop(job)
        await world.state(job, "exited")
        assert not socket_path(data, job.instance).parent.exists()
    finally:
        await to_thread.run_sync(partial(stop_all, data, grace=0))


async def test_pause_and_apply_are_rejected_for_an_instance_that_is_not_running(world: World):
    await world.agent()
    job = world.job(command=["true"])
    moves = Moves(world, job, world.directory / "numbers")
    responses = [await moves.send(job, "node-a", message, move=1) for message in ("pause", "apply", "resume")]
    rejection = Rejected("this instance is not running on this node", "HANDOVER_NOT_RUNNING")
    assert responses[:2] == [rejection, rejection]
    assert isinstance(responses[2], Applied)
