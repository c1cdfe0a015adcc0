"""Image reporting and pulls, with a real agent, container engine and registries."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from unittest.mock import ANY

import anyio
import pytest

from rmctl.agent.containers.images import ImageManager, ImageRequest
from rmctl.controllers.providers.agent_commands import PullImage
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, ApplyResult, Deferred
from rmctl.store import nodes, resources
from rmctl.store.db.transaction import Tx
from tests.support import container_engine
from tests.support.agent_world import World
from tests.support.container_engine import CONTAINER_PROGRAMS, PASSWORD, USER, Site, running_engine

PULLED = Applied("e1", {"digests": [ANY]})
pytestmark = [pytest.mark.anyio, pytest.mark.needs(*CONTAINER_PROGRAMS)]
site, world = container_engine.site, container_engine.world
IMAGE_CONTENT = b"of an image"


async def pull(world: World, image: str) -> ApplyResult:
    """Resends the pull command on every heartbeat until the pull finishes."""
    while True:
        response = await world.send(PullImage("e1", "f1", image))
        if not isinstance(response, Deferred) or response.code:
            return response
        await world.heartbeats(1)


async def reported(world: World, *images: str) -> tuple[str, ...]:
    """Waits until the node reports these images, and returns all of its images."""

    def find(tx):
        facts = nodes.facts(tx, "node-a")
        return facts.inventory.images if facts and {*images} <= {*facts.inventory.images} else None

    return await world.until(find)


@pytest.mark.req("F219", "F405")
async def test_a_node_reports_its_images_when_it_connects_and_when_they_change(world: World, site: Site):
    first, second = f"{site.registry}/report/one:1", f"{site.registry}/report/two:latest"
    site.push(first, IMAGE_CONTENT)
    site.push(second, IMAGE_CONTENT * 2)
    site.podman("pull", first)
    await world.agent(engine=f"unix:{site.socket}")
    images = await reported(world, first)
    assert second not in images
    assert await pull(world, second.removesuffix(":latest")) == PULLED
    assert await reported(world, first, second) == tuple(sorted((*images, second)))


async def test_a_cached_image_is_not_pulled_again(world: World, site: Site):
    image = f"{site.registry}/twice/app:1"
    site.push(image, IMAGE_CONTENT)
    await world.agent(engine=f"unix:{site.socket}")
    first = await pull(world, image)
    request_count = site.requests("twice/app")
    assert (first, await pull(world, image)) == (PULLED, PULLED)
    assert (site.requests("twice/app"), request_count > 0) == (request_count, True)


async def test_unused_images_are_removed_from_a_full_disk(world: World, site: Site):
    old, named, by_hand = (f"{site.registry}/space/{name}:1" for name in ("old", "named", "by-hand"))
    for image in (old, named, by_hand):
        site.push(image, image.encode())
    site.podman("pull", by_hand)
    world.store.write(lambda tx: resources.create(tx, Ref("template", "t", "default"), {"images": [named]}))
    full = (
        "from rmctl.agent.containers import images, removal; "
        "removal.DISK_USAGE_THRESHOLD, images.LIST_INTERVAL_SECONDS = 0.0, 0.5"
    )
    await world.agent(engine=f"unix:{site.socket}", first=full)
    assert (await pull(world, old), await pull(world, named)) == (PULLED, PULLED)

    def images(tx: Tx) -> set[str]:
        facts = nodes.facts(tx, "node-a")
        assert facts is not None
        return {*facts.inventory.images} & {old, named, by_hand}

    await world.until(lambda tx: images(tx) == {named, by_hand})


@pytest.mark.night
async def test_an_image_pulled_by_digest_is_reported_by_digest(world: World, site: Site):
    image = f"{site.registry}/digest/app:1"
    site.push(image, IMAGE_CONTENT)
    site.podman("pull", image)
    digest = site.podman("image", "inspect", "--format", "{{.Digest}}", image).strip()
    await world.agent(engine=f"unix:{site.socket}")
    by_digest = f"{site.registry}/digest/app@{digest}"
    assert by_digest not in await reported(world, image)
    assert await pull(world, f"{image}@{digest}") == Applied("e1", {"digests": [digest]})
    await reported(world, image, by_digest)


async def test_a_failed_pull_reports_a_concise_reason(world: World, site: Site):
    site.push(f"{site.private}/team/app:1", IMAGE_CONTENT)
    await world.agent(engine=f"unix:{site.socket}")
    host, unknown, private = site.registry, f"{site.registry}/team/none:7", f"{site.private}/team/app:1"
    for image, code, max_retry_after, prefix in (
        (unknown, "PULL_REFUSED", 300, f"{unknown}: image not found in the registry"),
        (
            private,
            "PULL_REFUSED",
            300,
            f"{private}: {site.private} denied access; if the image exists, set the job's container.login",
        ),
        (f"{host}/UPPER:1", "PULL_FAILED", 5, f"{host}/UPPER:1: normalizing image: "),
    ):
        response = await pull(world, image)
        assert isinstance(response, Deferred)
        assert (response.code, response.reason[: len(prefix)]) == (code, prefix)
        assert 0 < response.retry_after <= max_retry_after
        again = await world.send(PullImage("e1", "f1", image))
        assert isinstance(again, Deferred)
        assert (again.reason, again.retry_after < response.retry_after) == (response.reason, True)


async def test_a_registry_that_stays_unreachable_is_reported_as_a_refusal(site: Site):
    """The local tag must not stand in for the pinned digest, which the registry may still have."""
    image, clock = "127.0.0.1:9/team/app:1", [0.0]
    site.podman("tag", "shell:1", image)
    images = ImageManager(f"unix:{site.socket}", now=lambda: clock[0])
    request, failures = ImageRequest(image, digest=f"sha256:{'0' * 64}"), []
    async with anyio.create_task_group() as tasks:
        await tasks.start(images.watch)
        with anyio.fail_after(120):
            while len(failures) < 4:
                outcome = images.pull(request)
                if outcome.code:
                    failures.append((outcome.code, outcome.retry_after, "connection refused" in outcome.detail))
                    clock[0] += outcome.retry_after
                await anyio.sleep(0.05)
        tasks.cancel_scope.cancel()
    assert failures == [*(("PULL_FAILED", delay, True) for delay in (5, 10, 20)), ("PULL_REFUSED", 40, True)]


async def test_the_agent_users_login_authenticates_to_a_private_registry(world: World, site: Site):
    image = f"{site.private}/login/app:1"
    site.push(image, IMAGE_CONTENT)
    site.log_in()
    await world.agent(
        engine=f"unix:{site.socket}", first=f"import os; os.environ['DOCKER_CONFIG'] = {str(site.login)!r}"
    )
    assert await pull(world, image) == PULLED


async def test_a_credential_helper_authenticates_to_a_private_registry(world: World, site: Site, tmp_path: Path):
    private, public = f"{site.private}/helper/app:1", f"{site.registry}/helper/app:1"
    site.push(private, IMAGE_CONTENT)
    site.push(public, IMAGE_CONTENT)
    (tmp_path / "config.json").write_text(json.dumps({"credsStore": "test"}))
    environment = {"DOCKER_CONFIG": str(tmp_path), "PATH": f"{tmp_path}:/usr/bin:/bin"}
    await world.agent(engine=f"unix:{site.socket}", first=f"import os; os.environ.update({environment!r})")
    assert await pull(world, public) == PULLED
    denied = await pull(world, f"{site.private}/helper/app:2")
    assert isinstance(denied, Deferred)
    assert denied.reason.endswith(
        f"{site.private} denied access, and docker-credential-test is not on the agent's PATH; install it on the node"
    )
    helper, login = tmp_path / "docker-credential-test", json.dumps({"Username": USER, "Secret": PASSWORD})
    helper.write_text(f"""#!/bin/sh\ntest "$1 $(cat)" = "get {site.private}" && echo '{login}'\n""")
    helper.chmod(0o755)
    assert await pull(world, private) == PULLED


async def test_a_node_without_an_engine_runs_processes_and_explains_failed_pulls(world: World):
    await world.agent()
    job = world.job(command=["sleep", "1000"])
    assert isinstance(await world.send(job), Applied)
    await world.state(job, "ready")
    response = await pull(world, "nginx:1.27")
    expected = "nginx:1.27: this node has no container engine: install Docker or Podman, and enable its socket"
    assert isinstance(response, Deferred)
    with world.store.read() as tx:
        facts = nodes.facts(tx, "node-a")
    assert facts is not None
    assert (response.reason, facts.inventory.images) == (expected, ())


@pytest.mark.night
async def test_a_full_disk_is_reported(world: World, tmp_path: Path, site: Site):
    image = f"{site.registry}/large/app:1"
    site.push(image, bytes(range(256)) * 80_000)
    with site.on_small_disk(tmp_path / "small") as socket:
        await world.agent(engine=f"unix:{socket}")
        response = await pull(world, image)
    assert isinstance(response, Deferred)
    assert response.reason == f"{image}: the container engine's disk is full"


async def test_a_job_starts_during_a_hung_pull_and_a_restarted_agent_resumes_the_pull(world: World, site: Site):
    image = f"{site.registry}/slow/app:1"
    site.push(image, IMAGE_CONTENT)
    agent = await world.agent(engine=f"unix:{site.socket}")
    with site.paused_registry():
        first_response = await world.send(PullImage("e1", "f1", image))
        job = world.job(command=["sleep", "1000"])
        assert isinstance(await world.send(job), Applied)
        await world.state(job, "ready")
        assert (first_response, await world.send(PullImage("e1", "f1", image))) == (
            Deferred(f"pulling {image}", 1.0),
        ) * 2
        agent.process.send_signal(signal.SIGTERM)
        assert await agent.ended() == 0
    await world.agent(engine=f"unix:{site.socket}")
    assert await pull(world, image) == PULLED


@pytest.mark.night
async def test_an_engine_crash_during_a_pull_is_reported(world: World, tmp_path: Path, site: Site):
    image = f"{site.registry}/dies/app:1"
    site.push(image, IMAGE_CONTENT)
    socket = tmp_path / "engine.sock"
    with running_engine(site, socket) as engine:
        await world.agent(engine=f"unix:{socket}")
        with site.paused_registry():
            await world.send(PullImage("e1", "f1", image))
            engine.kill()
            response = await pull(world, image)
    assert isinstance(response, Deferred)
    reasons = (
        "the container engine finished the pull, but the image is missing",
        f"cannot reach the container engine at {socket}",
    )
    assert response.reason.startswith(tuple(f"{image}: {reason}" for reason in reasons)), (
        "depends on the pull's progress"
    )
