"""A deleted container job leaves only retired copies, and a new job with the same name inherits none of its data."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.agent.containers import anchors
from rmctl.controllers.providers.agent_commands import ForgetJob, StartJob
from rmctl.resources.records.effect import Applied
from tests.support import container_engine
from tests.support.agent_world import World
from tests.support.container_engine import CONTAINER_PROGRAMS, Site, start

pytestmark = [pytest.mark.anyio, pytest.mark.needs(*CONTAINER_PROGRAMS)]
site, world = container_engine.site, container_engine.world
WITHOUT_PRIVILEGES = "from tests.support.privileges import drop_capabilities; drop_capabilities()"
LEAVE_FILES = """echo found: $(busybox find /rmctl /data -type f)
    busybox mkdir -p /rmctl/out/deep; busybox touch /rmctl/out/deep/file /data/file
    busybox ln -s {link} /rmctl/out/link; busybox chown -R 1234 /rmctl"""


@pytest.fixture(autouse=True)
def image_with_a_volume(site: Site) -> None:
    site.push_shell(f"{site.registry}/data:1", volume="/data")


def a_job(world: World, site: Site, link: Path) -> StartJob:
    command = ["sh", "-c", LEAVE_FILES.format(link=link)]
    return replace(world.job(image=f"{site.registry}/data:1", command=command), keep_image_volumes=True)


async def run(world: World, job: StartJob) -> bytes:
    assert isinstance(await start(world, job), Applied)
    assert (await world.state(job, "exited")).code == 0
    return (await world.tail(job, bool)).text


def states(data: Path) -> list[str]:
    return sorted(json.loads(path.read_text())["state"] for path in data.glob("copies/*.json"))


async def forget(world: World, job: StartJob) -> None:
    await world.send(ForgetJob(f"forget-{job.job_uid}", "f", "default", job.job, job.job_uid))


async def test_files_of_other_users_are_removed_by_an_agent_without_privileges(
    world: World, site: Site, tmp_path: Path
):
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept" / "file").touch()
    agent = await world.agent(engine=f"unix:{site.socket}", first=WITHOUT_PRIVILEGES)
    job = a_job(world, site, tmp_path / "kept")
    await run(world, job)
    await forget(world, job)
    assert list((agent.data / "jobs").iterdir()) == [], agent.log_text
    assert states(agent.data) == ["retired"]
    assert site.podman("ps", "--all", "--format={{.PodName}}", "--pod").split() == [anchors.POD]
    images = site.podman("images", "--all", "--format", "{{.Repository}}").split()
    assert sorted(images) == [f"{site.registry}/data", f"{site.registry}/shell", "localhost/rmctl-helper"]
    assert (tmp_path / "kept" / "file").exists()


async def test_a_new_job_does_not_get_a_volume_that_outlasted_an_engine_outage(
    world: World, site: Site, tmp_path: Path
):
    link = tmp_path / "engine.sock"
    link.symlink_to(site.socket)
    agent = await world.agent(engine=f"unix:{link}")
    old = a_job(world, site, tmp_path)
    await run(world, old)
    link.unlink()
    await forget(world, old)
    assert "cannot remove the data of a deleted job; will retry" in agent.log_text
    (volume,) = site.podman("volume", "ls", "--quiet").split()

    link.symlink_to(site.socket)
    new = replace(a_job(world, site, tmp_path), job=old.job)
    assert await run(world, new) == b"found:\n"
    assert (volume in site.podman("volume", "ls", "--quiet"), states(agent.data)) == (True, ["current", "retired"])
    await forget(world, new)
    assert states(agent.data) == ["retired", "retired"]
