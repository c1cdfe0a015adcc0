"""Kills a job's shim before it has reported to the agent.

The job must either start exactly once or be reported as exited.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator
from pathlib import Path

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.effect import Applied, Deferred
from tests.crash.shim_lines import SIZE, startup_code
from tests.support.agent_world import World, a_world, attempt

COMMAND = ["sh", "-c", "echo $$ >> starts; exec sleep 1000"]


async def trials(directory: Path, stride: int, offset: int) -> AsyncIterator[tuple[int, str]]:
    """Yield (line, problem) for every `stride`th line. The problem is empty if the trial passed."""
    async with a_world(directory) as world:
        count = await count_start_lines(world)
        for line in range(1 + offset, count + 1, stride):
            yield line, await trial(world, line)


async def count_start_lines(world: World) -> int:
    """Return the number of lines that a shim executes for one job start."""
    counter = _counter(world)
    agent = await world.agent(first=startup_code(str(counter), 0))
    job = world.job(command=COMMAND)
    await world.send(job)
    await world.state(job, "ready")
    (count,) = struct.unpack_from("q", counter.read_bytes())
    await _stop(world, job)
    await agent.kill()
    return int(count)


async def trial(world: World, line: int) -> str:
    """Check that the agent's response is accurate: either the job never started, or it started and then exited."""
    agent = await world.agent(first=startup_code(str(_counter(world)), line))
    job = world.job(command=COMMAND)
    response = await world.send(job)
    problem = ""
    match response:
        case Deferred(reason=reason) if "the shim exited before starting the job" in reason:
            if _starts(world, job):
                problem = f"the response was {response}, but the job ran"
        case Applied():
            instance = await world.state(job, "exited", "ready")
            if instance.state == "exited" and instance.reason != "its shim was killed":
                problem = f"the job exited: {instance.reason}"
            if instance.state == "exited":
                job = attempt(job, 2)
                world.claim(job, "node-a")
        case _:
            problem = f"unexpected response: {response}"
    before = len(_starts(world, job))
    retry = await world.send(job)
    running = await world.state(job, "ready")
    starts = _starts(world, job)
    if not problem and (
        not isinstance(retry, Applied) or starts[-1:] != [str(running.pid)] or len(starts) > before + 1
    ):
        problem = f"the second StartJob returned {retry}; {running.pid} is running, but the started pids are {starts}"
    await _stop(world, job)
    await agent.kill()
    return problem


def _counter(world: World) -> Path:
    path = world.directory / "shim-lines"
    path.write_bytes(bytes(SIZE))
    return path


def _starts(world: World, job: StartJob) -> list[str]:
    path = world.work(job) / "starts"
    return path.read_text().split() if path.exists() else []


async def _stop(world: World, job: StartJob) -> None:
    await world.stop(job, grace=0)
    await world.state(job, "exited")
