"""Applying a compose file respects what is deployed, such as its volumes."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.resources.version import MIN_VERSION
from tests.compatibility.releases import output, released
from tests.fixtures.compose_server import served_compose_project  # noqa: F401
from tests.support.compose_project import Shop, write
from tests.support.fleet import a_fleet
from tests.support.stored_volumes import put_volume

APPLY = "apply -f compose.yaml"
FILE = """\
services:
  db: {image: db, restart: "on-failure:50", healthcheck: {test: check}, cpus: 0.5, pids_limit: 8}
  web: {image: web, depends_on: [db], deploy: {restart_policy: {delay: 5s}}}
"""


@pytest.mark.parametrize("keys", ["cpus: 0.5", "pids_limit: 8", ""])
def test_plan_shows_the_restart_of_a_service_that_an_early_release_converted(shop: Shop, keys: str) -> None:
    """0.3.0 ignored the limits, and 0.4.0 reserved 0.1 vCPU."""
    early = "" if keys else "deploy: {resources: {reservations: {cpus: '0.1'}}}"
    write("compose.yaml", f"services: {{web: {{image: web, {early}}}}}")
    shop.rmctl(APPLY)
    shop.start_jobs()
    write("compose.yaml", f"services: {{web: {{image: web, {keys}}}}}")
    assert shop.rmctl("plan -f compose.yaml").out == "bundle/shop would change\nrestarts: shop/primary/web\n"
    assert shop.rmctl(APPLY).out == "bundle/shop configured\nrestarts: shop/primary/web\n"
    assert shop.rmctl(APPLY).out == "bundle/shop unchanged\n"


@pytest.mark.slow
def test_a_service_that_the_oldest_supported_release_deployed_is_unchanged(shop: Shop) -> None:
    write("compose.yaml", FILE)
    with a_fleet() as current, released(MIN_VERSION, current) as old:
        old.cwd = Path.cwd()
        output(old, "--server", f"unix:{shop.server.store.directory.parent}/rmctl.sock", *APPLY.split())
    assert shop.rmctl("diff -f compose.yaml").code == 0
    assert shop.rmctl(APPLY).out == "bundle/shop unchanged\n"


@pytest.mark.parametrize("appears", ["data/README", "data/app.env"])
def test_a_volume_stays_one_whatever_appears_in_its_directory(shop: Shop, appears: str) -> None:
    optional = "env_file: [{path: data/app.env, required: false}]"
    write("compose.yaml", f"services: {{db: {{image: db, volumes: ['./data:/data'], {optional}}}}}")
    shop.rmctl(APPLY)
    write(appears, "# note\n")
    result = shop.rmctl(APPLY)
    assert result.out == "bundle/shop unchanged\n"
    assert result.err.count("warning") == 1


def test_a_deleted_project_finds_its_volume_again(shop: Shop) -> None:
    write("compose.yaml", "services: {db: {image: db, volumes: ['./data:/data']}}")
    write("data/README", "note")
    put_volume(shop.server, "shop.primary.data")
    shop.rmctl(APPLY)
    assert shop.spec()["jobs"][0]["container"] == {"volumes": {"/data": "data"}}


def test_a_file_replaces_the_volume_that_stood_in_for_it(shop: Shop) -> None:
    write("compose.yaml", "services: {db: {image: db, volumes: ['./db.conf:/db.conf']}}")
    shop.rmctl(APPLY)
    write("db.conf", "a")
    shop.rmctl(APPLY)
    assert list(shop.spec()["jobs"][0]["files"]) == ["/db.conf"]


def test_a_warning_is_printed_once_with_its_services(shop: Shop) -> None:
    keys = "image: {0}, build: ., logging: {{driver: a}}, volumes: ['/srv/{0}:/a', './{0}:/b', './data:/c']"
    write("compose.yaml", "services:\n" + "".join(f"  {name}: {{{keys.format(name)}}}\n" for name in "abc"))
    write("data/app.db", "rows")
    *lines, builds = shop.rmctl("validate -f compose.yaml").err.splitlines()
    assert builds == 'shop: `apply --build` would build a from ".", b from ".", c from "."'
    assert len(lines) == 5
    assert all("compose.yaml:2: services.{a,b,c}." in line for line in lines)
    assert any('"/srv/a", "/srv/b", "/srv/c"' in line for line in lines)


def test_only_a_mount_may_send_a_file_from_above_the_project(shop: Shop) -> None:
    write("../files/db.conf", "a")
    write("compose.yaml", "services: {db: {image: db, volumes: ['../files/db.conf:/db.conf:ro']}}")
    assert "its content is sent to the server" in shop.rmctl(APPLY).err
    assert list(shop.spec()["jobs"][0]["files"]) == ["/db.conf"]
    for keys in ("volumes: ['../files:/a']", "x-rmctl: {files: {/a: {from: ../files/db.conf}}}"):
        write("compose.yaml", f"services: {{db: {{image: db, {keys}}}}}")
        assert shop.rmctl(APPLY).code == 2
