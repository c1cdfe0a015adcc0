"""Agent crashes during a job start, and fencing of a node that is cut off from the server."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from rmctl.resources.records.effect import Applied, Unknown
from rmctl.store import nodes
from tests.support.agent_world import World, a_world, alive, file_probe, gone

pytestmark = pytest.mark.anyio

COUNTED = ["sh", "-c", "echo $$ >> starts; exec sleep 1000"]
BEFORE_THE_SHIM = """
import os
from rmctl.agent.jobs import launch
launch._send_request = lambda *_: os.kill(os.getpid(), 9)
"""
AFTER_THE_SHIM = """
import os
from rmctl.agent.jobs import launch
send = launch._send_request
launch._send_request = lambda *args: (send(*args), os.kill(os.getpid(), 9))
"""
AFTER_THE_START_REQUEST = """
import os
from rmctl.agent.jobs import launch
launch._parse_response = lambda *_: os.kill(os.getpid(), 9)
"""
BEFORE_THE_RESULT = """
import os
from rmctl.agent.server import journal
journal.Journal.record_result = lambda *_: os.kill(os.getpid(), 9)
"""
BEFORE_THE_REPORT = """
import os
from rmctl.agent.server import journal
journal.Journal.add_report = lambda *_: os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize(
    "crash", [BEFORE_THE_SHIM, AFTER_THE_SHIM, AFTER_THE_START_REQUEST, BEFORE_THE_RESULT, BEFORE_THE_REPORT]
)
async def test_an_agent_killed_in_the_middle_of_a_start_starts_the_job_once(tmp_path: Path, crash: str):
    """The outcome is unknown. On retry, the next agent adopts or starts the job, leaving exactly one process."""
    async with a_world(tmp_path) as world:
        first = await world.agent(first=crash)
        job = world.job(command=COUNTED, readiness=file_probe("starts"))
        assert isinstance(await world.send(job), Unknown)
        assert await first.ended() == -signal.SIGKILL
        await world.agent()
        response = await world.send(job)
        running = await world.state(job, "ready")
        assert response == Applied(job.effect, {"pid": running.pid})
        starts = (world.work(job) / "starts").read_text().split()
        assert starts == [str(running.pid)]


@pytest.fixture
async def brief(tmp_path: Path) -> AsyncIterator[World]:
    """A pool with a lost timeout so short that fenced jobs expire after one second."""
    lost = {"silentSeconds": 1, "lostSeconds": 21}
    async with a_world(tmp_path, heartbeat_seconds=0.2, disconnect=lost) as world:
        yield world


async def test_a_fenced_job_stops_automatically_when_its_agent_dies(brief: World):
    """A job with `onDisconnect: replace` on the same node keeps running."""
    agent = await brief.agent()
    fenced, unfenced = (brief.job(command=["sleep", "1000"], onDisconnect=rule) for rule in ("stop", "replace"))
    await brief.send(fenced)
    await brief.send(unfenced)
    pid = (await brief.state(fenced, "running", "ready")).pid
    neighbour = (await brief.state(unfenced, "running", "ready")).pid
    await agent.kill()
    await gone(pid)
    assert alive(neighbour)
    await brief.agent()
    ended = await brief.state(fenced, "exited")
    assert (ended.reason, ended.signal) == ("cut off from the server", 15)


async def test_a_fenced_job_stops_when_the_server_is_unreachable(brief: World):
    await brief.agent()
    job = brief.job(command=["sleep", "1000"], onDisconnect="stop")
    await brief.send(job)
    running = await brief.state(job, "running", "ready")
    await brief.stop_serving()
    await gone(running.pid)
    await brief.open()
    assert (await brief.state(job, "exited")).reason == "cut off from the server"


async def test_a_fenced_job_keeps_running_while_the_fence_is_renewed(brief: World):
    """Ten heartbeats take twice as long as the fence timeout."""
    await brief.agent()
    job = brief.job(command=["sleep", "1000"], onDisconnect="stop")
    await brief.send(job)
    running = await brief.state(job, "ready")
    await brief.heartbeats(10)
    assert alive(running.pid)
    with brief.store.read() as tx:
        assert nodes.list_instances(tx, uid=job.job_uid)[0].state == "ready"


async def test_an_agent_finishes_an_in_flight_start_on_sigterm(tmp_path: Path):
    startup_code = """
import os
from rmctl.agent.jobs import launch
parse = launch._parse_response
launch._parse_response = lambda *args: (os.kill(os.getpid(), 15), parse(*args))[1]
"""
    async with a_world(tmp_path) as world:
        first = await world.agent(first=startup_code)
        job = world.job(command=COUNTED, readiness=file_probe("starts"))
        await world.send(job)
        assert await first.ended() == 0
        await world.agent()
        running = await world.state(job, "ready")
        assert (world.work(job) / "starts").read_text().split() == [str(running.pid)]
