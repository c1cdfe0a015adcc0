"""Applying a compose file respects what is deployed: its volumes, and the values that 0.4.0 gave its services."""

from __future__ import annotations

import json
from typing import Any

import pytest

from rmctl.resources.conditions import condition
from tests.fixtures.compose_server import served_compose_project  # noqa: F401
from tests.support.compose_project import Shop, write
from tests.support.stored_volumes import put_volume

APPLY = "apply -f compose.yaml"
FILE = """\
services:
  db: {{image: db, restart: "on-failure:50", environment: [DB_PASSWORD], volumes: ["./db.conf:/db.conf:ro"], {db}}}
  web: {{image: web, depends_on: [db], deploy: {{restart_policy: {{delay: 5s}}}}, volumes: ["./site:/s:ro"], {web}}}
"""
OLD = {"requiredCapacity": 0.1, "essential": False}
CHECK = "healthcheck: {test: check}"


def apply(shop: Shop, db: str = "", web: str = "") -> list[Any]:
    write("compose.yaml", FILE.format(db=db, web=web))
    result = shop.rmctl(APPLY)
    assert result.code == 0, result
    return list(shop.spec()["jobs"])


def deploy_as_released(shop: Shop, db: str = "") -> list[Any]:
    write("db.conf", "a")
    write("site/index.html", "a")
    jobs = apply(shop, db)
    jobs[0].pop("unhealthyAfterSeconds", None)
    jobs[0]["requirements"] = OLD | {"onRuntimeFailure": "avoidSpare"}
    jobs[1].pop("restartOn", None)
    jobs[1] |= {"requirements": OLD, "after": {"db": "ready"}}
    spec = shop.spec() | {"jobs": jobs}
    write(
        "old.json", json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec})
    )
    assert shop.rmctl("apply -f old.json").code == 0
    return jobs


def test_an_unchanged_file_changes_nothing(shop: Shop) -> None:
    deploy_as_released(shop)
    assert shop.rmctl("diff -f compose.yaml").code == 0
    result = shop.rmctl(APPLY)
    assert result.out == "bundle/shop unchanged\n"
    assert result.err.count("may give up earlier") == 1


def test_health_checks_and_dependencies_are_corrected_without_a_restart(shop: Shop) -> None:
    db, web = deploy_as_released(shop, CHECK)
    for _ in range(2):
        assert apply(shop, CHECK) == [db | {"unhealthyAfterSeconds": 90}, web | {"after": {"db": "settled"}}]


def test_an_unchanged_file_frees_a_service_that_its_dependency_keeps_down(shop: Shop) -> None:
    db, web = deploy_as_released(shop)
    shop.start_jobs(condition("Ready", False, "JobDropped", "web will not be restarted"))
    assert apply(shop) == [db, web | {"after": {"db": "settled"}}]


@pytest.mark.parametrize(("change", "vcpus"), [("user: a", 0.001), ("ports: ['81:80']", 0.001), ("scale: 2", 0.1)])
def test_a_changed_service_gets_its_policy_and_reserves_less_if_it_restarts(
    shop: Shop, change: str, vcpus: float
) -> None:
    old_db, _ = deploy_as_released(shop)
    for _ in range(2):
        db, web = apply(shop, web=change)
        assert db == old_db
        assert (web["restartOn"], web["requirements"]["requiredCapacity"]) == ("always", vcpus)


def test_an_explicit_value_takes_effect(shop: Shop) -> None:
    deploy_as_released(shop)
    db, _ = apply(shop, "x-rmctl: {requirements: {requiredCapacity: 0.001}}")
    assert db["requirements"] == {"requiredCapacity": 0.001, "essential": False, "maxRestartsPerHour": 50}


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
