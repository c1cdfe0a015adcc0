"""Every image store reports digests in its own way. `./dev night engines` runs these tests on the others."""

from __future__ import annotations

import json
import os
from contextlib import nullcontext

import anyio
import pytest

from rmctl.agent.containers import removal
from rmctl.agent.containers.engine import Engine
from rmctl.agent.containers.images import ImageManager, ImageRequest
from rmctl.agent.start_request import Applied
from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS, running_docker
from tests.support.fleet import a_fleet
from tests.support.image_registry import NATIVE, Repository
from tests.support.waiting import POLL_SECONDS, until

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
SERVE = ["/bin/busybox", "sh", "-c", "trap 'exit 1' TERM; while :; do sleep 1; done"]
EITHER_KIND = pytest.mark.parametrize("as_list", [True, pytest.param(False, marks=pytest.mark.night)])


@pytest.fixture
def socket(site, tmp_path_factory):
    engine = nullcontext(site.socket)
    if store := os.environ.get("RMCTL_DOCKER_STORE"):
        engine = running_docker(tmp_path_factory.mktemp("docker"), containerd_store=store == "containerd")
    with engine as path:
        yield path


@pytest.fixture
def app(site):
    return Repository(site.registry, "app")


@pytest.fixture
def pull(socket, tmp_path):
    """Pull as a newly started agent, and return the image's digests."""

    async def run(request):
        images = ImageManager(f"unix:{socket}", tmp_path / "images.json")
        async with anyio.create_task_group() as tasks:
            await tasks.start(images.watch)
            while not isinstance(result := images.pull(request), Applied):
                assert not result.code, result
                await anyio.sleep(POLL_SECONDS)
            tasks.cancel_scope.cancel()
        return images.list_digests(request.image)

    return lambda image: anyio.run(run, ImageRequest(image, always="@" not in image))


@pytest.mark.parametrize("earlier", ["nothing", "the list", "its own platform", "the tag, before it was a list"])
def test_a_tag_resolves_to_its_list_whatever_was_pulled_earlier(app, pull, earlier):
    app.publish("one", as_list=False)
    if earlier == "the tag, before it was a list":
        pull(app.name)
    image = app.publish("one", as_list=True)
    if digest := {"the list": image.digest, "its own platform": image.manifests[NATIVE]}.get(earlier):
        pull(f"{app.name}@{digest}")
    assert pull(app.name)[0] == image.digest
    pull(f"{app.name}@{image.manifests[NATIVE]}")
    assert pull(app.name)[0] == image.digest


@EITHER_KIND
def test_an_image_is_found_by_each_of_its_digests_after_its_tag_has_moved(app, pull, as_list):
    """On Podman, these include the platform's digest, which 0.4.0 pinned."""
    old = app.publish("one", as_list=as_list)
    digests = pull(app.name)
    app.publish("two", as_list=as_list)
    pull(app.name)
    app.delete(old)
    assert {pull(f"{app.name}@{digest}")[0] for digest in digests} == {old.digest}


@pytest.mark.parametrize("name", ["{}:latest", "{}@{}"])
def test_an_unused_image_is_removed_although_it_has_several_names(site, socket, pull, tmp_path, monkeypatch, name):
    monkeypatch.setattr(removal, "DISK_USAGE_THRESHOLD", 0.0)
    repositories = [Repository(site.registry, service) for service in ("web", "worker")]
    names = [name.format(each.name, each.publish("one", as_list=False).digest) for each in repositories]
    pull(names[0])

    async def clean_up():
        images = ImageManager(f"unix:{socket}", tmp_path / "images.json")
        await images.refresh()
        await images._offer_removable()
        await images._remove(images.removable)

    with Engine(socket) as engine:
        list(engine.pull(names[1]))
        before = {image.id for image in engine.list_images()}
        anyio.run(clean_up)
        assert len(before - {image.id for image in engine.list_images()}) == 1


def has_cached_manifest(socket, image):
    """Until Docker has collected a removed image's manifest, it can pull that digest from the registry's blobs."""
    return any(socket.parent.glob(f"data/containerd/daemon/*/blobs/{image.digest.replace(':', '/')}"))


@EITHER_KIND
def test_an_undo_runs_the_old_image_or_fails(app, socket, as_list):
    job = {"jobName": "web", "image": app.name, "command": SERVE, "container": {"network": "host"}}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": {"jobs": [job]}}

    def deploy(version):
        image = app.publish(version, as_list=as_list)
        result = fleet.rmctl("apply", "-f", "-", "--pull", "--wait", stdin=json.dumps(bundle))
        assert result.code == 0, result.err
        return image

    def status():
        return json.loads(fleet.rmctl("get", "jobs", "-o", "json").out)["items"][0]["status"]

    with a_fleet() as fleet, Engine(socket) as engine:
        fleet.server()
        fleet.agent("docked", "--engine", f"unix:{socket}", "--capacity", "2")
        old = deploy("one")
        old_id = engine.image_of(status()["instanceId"])
        deploy("two")
        app.delete(old)
        assert fleet.rmctl("undo", "bundle/shop", "--wait").code == 0
        assert fleet.rmctl("exec", "shop/web", "--", "/bin/busybox", "cat", "/version").out == "one"
        assert status()["imageDigest"] == old.digest

        new = deploy("three")
        instance = status()["instanceId"]
        engine.remove_image(old_id)
        until(lambda: not has_cached_manifest(socket, old))
        failed = fleet.rmctl("undo", "bundle/shop", "--wait")
        assert failed.code == 8
        assert f"{old.digest}: image not found in the registry" in failed.err
        assert (status()["instanceId"], status()["phase"]) == (instance, "running")

        fleet.rmctl("exec", "shop/web", "--", "/bin/busybox", "kill", "1")
        restarted = until(status, lambda now: now.get("instanceId") != instance and now["phase"] == "running")
        assert restarted["imageDigest"] == new.digest


@pytest.mark.night
@pytest.mark.timeout(300)
def test_a_pull_that_lacks_space_removes_the_unused_images_and_the_deploy_proceeds(site):
    def publish(name, megabytes):
        repository = Repository(site.registry, name)
        repository.publish(name.ljust(megabytes * 2**20), as_list=False)
        return f"{repository.name}:latest"

    def apply(kind, spec, *flags):
        manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": "shop"}, "spec": spec}
        return fleet.rmctl("apply", "-f", "-", *flags, stdin=json.dumps(manifest))

    def deploy(image):
        job = {"jobName": "web", "image": image, "command": SERVE, "container": {"network": "host"}}
        return apply("bundle", {"jobs": [job]}, "--wait")

    def stored():
        with Engine(socket) as engine:
            return {tag for image in engine.list_images() for tag in image.tags}

    def in_use():
        with Engine(socket) as engine:
            used = engine.list_used_images()
            return {tag for image in engine.list_images() if image.id in used for tag in image.tags}

    by_hand, named, running = (publish(name, 0) for name in ("by-hand", "named", "running"))
    unused = [publish(name, 8) for name in ("old", "older")]
    large, too_large = publish("large", 15), publish("too-large", 30)
    with a_fleet() as fleet, site.on_small_disk(site.directory / "crowded", "50m") as socket:
        with Engine(socket) as engine:
            list(engine.pull(by_hand))
        fleet.server()
        fleet.agent("docked", "--engine", f"unix:{socket}", "--capacity", "2")
        try:
            assert apply("template", {"images": [named]}).code == 0
            for image in (named, *unused, running, large):
                result = deploy(image)
                assert result.code == 0, result.err
                until(in_use, lambda tags, image=image: tags == {image})  # the previous container lingers briefly
            assert stored() == {by_hand, named, running, large}
            assert "the container engine's disk is full" in deploy(too_large).err
            assert stored() == {by_hand, named, large}
        finally:
            fleet.rmctl("delete", "bundle/shop", "--yes", "--wait")
