"""Kills a real agent at each line of a StartJob.

The restarted agent must adopt or start the job, so that it is started exactly once.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from pathlib import Path

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.effect import Applied
from tests.crash.agent_lines import read_count, startup_code
from tests.support.agent_world import World, a_world

COMMAND = ["sh", "-c", "echo $$ >> starts; exec sleep 1000"]


async def count_start_lines(world: World) -> int:
    """Return the number of lines that the agent executes for one StartJob."""
    counter = world.directory / "lines"
    agent = await world.agent(first=startup_code(counter, 0))
    job = world.job(command=COMMAND)
    await world.send(job)
    await world.state(job, "ready")
    count = read_count(counter)
    await _stop(world, job)
    await agent.kill()
    return count


async def trials(directory: Path, stride: int, offset: int) -> AsyncIterator[tuple[int, str]]:
    """Yield (line, problem) for every `stride`th line. The problem is empty if the trial passed."""
    async with a_world(directory) as world:
        count = await count_start_lines(world)
        for line in range(1 + offset, count + 1, stride):
            yield line, await trial(world, line)


async def trial(world: World, line: int) -> str:
    first = await world.agent(first=startup_code(world.directory / "lines", line))
    job = world.job(command=COMMAND)
    response = await world.send(job)
    if isinstance(response, Applied):  # a different thread interleaving never reached the line
        await first.kill()
    elif await first.ended() != -signal.SIGKILL:
        return f"the agent exited unexpectedly: {first.log_text}"
    second = await world.agent()
    response = await world.send(job)
    running = await world.state(job, "ready")
    starts = (world.work(job) / "starts").read_text().split()
    await _stop(world, job)
    await second.kill()
    if response != Applied(job.effect, {"pid": running.pid}):
        return f"the second StartJob returned {response}"
    return "" if starts == [str(running.pid)] else f"{running.pid} is running, but the started pids are {starts}"


async def _stop(world: World, job: StartJob) -> None:
    await world.stop(job, grace=0)
    await world.state(job, "exited")
