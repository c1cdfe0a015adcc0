"""A counter hands itself over between its instances, on two agents, without a gap and without a repeat."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest
from anyio import to_thread

from rmctl.agent.jobs.cleanup import stop_all
from rmctl.agent.jobs.folders import Folder
from rmctl.agent.jobs.handover import socket_path
from rmctl.controllers.providers.agent_commands import Handover, StartJob, StopJob
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Answer, Applied, Rejected, Unknown
from tests.architecture.tree import ROOT
from tests.support.agent_world import AgentProcess, World, a_world
from tests.support.sampling import WHOLE

pytestmark = [pytest.mark.anyio, pytest.mark.req("F316", "F317", "F318", "F319", "F408")]
COUNTER = """
import os, sys, time
from rmctl.handover import Handover

handover = Handover()
number = int(handover.start(os.environ["RM_INSTANCE"]) or 1)
sink = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
while True:
    os.write(sink, b"%d\\n" % number)
    time.sleep(0.001)
    number += 1
    handover.checkpoint(lambda payload: f"{number}")
"""


PHASES = ("starting", "ready", "pausing", "paused", "applying", "applied")
"""The phases of a move in which the agent of the instance that has to act is killed."""


@contextlib.contextmanager
def frozen(pid: int) -> Iterator[None]:
    """A process that answers nothing for a while."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


class Moves:
    """Moves one job between its nodes with the commands of the server."""

    def __init__(self, world: World, job: StartJob, sink: Path) -> None:
        self.world = world
        self.sink = sink
        self.source = job
        self.node = "node-a"
        self.number = 0
        self.attempt = 1
        self.agents: dict[str, AgentProcess] = {}

    async def send(self, job: StartJob, node: str, message: str, payload: str = "", move: int = 0) -> Answer:
        number = move or self.number
        effect = f"{job.job_uid}:{message}/{number}"
        return await self.world.send(Handover(effect, "f", job.instance, message, number, payload), node)  # type: ignore[arg-type]

    async def start_target(self, *, killed: bool = False) -> tuple[StartJob, str, str]:
        """Begin a move. Returns the target, its node, and what it tells the source."""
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
            lambda tx: next((one for one in self.world.instances(tx, target) if one.handover is not None), None)
        )

    async def stop(self, job: StartJob, node: str) -> None:
        await self.world.send(StopJob(f"{job.job_uid}:stop/1/{job.attempt}", "f", job.instance, 0), node)
        await self.world.state(job, "exited")

    async def pause(self, payload: str) -> str:
        answer = await self.send(self.source, self.node, "pause", payload)
        assert isinstance(answer, Applied), answer
        return answer.ref

    async def move(self, *, killed: str = "") -> None:
        """Move the counter. `killed` is the phase in which an agent is killed and started again."""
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
        """Kill the agent after it has recorded a command, and before the job answers."""
        answers: list[Answer] = []
        with frozen(self.pid(job, node)):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.note, answers, job, node, message, payload)
                await self.recorded(job, node, field, value)
                await self.restart(node)
        assert answers == [Unknown("the stream ended before the answer came")]

    async def note(self, answers: list[Answer], job: StartJob, node: str, message: str, payload: str = "") -> None:
        answers.append(await self.send(job, node, message, payload))

    async def recorded(self, job: StartJob, node: str, field: str, value: int | str) -> None:
        """Wait until the agent has this value on its disk."""
        folder = Folder(self.world.folder / node / "instances" / job.instance)
        while (folder.handover() or {}).get(field) != value:
            await anyio.lowlevel.checkpoint()

    async def restart(self, node: str) -> None:
        await self.agents[node].kill()
        self.agents[node] = await self.world.agent(node)

    def pid(self, job: StartJob, node: str) -> int:
        found = Folder(self.world.folder / node / "instances" / job.instance).job()
        assert found is not None
        return found.pid

    async def abort_after_pause(self) -> None:
        """End a move whose source has stopped its output."""
        target, node, payload = await self.start_target()
        await self.pause(payload)
        await self.stop(target, node)
        assert isinstance(await self.send(self.source, self.node, "resume"), Applied)

    async def abort_during_pause(self) -> None:
        """End a move while the source is asked to stop its output."""
        target, node, payload = await self.start_target()
        answers: list[Answer] = []
        with frozen(self.pid(self.source, self.node)):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.note, answers, self.source, self.node, "pause", payload)
                await self.recorded(self.source, self.node, "paused_by", self.number)
                await self.stop(target, node)
                assert isinstance(await self.send(self.source, self.node, "resume"), Applied)
        assert answers == [Rejected(f"move {self.number} of this job is over", "HANDOVER_MOVE_OVER")]

    def numbers(self) -> list[int]:
        return [int(line) for line in self.sink.read_text().split()]

    async def grows(self) -> None:
        """Wait until the counter has gone on."""
        before = len(self.numbers())
        while len(self.numbers()) <= before:
            await anyio.lowlevel.checkpoint()


def a_target(source: StartJob, attempt: int) -> StartJob:
    instance = f"{source.job_uid[-12:]}-1-{attempt}"
    effect = f"{source.job_uid}:start/1/{attempt}"
    return replace(source, instance=instance, attempt=attempt, effect=effect, takes_over=True)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with a_world(tmp_path) as made:
        yield made


async def a_counter(world: World) -> Moves:
    agents = {node: await world.agent(node) for node in ("node-a", "node-b")}
    sink = world.folder / "numbers"
    job = world.job(command=[sys.executable, "-c", COUNTER, str(sink)], env={"PYTHONPATH": str(ROOT)})
    assert isinstance(await world.send(job), Applied)
    moves = Moves(world, job, sink)
    moves.agents = agents
    await world.state(job, "running", "ready")
    return moves


async def ended(moves: Moves) -> list[int]:
    """All numbers, once the counter has been stopped."""
    await moves.stop(moves.source, moves.node)
    return moves.numbers()


async def test_a_hundred_moves_of_which_twenty_are_aborted_leave_no_gap_and_no_repeat(world: World):
    """Every fifth one ends in cutover: before the source has answered, or after that. One run takes a share of them."""
    moves = await a_counter(world)
    for number in range(100 if WHOLE else 10):
        if number % 5:
            await moves.move()
        elif number % 10:
            await moves.abort_after_pause()
        else:
            await moves.abort_during_pause()
    numbers = await ended(moves)
    assert numbers == list(range(1, len(numbers) + 1))


@pytest.mark.parametrize("phase", PHASES)
async def test_an_agent_that_is_killed_in_a_move_goes_on_with_it(world: World, phase: str):
    moves = await a_counter(world)
    await moves.move(killed=phase)
    await moves.grows()
    numbers = await ended(moves)
    assert numbers == list(range(1, len(numbers) + 1))


async def test_a_source_whose_agent_is_killed_before_the_resume_goes_on_after_it(world: World):
    moves = await a_counter(world)
    target, node, payload = await moves.start_target()
    await moves.pause(payload)
    await moves.stop(target, node)
    await moves.restart(moves.node)
    assert isinstance(await moves.send(moves.source, moves.node, "resume"), Applied)
    await moves.grows()
    numbers = await ended(moves)
    assert numbers == list(range(1, len(numbers) + 1))


async def test_late_messages_of_an_earlier_move_change_nothing(world: World):
    """The number of a move that is over outlives the agent."""
    moves = await a_counter(world)
    await moves.abort_after_pause()
    await moves.restart(moves.node)
    late = await moves.send(moves.source, moves.node, "pause", move=1)
    assert isinstance(late, Rejected)
    assert late.code == "HANDOVER_MOVE_OVER"
    await moves.grows()
    target, node, payload = await moves.start_target()
    position = await moves.pause(payload)
    assert isinstance(await moves.send(moves.source, moves.node, "resume", move=1), Applied)
    assert await moves.pause(payload) == position
    assert isinstance(await moves.send(target, node, "apply", position), Applied)
    await moves.grows()
    await moves.stop(moves.source, moves.node)
    moves.source, moves.node = target, node
    numbers = await ended(moves)
    assert numbers == list(range(1, len(numbers) + 1))


async def test_a_stop_does_not_wait_for_the_answer_of_the_job(world: World):
    moves = await a_counter(world)
    moves.number = 1
    with frozen(moves.pid(moves.source, moves.node)):
        async with anyio.create_task_group() as tasks:
            answers: list[Answer] = []
            tasks.start_soon(moves.note, answers, moves.source, moves.node, "pause")
            await moves.recorded(moves.source, moves.node, "paused_by", 1)
            await moves.stop(moves.source, moves.node)
    assert answers == [Rejected("the job exited before it had stopped its output", "HANDOVER_NOT_RUNNING")]


async def test_a_deep_data_folder_has_sockets_that_jobs_can_reach(world: World):
    """Their paths must be short, so they are elsewhere."""
    data = world.folder / ("deep" * 30)
    await world.agent(data=str(data))
    sink = world.folder / "numbers"
    job = world.job(command=[sys.executable, "-c", COUNTER, str(sink)], env={"PYTHONPATH": str(ROOT)})
    try:
        assert isinstance(await world.send(job), Applied)
        while not sink.exists():
            await anyio.lowlevel.checkpoint()
        assert socket_path(data, job.instance).is_socket()
        await world.stop(job)
        await world.state(job, "exited")
        assert not socket_path(data, job.instance).parent.exists()
    finally:
        await to_thread.run_sync(partial(stop_all, data, grace=0))


async def test_instances_that_do_not_run_are_neither_paused_nor_started(world: World):
    await world.agent()
    job = world.job(command=["true"])
    moves = Moves(world, job, world.folder / "numbers")
    answers = [await moves.send(job, "node-a", message, move=1) for message in ("pause", "apply", "resume")]
    refusal = Rejected("this instance does not run on this node", "HANDOVER_NOT_RUNNING")
    assert answers[:2] == [refusal, refusal]
    assert isinstance(answers[2], Applied)
