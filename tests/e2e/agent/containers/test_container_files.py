"""Job files on real nodes: inside containers, and across an agent crash during a write."""

from __future__ import annotations

import signal
from dataclasses import replace

import pytest

from rmctl.controllers.providers.agent_commands import File, StartJob, WriteFiles
from rmctl.resources.records.effect import Applied, Unknown
from tests.support import container_engine
from tests.support.agent_world import World
from tests.support.container_engine import CONTAINER_PROGRAMS, Site, start

pytestmark = [pytest.mark.anyio, pytest.mark.needs(*CONTAINER_PROGRAMS)]
site, world = container_engine.site, container_engine.world
SHOW = "busybox cat /etc/app.conf /rmctl/own"
KEY = "echo $(busybox cat /tls/key); busybox stat -c '%u %a' /tls/key"
DIE_AT_SIGNAL = """
import os
from rmctl.agent.jobs.instance import JobInstance
JobInstance.signal = lambda *_: os.kill(os.getpid(), 9)
"""


async def printed(world: World, job: StartJob, lines: int) -> list[str]:
    tail = await world.tail(job, lambda text: text.count(b"\n") >= lines)
    output: list[str] = tail.text.decode().splitlines()
    return output


async def test_a_container_sees_its_files_and_their_changes(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    code = f"trap '{SHOW}' HUP; {SHOW}; {KEY}; while true; do busybox sleep 0.1; done"
    files = (
        File("/etc/app.conf", "first\n"),
        File("own", "own\n"),
        File("/tls/key", "to be hidden", secret=True),
    )
    base = world.job(image=f"{site.registry}/shell:1", command=["sh", "-c", code])
    job = replace(base, files=files)
    await start(world, job)
    await world.state(job, "ready")
    assert await printed(world, job, 4) == ["first", "own", "***", "0 400"]

    changed = (File("/etc/app.conf", "2\n"), File("own", "new\n"), File("/tls/key", "", secret=True))
    write = WriteFiles("w1", "f", job.instance, changed, signal.SIGHUP)
    assert await world.send(write) == Applied("w1")
    assert await printed(world, job, 6) == ["first", "own", "***", "0 400", "2", "new"]

    await world.stop(job, grace=0)
    await world.state(job, "exited")


async def test_a_secret_file_is_owned_by_the_container_user(world: World, site: Site):
    await world.agent(engine=f"unix:{site.socket}")
    container = {"user": "1234"}
    base = world.job(image=f"{site.registry}/shell:1", command=["sh", "-c", KEY], container=container)
    job = replace(base, files=(File("/tls/key", "to be hidden", secret=True),))
    await start(world, job)
    assert await printed(world, job, 2) == ["***", "1234 400"]


async def test_an_agent_that_dies_before_the_signal_repeats_the_write(world: World):
    """The file has been written, but the process has not been signalled yet."""
    agent = await world.agent(first=DIE_AT_SIGNAL)
    base = world.job(command=["sh", "-c", "trap 'cat conf' HUP; echo up; while :; do sleep 0.1; done"])
    job = replace(base, files=(File("conf", "first\n"),))
    await world.send(job)
    await world.state(job, "ready")
    write = WriteFiles("w1", "f", job.instance, (File("conf", "second\n"),), signal.SIGHUP)
    assert isinstance(await world.send(write), Unknown)
    assert (await agent.ended(), (world.work(job) / "conf").read_text()) == (-signal.SIGKILL, "second\n")
    await world.agent()
    assert await world.send(write) == Applied("w1")
    assert await printed(world, job, 2) == ["up", "second"]
