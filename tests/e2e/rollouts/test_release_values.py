"""A compose file's variables belong to its release, with a real server, an agent and Podman."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.compatibility.releases import PREVIOUS, released
from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS, Site
from tests.support.fleet import Fleet, a_fleet
from tests.support.stores import ON_POSTGRES
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*CONTAINER_PROGRAMS)
site = container_engine.site
COMPOSE = """\
name: shop
services:
  web:
    image: IMAGE
    network_mode: host
    restart: always
    command: [sh, -c, "trap exit TERM; [ $$MODE != bad ] || exit 1; while :; do busybox sleep 0.2; done"]
    healthcheck: {test: "[ $$MODE != bad ]", interval: 1s}
    env_file: app.env
    environment: {RELEASE: "${TAG}"}
    deploy: {replicas: 2}
    x-rmctl: {requirements: {requiredCapacity: 0.1}}
"""
MEMBERS = ("job/shop/primary/web", "job/shop/primary/web-2")
APPLY = "apply -f compose.yaml --wait"


class Project:
    def __init__(self, fleet: Fleet, directory: Path) -> None:
        self.fleet, self.directory = fleet, directory

    def write(self, tag: str, mode: str = "good", login: str = "first-password") -> None:
        (self.directory / ".env").write_text(f"TAG={tag}\n")
        (self.directory / "app.env").write_text(f"MODE={mode}\nDATABASE_URL=postgres://shop:{login}@db/shop\n")

    def run(self, line: str, code: int = 0, stdin: str = "") -> str:
        result = self.fleet.rmctl(*line.split(), stdin=stdin)
        assert result.code == code, result.out + result.err
        return result.out + result.err

    def run_as(self, role: str, line: str, code: int = 0) -> str:
        address = self.run("server status -o jsonpath={.listeners[1]}").strip()
        token = self.fleet.rmctl("config", "token", role, "--role", role).out.strip()
        with patch.dict(self.fleet.environment, {"RMCTL_SERVER": address, "RMCTL_TOKEN": token}):
            return self.run(line, code)

    def status(self, job: str, field: str) -> str:
        return self.run(f"get {job} -o jsonpath={{.status.{field}}}").strip()

    def values(self, job: str) -> tuple[str, str, str]:
        """Return the release, mode and password that the job's process has."""
        shown = self.fleet.rmctl("exec", job, "--", "sh", "-c", "echo $RELEASE $MODE ${DATABASE_URL#*shop:}")
        release, mode, rest = shown.out.split()
        return release, mode, rest.partition("@")[0]

    def all_values(self) -> set[tuple[str, str, str]]:
        return set(map(self.values, MEMBERS))

    def crash(self, job: str) -> None:
        attempt = self.status(job, "attempt")
        os.kill(int(self.status(job, "pid")), signal.SIGKILL)
        until(lambda: self.status(job, "attempt") != attempt)
        self.run(f"wait {job}")

    def stale_jobs(self) -> list[str]:
        items = json.loads(self.run("secret list -o json"))["items"]
        return [job for item in items for job in item.get("oldValueIn", ())]

    def files_with(self, text: str) -> list[Path]:
        files = (path for path in self.fleet.directory.rglob("*") if path.is_file())
        return [path for path in files if text.encode() in path.read_bytes()]


@pytest.fixture
def shop(site: Site, tmp_path: Path) -> Iterator[Project]:
    with a_fleet() as fleet:
        fleet.server("--http", "127.0.0.1:0")
        fleet.agent("docked", "--engine", f"unix:{site.socket}", "--capacity", "2")
        fleet.cwd = tmp_path
        (tmp_path / "compose.yaml").write_text(COMPOSE.replace("IMAGE", f"{site.registry}/shell:1"))
        project = Project(fleet, tmp_path)
        project.write("v1")
        project.run(APPLY)
        yield project


def test_a_failed_release_leaves_the_old_values_in_place_until_they_are_set_by_hand(shop: Project) -> None:
    shop.write("v2", "bad", "second-password")
    shop.run(APPLY, 8)
    shop.crash(MEMBERS[1])
    assert shop.values(MEMBERS[1]) == ("v1", "good", "first-password")

    assert "keeps" not in shop.run("undo bundle/shop --wait")
    assert shop.all_values() == {("v1", "good", "first-password")}
    assert "@" not in shop.run("secret list")
    assert shop.stale_jobs() == []
    assert shop.run("diff -f compose.yaml", 1).startswith(
        "bundle/shop: DATABASE_URL changed\nbundle/shop: MODE changed\nbundle/shop: RELEASE changed\n"
    )
    assert "DATABASE_URL changed, MODE changed, RELEASE changed" in shop.run("history bundle/shop")

    # This is already the key's current value, but no job has it.
    shop.run("secret set shop-compose web.DATABASE_URL", stdin="postgres://shop:second-password@db/shop")
    assert shop.files_with("first-password") == []
    assert shop.stale_jobs() == list(MEMBERS)
    shop.crash(MEMBERS[0])
    assert shop.values(MEMBERS[0]) == ("v1", "good", "second-password")
    assert shop.stale_jobs() == [MEMBERS[1]]


@pytest.mark.night
def test_a_deployer_changes_settings_and_an_automatic_undo_restores_them(shop: Project) -> None:
    shop.write("second-release")
    shop.run_as("deployer", APPLY)
    shop.write("third-release", "bad")
    shop.run(f"{APPLY} --undo-on-failure", 8)
    shop.run("wait bundle/shop")
    assert shop.all_values() == {("second-release", "good", "first-password")}
    seen = shop.run_as("viewer", "history bundle/shop -o json")
    assert "second-release" not in seen
    assert "first-password" not in seen


@pytest.mark.night
def test_a_finished_rotation_stands(shop: Project) -> None:
    shop.write("v2", login="second-password")
    assert "it has a different value for web.DATABASE_URL" in shop.run_as("deployer", APPLY, 3)
    shop.run(APPLY)
    assert "keeps the newer value of web.DATABASE_URL" in shop.run("undo bundle/shop --wait")
    assert shop.all_values() == {("v1", "good", "second-password")}
    until(lambda: not shop.files_with("first-password"), timeout=90)

    shop.run("secret delete shop-compose web.RELEASE --force --reason leaked")
    assert "web.RELEASE" not in shop.run("secret list")
    if not ON_POSTGRES:  # there, the values are encrypted rows
        assert "web.RELEASE" not in (shop.fleet.directory / "secrets/default/shop-compose.json").read_text()


@pytest.mark.night
def test_an_upgrade_restarts_nothing_and_the_values_that_it_finds_can_be_restored(site: Site, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(COMPOSE.replace("IMAGE", f"{site.registry}/shell:1"))
    with a_fleet() as fleet:
        fleet.cwd = tmp_path
        with released(PREVIOUS, fleet) as previous:
            server, before = previous.server(), Project(previous, tmp_path)
            fleet.nodes.append("docked")
            previous.agent("docked", "--engine", f"unix:{site.socket}", "--capacity", "2")
            before.write("v1")
            before.run(APPLY)
            instances = [before.status(job, "instanceId") for job in MEMBERS]
            server.popen.terminate()
            server.popen.wait()
            fleet.server()
            shop = Project(fleet, tmp_path)
            shop.run("wait node/docked")
            assert shop.run(APPLY).startswith("bundle/shop unchanged\n")
            assert [shop.status(job, "instanceId") for job in MEMBERS] == instances
            shop.write("v2")
            shop.run(APPLY)
            shop.run("undo bundle/shop --wait")
            assert shop.all_values() == {("v1", "good", "first-password")}
