"""Data outside named volumes stays with its service, on real agents and container engines."""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.container_engine import running_docker
from tests.support.container_nodes import IMAGE, ContainerNode
from tests.support.database_site import IMAGE as IMAGE_WITH_VOLUME
from tests.support.database_site import VOLUME_PROGRAMS, DatabaseSite, a_database_site
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS, "root"), pytest.mark.timeout(300)]
night = pytest.mark.night
JOB = "job/shop/db"
SERVE = "trap '{on_stop}; exit' TERM INT; while [ ! -e /dev/shm/crash ]; do sleep 0.1; done; exit 1"


@pytest.fixture
def site() -> Iterator[DatabaseSite]:
    with a_database_site() as site:
        site.server()
        yield site


@pytest.fixture
def engines(site: DatabaseSite, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give the nodes Docker instead of Podman, if `./dev night engines` asks for it."""
    with ExitStack() as stack:
        for name in "ab" if (store := os.environ.get("RMCTL_DOCKER_STORE")) else "":
            docker = running_docker(tmp_path_factory.mktemp("docker"), containerd_store=store == "containerd")
            site.hosts[name] = ContainerNode("127.0.0.1", stack.enter_context(docker), 0, "", os.environ)
            site.hosts[name].load_into_docker()
        yield
        site.end()


def an_entry(image: str, volumes: dict[str, str], on_stop: str = ":") -> dict[str, Any]:
    command = ["/bin/sh", "-c", SERVE.format(on_stop=on_stop)]
    container = {"volumes": volumes, "network": "host"}
    return {"jobName": "db", "image": image, "command": command, "container": container}


def deploy(site: DatabaseSite, image: str, volumes: dict[str, str], on_stop: str = ":", **fields: Any) -> None:
    spec = {"jobs": [an_entry(image, volumes, on_stop) | fields]}
    site.apply({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}, "--wait")


def shell(site: DatabaseSite, script: str) -> str:
    until(lambda: site.status(JOB), lambda status: status["phase"] == "running" and status.get("readyAt"))
    return site.ok("exec", "shop/db", "--", "/bin/sh", "-c", script).strip()


def read(site: DatabaseSite, path: str) -> tuple[str, str]:
    """Return the file's content, and the job's node."""
    return shell(site, f'echo "$(/bin/busybox cat {path})"'), site.status(JOB)["node"]


def crash(site: DatabaseSite) -> None:
    before = site.status(JOB)["instanceId"]
    site.rmctl("exec", "shop/db", "--", "/bin/sh", "-c", ": >/dev/shm/crash")
    until(lambda: site.status(JOB), lambda status: status.get("instanceId") not in (None, before))


def await_obstacle(site: DatabaseSite) -> str:
    site.ok("drain", "a", "--no-wait")
    jobs = until(lambda: site.status("drain/a").get("jobs"), lambda jobs: jobs and jobs[0].get("obstacle") == "Pinned")
    return str(jobs[0]["reason"])


@pytest.mark.usefixtures("engines")
def test_a_host_directory_ties_a_service_to_its_node(site: DatabaseSite) -> None:
    site.agent("a", *site.flags, host=site.hosts.get("a"))
    deploy(site, IMAGE, {"/data": f"{site.backups}/db"})
    site.agent("b", *site.flags, host=site.hosts.get("b"))
    assert f"is pinned to a by its host directory {site.backups}/db; add :ro" in await_obstacle(site)
    site.ok("stop", "shop/db", "--now")
    until(lambda: site.status(JOB)["phase"], lambda phase: phase == "dormant")
    site.ok("start", "shop/db")
    until(lambda: site.rmctl("why", JOB).out, lambda why: "which holds its host directory" in why)
    site.ok("uncordon", "a")
    assert read(site, "/dev/null") == ("", "a")
    site.cut_off("a")
    assert "the directories of job/shop/primary/db" in site.ok("node", "lost", "a", "--reason", "test")
    until(lambda: site.status(JOB).get("node"), lambda node: node == "b")


@night
@pytest.mark.usefixtures("engines")
def test_a_socket_a_file_and_a_directory_that_is_read_only_or_in_memory_tie_nothing(site: DatabaseSite) -> None:
    (site.backups / "file").touch()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(site.backups / "socket"))
    flags = (*site.flags, f"--share={site.backups}/socket", "--share=/dev/shm")
    site.agent("a", *flags, host=site.hosts.get("a"))
    volumes = {f"/{name}": f"{site.backups}/{name}" for name in ("file", "socket")}
    deploy(site, IMAGE, volumes | {"/read": f"{site.backups}/read:ro", "/memory": "/dev/shm"})
    site.agent("b", *flags, host=site.hosts.get("b"))
    site.ok("drain", "a")
    assert read(site, "/file") == ("", "b")


@night
@pytest.mark.usefixtures("engines")
def test_a_service_with_a_host_directory_outwaits_a_silent_node(site: DatabaseSite) -> None:
    """A service without one is the witness that the node has been silent for long enough."""
    site.agent("a", *site.flags, host=site.hosts.get("a"))
    site.ok("patch", "pool/default", "-p", json.dumps({"spec": {"disconnect": {"silentSeconds": 6, "lostSeconds": 8}}}))
    jobs = [an_entry(IMAGE, {"/data": f"{site.backups}/db"}), an_entry(IMAGE, {}) | {"jobName": "web"}]
    site.apply(a_document("bundle", "shop", {"jobs": jobs}), "--wait")
    instance = site.status(JOB)["instanceId"]
    site.agent("b", *site.flags, host=site.hosts.get("b"))
    site.cut_off("a")
    until(lambda: site.status("job/shop/web"), lambda web: (web.get("node"), web["phase"]) == ("b", "running"))
    assert site.status(JOB).get("node") != "b"
    site.restart_agent("a", *site.flags)
    assert (read(site, "/dev/null")[1], site.status(JOB)["instanceId"]) == ("a", instance)


@night
@pytest.mark.parametrize(
    ("entry", "bundle"),
    [({}, {"resiliencePolicy": {}}), ({"tasks": 1000, "count": 1, "command": ["sleep", "1"]}, {})],
    ids=["backup replica", "array"],
)
def test_a_host_directory_does_not_tie_work_that_is_meant_to_move(site: DatabaseSite, entry, bundle) -> None:
    site.agent("a", *site.flags)
    jobs = [an_entry(IMAGE, {"/data": f"{site.backups}/db"}) | entry]
    site.apply(a_document("bundle", "shop", {"jobs": jobs} | bundle))
    until(lambda: site.hosts["a"].podman("ps", "--filter=label=rmctl.job", "--quiet"))
    site.agent("b", *site.flags)
    site.ok("drain", "a")
    until(lambda: site.hosts["b"].podman("ps", "--filter=label=rmctl.job", "--quiet"))


def test_a_file_that_is_written_to_an_images_volume_at_the_stop_is_not_left_behind(site: DatabaseSite) -> None:
    site.add_node("a")
    deploy(site, IMAGE_WITH_VOLUME, {}, on_stop="echo saved >>/cache/dump")
    site.add_node("b")
    assert "is pinned to a by its data in /cache; use --move-volumes" in await_obstacle(site)
    assert read(site, "/cache/dump") == ("saved", "a")


@night
def test_a_file_in_an_images_volume_survives_a_restart_an_update_a_crash_and_a_drain(site: DatabaseSite) -> None:
    site.add_node("a")
    deploy(site, IMAGE_WITH_VOLUME, {})
    site.add_node("b")
    site.ok("drain", "a")
    site.ok("uncordon", "a")
    shell(site, "echo kept >/cache/file")
    crash(site)
    assert read(site, "/cache/file") == ("kept", "b")
    site.ok("restart", "shop", "--wait")
    deploy(site, IMAGE_WITH_VOLUME, {}, env={"VERSION": "2"})
    assert read(site, "/cache/file") == ("kept", "b")
    site.ok("drain", "b", "--move-volumes")
    assert read(site, "/cache/file") == ("kept", "a")


def test_a_new_volume_is_mounted_over_an_images_volume_only_once_it_has_the_files(site: DatabaseSite) -> None:
    site.add_node("a")
    deploy(site, IMAGE_WITH_VOLUME, {})
    shell(site, "echo kept >/cache/file")
    until(lambda: site.status(JOB).get("undeclaredData"))
    patch = {"spec": {"jobs": [an_entry(IMAGE_WITH_VOLUME, {"/cache": "pg"})]}}
    refused = site.rmctl("patch", "bundle/shop", "-p", json.dumps(patch))
    assert 'mounting "pg" would hide them' in refused.err
    recipe, start, _consent = re.findall("`rmctl (.*?)`", refused.err)
    *steps, export, fill = map(shlex.split, re.split(r" (?:&&|\|) rmctl ", recipe))
    for step in steps:
        site.ok(*step)
    assert site.piped(*fill, data=site.piped(*export).stdout).returncode == 0
    assert "VOLUME" not in site.ok("patch", "bundle/shop", "-p", json.dumps(patch))
    site.ok(*shlex.split(start))
    assert read(site, "/cache/file") == ("kept", "a")
    assert site.status("volume/shop/primary/db/pg")["state"] == "InUse"


def apply_compose(site: DatabaseSite, directory: Path, image: str = IMAGE) -> str:
    service = {"image": image, "user": "0", "command": ["sh", "-c", SERVE.format(on_stop=":")]}
    services = {"db": service | {"volumes": ["./state:/app/state"]}}
    (directory / "compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))
    return site.ok("apply", "-f", str(directory / "compose.yaml"), "--wait")


def test_a_change_to_a_mounted_file_is_kept_until_its_source_changes(site: DatabaseSite, tmp_path: Path) -> None:
    site.agent("a", *site.flags)
    (tmp_path / "state").write_text("first")
    assert "warning" not in apply_compose(site, tmp_path).lower()
    shell(site, "echo changed >/app/state")
    site.ok("restart", "shop", "--wait")
    assert read(site, "/app/state") == ("changed", "a")
    (tmp_path / "state").write_text("second")
    apply_compose(site, tmp_path)
    assert read(site, "/app/state") == ("second", "a")
    (volume,) = json.loads(site.ok("get", "volumes", "-o", "json"))["items"]
    assert [copy["state"] for copy in volume["status"]["copies"]] == ["retired"]
    listed = site.ok("get", "volumes")
    assert "changes to the file /app/state; holds no changes; its job starts with the file's source" in listed
    assert "Changed file" in site.ok("describe", "volume", volume["metadata"]["name"])


@night
def test_a_binary_file_survives_a_new_image_a_crash_and_a_move_once_it_has_changed(
    site: DatabaseSite, tmp_path: Path
) -> None:
    site.agent("a", *site.flags)
    (tmp_path / "state").write_bytes(b"SQLite format 3\0")
    apply_compose(site, tmp_path)
    site.agent("b", *site.flags)
    site.ok("drain", "a")
    site.ok("uncordon", "a")
    assert json.loads(site.ok("get", "volumes", "-o", "json"))["items"] == []
    shell(site, "echo changed >/app/state")
    for host in site.hosts.values():
        host.podman("tag", IMAGE, "docker.io/library/busybox:2")
    apply_compose(site, tmp_path, "busybox:2")
    assert read(site, "/app/state") == ("changed", "b")
    crash(site)
    shell(site, "echo again >>/app/state")
    site.ok("migrate", "shop/db")
    assert read(site, "/app/state") == ("changed\nagain", "a")
    site.ok("restart", "shop", "--wait")
    assert read(site, "/app/state") == ("changed\nagain", "a")


@night
def test_down_and_up_keeps_an_images_volume_and_a_changed_file(site: DatabaseSite, tmp_path: Path) -> None:
    site.add_node("a")
    (tmp_path / "state").write_text("first")
    apply_compose(site, tmp_path, IMAGE_WITH_VOLUME)
    shell(site, "echo changed >/app/state && echo kept >/cache/file")
    for source, expected in (("first", "changed"), ("second", "second")):
        site.ok("delete", "bundle/shop")
        (tmp_path / "state").write_text(source)
        apply_compose(site, tmp_path, IMAGE_WITH_VOLUME)
        assert read(site, "/app/state /cache/file")[0].replace("\n", "") == f"{expected}kept"
    shell(site, "echo again >/app/state")
    site.ok("restart", "shop", "--wait")
    assert read(site, "/app/state") == ("again", "a")
