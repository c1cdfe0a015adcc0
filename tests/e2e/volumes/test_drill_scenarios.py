"""A restore drill starts PostgreSQL on a backup, in isolation, and leaves nothing behind."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rmctl.agent.containers.anchors import anchor_name
from tests.support.database_site import (
    BASE_BACKUP,
    IMAGE,
    VOLUME_PROGRAMS,
    DatabaseSite,
    a_database_site,
    image_archive,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(600)]
JOB, VOLUME = "job/shop/db", "volume/shop/pg_data"
VERIFY_ONLY = ("volume", "restore", "shop/pg_data", "--verify-only")
COUNT = "psql -At -c 'SELECT count(*) FROM orders'"


@pytest.fixture
def site() -> Iterator[DatabaseSite]:
    """PostgreSQL is running on an empty cluster. Its image can also run without the node's /usr."""
    with a_database_site() as site:
        site.process = site.server()
        site.add_node("a")
        site.hosts["a"].podman("load", stdin=image_archive(standalone=True))
        site.ok("secret", "set", "shop", "token", stdin="swordfish-42")
        job = {
            "jobName": "db",
            "image": IMAGE,
            "secretEnv": {"TOKEN": {"secret": "shop", "key": "token"}},
            "container": {"volumes": {"/data": "pg_data", "/usr": "/usr:ro"}},
            "readiness": {"exec": ["pg_isready"]},
        }
        spec = {"volumes": ["pg_data"], "persistentVolumes": True, "network": "private", "jobs": [job]}
        site.apply({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}, "--wait")
        yield site


def drill_with(site: DatabaseSite, script: str, **fields: Any) -> None:
    site.back_up_with(dump=BASE_BACKUP, verify={"command": ["/bin/sh", "-c", script], **fields})
    until(lambda: site.status(VOLUME).get("lastBackup"))


def assert_nothing_is_left(site: DatabaseSite, pid: int) -> None:
    host, job = site.hosts["a"], site.status(JOB)
    (copy,) = until(lambda: site.status(VOLUME)["copies"], lambda copies: len(copies) == 1)
    until(lambda: json.loads(site.rmctl("get", "jobs", "-o", "json").out)["items"], lambda jobs: len(jobs) == 1)
    left = until(
        host.volumes, lambda names: [name for name in names if "shop.primary.db." not in name] == [copy["name"]]
    )
    containers = {job["instanceId"], *map(anchor_name, left)}
    until(lambda: set(host.podman("ps", "--all", "--format={{.Names}}").split()), containers.__eq__)
    assert (copy["state"], job["pid"]) == ("current", pid)


def test_a_drill_catches_a_backup_of_an_empty_cluster_and_passes_on_a_good_one(site: DatabaseSite) -> None:
    pid = site.status(JOB)["pid"]
    assert "no backup policy" in site.ok("get", "volumes")
    assert "no backup of volume/shop/primary/pg_data" in site.rmctl("doctor").out
    drill_with(site, f"until pg_isready -q; do sleep 1; done; {COUNT}", timeoutSeconds=15)
    failed = site.rmctl(*VERIFY_ONLY)
    assert (failed.code, 'relation "orders" does not exist' in failed.err) == (8, True), failed.err
    assert "DrillFailed" in site.ok("get", "volumes")
    assert 'relation "orders" does not exist' in site.ok("why", VOLUME)

    site.insert(1000)
    surroundings = "ls /sys/class/net; test -e /usr/bin/restic || echo no host path; echo token $TOKEN"
    drill_with(site, f"seq 5000; {surroundings}; {COUNT}")
    site.ok("volume", "backup", "shop/pg_data")
    assert "and the drill's command succeeded" in site.ok(*VERIFY_ONLY)
    output = site.status(VOLUME)["finished"][0]["drill"]["output"]
    assert (len(output), output.partition("\n5000\n")[2]) == (4096, "lo\nno host path\ntoken ***\n1000\n")
    assert "proven " in site.ok("get", "volumes")
    assert "; restored in " in site.ok("describe", VOLUME)
    assert_nothing_is_left(site, pid)


@pytest.mark.night
def test_a_drill_reports_a_job_that_exits_on_the_backup(site: DatabaseSite) -> None:
    pid = site.status(JOB)["pid"]
    site.ok("exec", "shop/db", "--", "/bin/sh", "-c", "echo nonsense = 1 >>/data/postgresql.conf")
    drill_with(site, COUNT)
    failed = site.rmctl(*VERIFY_ONLY)
    assert (failed.code, "the job ended (exit code 1)" in failed.err, "nonsense" in failed.err) == (8, True, True), (
        failed
    )
    assert_nothing_is_left(site, pid)


@pytest.mark.night
def test_a_drill_survives_a_killed_agent_and_server_in_each_phase(site: DatabaseSite) -> None:
    site.insert(1000)
    pid = site.status(JOB)["pid"]
    drill_with(site, f"touch /tmp/begun; test -e /tmp/go && {COUNT}", timeoutSeconds=180)

    def kill_both() -> None:
        site.kill_agent("a")
        site.process.popen.kill()
        site.process.popen.wait()
        site.process = site.server()
        site.restart_agent("a", *site.flags)

    def run_in_drill(script: str) -> bool:
        copy = site.status(VOLUME)["operation"].get("copyId")
        return site.rmctl("exec", f"drill-{copy}/db", "--", "/bin/sh", "-c", script).code == 0

    with ThreadPoolExecutor(1) as thread:
        verifying = thread.submit(site.rmctl, *VERIFY_ONLY)
        until(lambda: site.status(VOLUME).get("operation", {}).get("phase") in ("filling", "checking"))
        kill_both()
        until(lambda: run_in_drill("test -e /tmp/begun"), timeout=180)
        kill_both()
        until(lambda: run_in_drill("touch /tmp/go"))
        until(lambda: site.status(VOLUME).get("lastProof"), timeout=180)
        kill_both()
        assert verifying.result().code == 0, verifying.result()
    assert site.status(VOLUME)["finished"][0]["drill"]["output"] == "1000\n"
    assert_nothing_is_left(site, pid)
