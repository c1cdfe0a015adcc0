"""A node catches up on missed cleanup, and accepts only the newest database epoch."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import anyio
import pytest

from tests.support.agent_world import World, a_world, alive

pytestmark = [pytest.mark.anyio]

CHECK_ALWAYS = "from rmctl.agent.server import session; session.DIRECTORY_CHECK_SECONDS = 0"


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with a_world(tmp_path, heartbeat_seconds=0.5) as instance:
        yield instance


async def eventually(condition: Callable[[], object]) -> None:
    with anyio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - another process changes it
            await anyio.sleep(0.05)


async def test_a_node_cleans_up_after_missed_job_deletions(world: World):
    agent = await world.agent()
    deleted, survivor = world.job(command=["sleep", "1000"]), world.job(command=["true"])
    await world.send(deleted)
    await world.send(survivor)
    running = await world.state(deleted, "running", "ready")
    await world.state(survivor, "exited")
    await agent.kill()
    world.delete(deleted)
    agent = await world.agent()
    await eventually(lambda: not (agent.data / "instances" / deleted.instance).exists())
    assert (alive(running.pid), world.work(deleted).exists(), world.work(survivor).exists()) == (False, False, True)

    await agent.kill()
    await world.agent(first=CHECK_ALWAYS)
    world.connections.notify = lambda _node, _command: None  # the Forget is lost
    world.delete(survivor)
    await eventually(lambda: not world.work(survivor).exists())


async def test_an_agent_rejects_an_older_epoch_until_its_epoch_file_is_deleted(world: World):
    original = world.facts.epoch
    world.facts.epoch = replace(original, number=7)
    agent = await world.agent()
    job = world.job(command=["sleep", "1000"])
    await world.send(job)
    running = await world.state(job, "running", "ready")
    await agent.kill()

    world.facts.epoch = original
    agent = await world.agent(wait=False)
    await eventually(lambda: "(epoch 0) was superseded by a restore (epoch 7)" in agent.log_text)
    assert (world.connections.connected("node-a"), alive(running.pid)) == (False, True)

    (agent.data / "epoch").unlink()
    await world.until(lambda _tx: world.facts.arrivals["node-a"] == 2)
    assert (await world.state(job, "running", "ready")).pid == running.pid
