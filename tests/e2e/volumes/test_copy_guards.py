"""A real agent guards its copies against a server that has forgotten what happened to them."""

from __future__ import annotations

import shutil
from dataclasses import replace
from itertools import count

import anyio
import pytest
from anyio import to_thread

from rmctl.controllers.providers.agent_commands import ForgetJob, StartJob
from rmctl.controllers.providers.volume_commands import CopyCommand
from rmctl.resources.records.copies import COPY_NOT_SEALED, COPY_OPENED, COPY_UNAVAILABLE, CopyRef, Mount
from rmctl.resources.records.copy_requests import CopyRequest, FillCopy, RemoveCopy, SetCopy
from rmctl.resources.records.effect import ApplyResult
from tests.support import container_engine
from tests.support.agent_world import World
from tests.support.container_engine import CONTAINER_PROGRAMS, Site, start
from tests.support.waiting import until

pytestmark = [pytest.mark.anyio, pytest.mark.needs(*CONTAINER_PROGRAMS)]
site, world = container_engine.site, container_engine.world
EFFECTS = count()


def a_user(world: World, site: Site, copy: CopyRef, *, create: bool = False) -> StartJob:
    command, container = ["busybox", "sleep", "999"], {"volumes": {"/data": "data"}}
    job = world.job(image=f"{site.registry}/shell:1", command=command, container=container)
    return replace(job, mounts={"data": Mount(copy, create)})


def outcome(result: ApplyResult) -> str:
    return getattr(result, "code", "") or type(result).__name__


async def ask(world: World, request: CopyRequest) -> str:
    return outcome(await world.send(CopyCommand(f"effect-{next(EFFECTS)}", "f", request)))


async def ask_until_decided(world: World, request: CopyRequest) -> str:
    """Repeat a deferred command, as the server does. The engine may still be removing the copy's last container."""
    with anyio.fail_after(60):
        while (result := await ask(world, request)) == "Deferred":  # noqa: ASYNC110 - polls the agent
            await anyio.sleep(0.1)
    return result


async def test_a_copy_that_a_job_has_opened_is_removed_only_by_name_or_once_it_is_sealed(world: World, site: Site):
    copy = CopyRef("opened", "default", "pg_data", "1")
    agent = await world.agent(engine=f"unix:{site.socket}")
    job = a_user(world, site, copy, create=True)
    assert outcome(await start(world, job)) == "Applied"
    assert [await ask(world, busy) for busy in (SetCopy(copy, "sealed"), RemoveCopy(copy))] == ["Deferred"] * 2
    await world.stop(job, grace=0)
    await world.state(job, "exited")
    await world.send(ForgetJob("forget", "f", "default", job.job, job.job_uid))
    await agent.kill()
    shutil.rmtree(agent.data / "copies")
    await world.agent(engine=f"unix:{site.socket}")

    replayed = (FillCopy(copy, final=True), RemoveCopy(copy, "unopened"), RemoveCopy(copy, "sealed"))
    assert [await ask(world, request) for request in replayed] == [COPY_OPENED, COPY_OPENED, COPY_NOT_SEALED]
    assert site.podman("volume", "ls", "--quiet").split() == ["opened"]
    steps = (SetCopy(copy, "sealed"), RemoveCopy(copy, "sealed"))
    assert [await ask_until_decided(world, step) for step in steps] == ["Applied"] * 2
    assert site.podman("volume", "ls", "--quiet") == ""


async def test_a_sealed_retired_or_missing_copy_is_never_mounted(world: World, site: Site):
    copy = CopyRef("closed", "default", "pg_data", "2")
    await world.agent(engine=f"unix:{site.socket}")
    await ask(world, FillCopy(copy, final=True))
    for state in ("sealed", "retired", "current"):
        assert await ask(world, SetCopy(copy, state)) == "Applied"
        if state == "current":
            site.podman("volume", "rm", "--force", "closed")
        assert outcome(await start(world, a_user(world, site, copy, create=True))) == COPY_UNAVAILABLE, state
    assert site.podman("volume", "ls", "--quiet") == ""


async def test_a_copy_that_has_no_anchor_gets_one_and_outlasts_a_prune(world: World, site: Site):
    agent = await world.agent(engine=f"unix:{site.socket}")
    await ask(world, FillCopy(CopyRef("old", "default", "pg_data", "1"), final=True))
    await agent.kill()
    site.podman("rm", "--all")
    site.podman("volume", "create", "foreign")
    await world.agent(engine=f"unix:{site.socket}")
    await to_thread.run_sync(until, lambda: site.podman("ps", "--all", "--quiet"))
    assert site.podman("volume", "prune", "--force").split() == ["foreign"]
