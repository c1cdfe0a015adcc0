"""On a real agent and engine, a volume outlives its member and its bundle, unless the manifest says otherwise."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS, Site, running_docker
from tests.support.fleet import Fleet, a_fleet

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
DOCKER_STORE = os.environ.get("RMCTL_DOCKER_STORE") or None
CACHE = pytest.param({"persistentVolumes": False}, "", marks=pytest.mark.night)


@pytest.fixture
def engine(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if DOCKER_STORE is None:
        yield site.socket
        return
    with running_docker(tmp_path_factory.mktemp("docker"), containerd_store=DOCKER_STORE == "containerd") as socket:
        yield socket


@pytest.fixture
def fleet(engine: Path) -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("a", "--engine", f"unix:{engine}")
        yield fleet


def prune(site: Site, engine: Path) -> None:
    """Do what a nightly cleanup of the engine does."""
    if DOCKER_STORE is None:
        site.podman("system", "prune", "--volumes", "--force")
        return
    for command in (["volume", "prune", "--all"], ["system", "prune", "--volumes"]):
        subprocess.run(["docker", "--host", f"unix://{engine}", *command, "--force"], check=True)


@pytest.mark.parametrize(("fields", "expected"), [({}, "orders\n"), CACHE], ids=["default", "cache"])
def test_data_returns_after_a_scale_down_a_deletion_and_a_prune(fleet, site, engine, fields, expected) -> None:
    def ok(*args: str, stdin: str = "") -> str:
        result = fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result
        return result.out

    def apply(count: int) -> None:
        entry = {
            "jobName": "db",
            "count": count,
            "image": f"{site.registry}/shell:1",
            "command": ["sh", "-c", "trap exit TERM; busybox sleep 1000 & wait"],
            "container": {"volumes": {"/data": "db_data"}},
            "requirements": {"requiredCapacity": 0.1},
        }
        spec = {"jobs": [entry], **fields}
        manifest = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}
        ok("apply", "-f", "-", "--wait", stdin=json.dumps(manifest))

    apply(2)
    for job in ("shop/primary/db", "shop/primary/db-2"):
        ok("exec", job, "--", "sh", "-c", "echo 42 >/data/orders")
    apply(1)
    ok("wait", "job/shop/primary/db-2", "--for=delete")
    apply(2)
    assert ok("exec", "shop/primary/db-2", "--", "busybox", "ls", "/data") == expected
    ok("delete", "bundle/shop")
    prune(site, engine)
    apply(1)
    assert ok("exec", "shop/primary/db", "--", "busybox", "ls", "/data") == expected
