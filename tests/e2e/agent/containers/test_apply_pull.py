"""`rmctl apply --pull` end to end, with Podman and a registry."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support import container_engine
from tests.support.cli_runs import CliResult
from tests.support.container_engine import CONTAINER_PROGRAMS, PASSWORD, USER, Site
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
SERVE = ["sh", "-c", "trap exit TERM; while :; do busybox sleep 1; done"]


@pytest.fixture
def fleet(site: Site) -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("docked", "--engine", f"unix:{site.socket}", "--capacity", "2")
        yield fleet


def entry(name: str, image: str, **fields: Any) -> dict[str, Any]:
    return {"jobName": name, "image": image, "command": SERVE, "requirements": {"requiredCapacity": 0.1}} | fields


def apply(fleet: Fleet, jobs: list[dict[str, Any]], *flags: str, code: int = 0) -> CliResult:
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": {"jobs": jobs}}
    result = fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "90s", *flags, stdin=json.dumps(bundle))
    assert result.code == code, result.out + result.err
    return result


def instances(fleet: Fleet) -> dict[str, str]:
    jobs = json.loads(fleet.rmctl("get", "jobs", "-o", "json").out)["items"]
    return {job["spec"]["jobName"]: job["status"].get("instanceId") or job["status"]["runFingerprint"] for job in jobs}


def version(fleet: Fleet, job: str = "web") -> str:
    return fleet.rmctl("exec", f"shop/{job}", "--", "busybox", "cat", "/version").out


def push_elsewhere(site: Site, image: str, text: str) -> None:
    """Move a tag in the registry, and leave the node's copy as it is, although the two share an engine here."""
    site.push_shell(f"{image}-next", text)
    site.podman("pull", "--quiet", "--creds", f"{USER}:{PASSWORD}", f"{image}-next")
    site.podman("push", "--creds", f"{USER}:{PASSWORD}", f"{image}-next", image)
    site.podman("rmi", f"{image}-next")


def test_only_a_moved_tag_is_rolled_out_and_an_undo_brings_the_old_image_back(fleet: Fleet, site: Site) -> None:
    site.push_shell(image := f"{site.registry}/app:latest", "one")
    jobs = [entry("web", image), entry("db", f"{site.registry}/shell:1")]
    apply(fleet, jobs)
    first = instances(fleet)

    push_elsewhere(site, image, "two")
    assert "shell:1 is up to date" in apply(fleet, jobs, "--pull").err
    second = instances(fleet)
    assert (version(fleet), second["db"]) == ("two", first["db"])
    assert ["unchanged" in apply(fleet, jobs, *flags).out for flags in ((), ("--pull",))] == [True, True]
    assert instances(fleet) == second

    assert fleet.rmctl("undo", "bundle/shop", "--wait").code == 0
    assert "unchanged" in apply(fleet, jobs).out
    assert (version(fleet), instances(fleet)["db"]) == ("one", first["db"])


@pytest.mark.night
def test_a_pull_joins_other_changes_and_repeats_no_finished_job(fleet: Fleet, site: Site) -> None:
    site.push_shell(image := f"{site.private}/app:latest", "one")
    assert fleet.rmctl("secret", "set", "registry", "login", stdin=f"{USER}:{PASSWORD}").code == 0
    login = {"login": {"secret": "registry", "key": "login"}, "pull": "always"}
    init = entry("init", f"{site.registry}/shell:1", command=["sh", "-c", ":"], runToCompletion=True)
    web = entry("web", image, container=login, count=2, after={"init": "completed"})
    apply(fleet, [init, web])
    first = instances(fleet)

    push_elsewhere(site, image, "two")
    apply(fleet, [init, web | {"env": {"A": "1"}}], "--pull")
    assert ([version(fleet, job) for job in ("web", "web-2")], instances(fleet)["init"]) == (["two"] * 2, first["init"])

    push_elsewhere(site, image, "three")
    assert fleet.rmctl("restart", "bundle/shop").code == 0
    until(lambda: [version(fleet, job) for job in ("web", "web-2")], lambda versions: versions == ["three"] * 2)
    apply(fleet, [init, web])
    assert version(fleet) == "three"


@pytest.mark.night
def test_nothing_is_applied_unless_every_image_can_be_pulled(fleet: Fleet, site: Site) -> None:
    web = entry("web", f"{site.registry}/shell:1")
    apply(fleet, [web], "--pull")
    changed = [web | {"env": {"A": "1"}}, entry("db", f"{site.registry}/missing:1")]
    assert "missing:1: image not found in the registry" in apply(fleet, changed, "--pull", code=3).err

    fleet.agents["docked"].popen.kill()
    until(lambda: apply(fleet, changed, "--pull", code=3).err, lambda err: "rmctl why node/docked" in err)
    assert fleet.rmctl("get", "bundle/shop", "-o", "jsonpath={.metadata.generation}").out.strip() == "1"
