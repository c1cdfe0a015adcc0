"""Where data is placed and how long it keeps an instance, with real agents and an engine as the instances."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qs

import pytest

from tests.compatibility.releases import output
from tests.support import container_engine
from tests.support.cloud_servers import boot, launches, server_of
from tests.support.cloud_sites import Ec2
from tests.support.cloud_stage import SeededClock
from tests.support.container_engine import CONTAINER_PROGRAMS, Site
from tests.support.elastic_fleet import a_tier
from tests.support.elastic_pool import get
from tests.support.fleet import Fleet
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*CONTAINER_PROGRAMS), pytest.mark.night, pytest.mark.timeout(300)]
site = container_engine.site
SERVE = "trap exit TERM; echo 1 >/data/file; busybox sleep 1000 & wait"
PREVIEW = """
from rmctl import Spec, resource_manager

class PreviewSpec(Spec):
    bundle: dict = {}

@resource_manager("preview", spec=PreviewSpec)
def reconcile(ctx, preview):
    if preview.spec.bundle:
        ctx.own("bundle", "shop", preview.spec.bundle)
    ctx.prune("bundle", with_data=True)
    return ctx.settled()
"""


class Cloud:
    """A pool of spot and on-demand instances, which boot when a test asks them to."""

    def __init__(self, fleet: Fleet, ec2: Ec2, site: Site) -> None:
        self.fleet, self.ec2, self.site = fleet, ec2, site
        self.booted = 0
        tiers = [a_tier(launchMode="spot", idleSeconds=1), a_tier("od", idleSeconds=1)]
        self.apply("pool", "local", {"tiers": tiers})

    def apply(self, kind: str, name: str, spec: dict[str, Any]) -> None:
        output(self.fleet, "apply", "-f", "-", stdin=json.dumps(a_document(kind, name, spec)))

    def bundle(self, source: str = "data", script: str = SERVE, **fields: Any) -> dict[str, Any]:
        container = {"volumes": {"/data": source}}
        entry = {"jobName": "db", "image": f"{self.site.registry}/shell:1", "command": ["sh", "-c", script]}
        return {"pool": "local", "jobs": [entry | {"container": container} | fields]}

    def boot(self, *flags: str) -> str:
        """Boot the next instance, and return its node."""
        user_data = until(lambda: launches(self.ec2)[self.booted :])[0]
        self.booted += 1
        return boot(self.fleet, user_data, "--no-gpus", f"--engine=unix:{self.site.socket}", *flags)

    def list_markets(self) -> list[str]:
        bodies = [parse_qs(body.decode()) for action, body in self.ec2.requests if action == "RunInstances"]
        return [body.get("InstanceMarketOptions.MarketType", ["on-demand"])[0] for body in bodies]

    def await_job(self, node: str, phase: str = "running") -> None:
        until(lambda: get(self.fleet, "job/shop/db")["status"], lambda s: (s.get("node"), s["phase"]) == (node, phase))

    def await_release(self) -> None:
        until(lambda: not self.ec2.world.live_instances)
        volumes = json.loads(output(self.fleet, "get", "volumes", "-o", "json"))["items"]
        copies = [copy for volume in volumes for copy in volume["status"].get("copies", ())]
        assert [copy for copy in copies if "expiresAt" not in copy] == []


@pytest.fixture
def cloud(site: Site, tmp_path, monkeypatch) -> Iterator[Cloud]:
    (definitions := tmp_path / ".rm/resource-managers").mkdir(parents=True)
    (definitions / "preview.resource_manager.py").write_text(PREVIEW)
    monkeypatch.chdir(tmp_path)
    ec2 = Ec2(SeededClock())
    with server_of(ec2) as fleet:
        yield Cloud(fleet, ec2, site)


@pytest.mark.parametrize(
    ("entry", "bundle", "market"),
    [({}, {}, "on-demand"), ({}, {"persistentVolumes": False}, "spot"), ({"container": {}}, {}, "spot")],
    ids=["volume", "cache", "no volume"],
)
def test_only_a_persistent_volume_avoids_spot(cloud: Cloud, entry, bundle, market) -> None:
    cloud.apply("bundle", "shop", cloud.bundle(**entry) | bundle)
    cloud.await_job(cloud.boot())
    assert cloud.list_markets() == [market]


def test_a_bundle_that_deletes_itself_releases_its_instance(cloud: Cloud) -> None:
    cloud.apply("bundle", "shop", cloud.bundle(script="echo 1 >/data/file") | {"deleteAfterSeconds": 1})
    cloud.boot()
    cloud.await_release()


def test_a_finished_training_is_a_problem_until_its_deletion_releases_the_instance(cloud: Cloud) -> None:
    cloud.apply("bundle", "shop", cloud.bundle(script="echo 1 >/data/file", runToCompletion=True))
    node = cloud.boot()
    until(lambda: cloud.fleet.rmctl("get", "nodes", "--problems").out, lambda out: "no job uses" in out and node in out)
    output(cloud.fleet, "delete", "bundle/shop")
    cloud.await_release()


def test_a_preview_that_is_pruned_with_its_data_releases_its_instance(cloud: Cloud) -> None:
    until(lambda: cloud.fleet.rmctl("get", "preview").code == 0)
    cloud.apply("preview", "shop", {"bundle": cloud.bundle()})
    cloud.await_job(cloud.boot())
    cloud.apply("preview", "shop", {"bundle": {}})
    cloud.await_release()


def test_a_host_directory_holds_no_job_on_a_launched_instance(cloud: Cloud, tmp_path) -> None:
    cloud.apply("bundle", "shop", cloud.bundle(str(tmp_path)))
    first = cloud.boot(f"--share={tmp_path}")
    cloud.await_job(first)
    output(cloud.fleet, "drain", first, "--no-wait")
    cloud.await_job(cloud.boot(f"--share={tmp_path}"))
    until(lambda: len(cloud.ec2.world.live_instances) == 1)
