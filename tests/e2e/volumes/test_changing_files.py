"""No copy that was taken while a file changed is ever the latest backup, with real agents, restic and PostgreSQL."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.compatibility.releases import unpack
from tests.support.database_site import VOLUME_PROGRAMS, DatabaseSite, a_bundle, a_database_site
from tests.support.fleet import COMMAND
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*VOLUME_PROGRAMS), pytest.mark.timeout(600)]
NAME = "shop/pg_data"
VOLUME = f"volume/{NAME}"
BALANCES = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(bbalance) FROM pgbench_branches)"


@pytest.fixture
def site() -> Iterator[DatabaseSite]:
    with a_database_site() as site:
        site.server()
        yield site


def shell(site: DatabaseSite, script: str) -> str:
    return site.ok("exec", "shop/db", "--", "/bin/sh", "-c", script)


@contextmanager
def repeating(site: DatabaseSite, script: str, *, once: str = ":") -> Iterator[None]:
    """Run a script in the job over and over. `once` waits until it has taken effect."""
    shell(site, "rm -f /tmp/stop /tmp/started")
    with ThreadPoolExecutor() as pool:
        loop = pool.submit(shell, site, f"until test -e /tmp/stop; do touch /tmp/started; {script}; done")
        shell(site, f"until test -e /tmp/started && {once}; do sleep 0.1; done")
        try:
            yield
        finally:
            shell(site, "touch /tmp/stop")
        loop.result()


@contextmanager
def pgbench(site: DatabaseSite) -> Iterator[None]:
    # One run that outlasts the backups, because files do not change between two runs.
    stop = "until test -e /tmp/stop; do sleep 0.2; done; kill $!"
    is_active = "psql -Atc \"SELECT 1 FROM pg_stat_activity WHERE query LIKE 'UPDATE pgbench%'\" | grep -q 1"
    with repeating(site, f"pgbench -n -c 2 -R 100 -T 500 >/dev/null & {stop}", once=is_active):
        yield


def deploy_database(site: DatabaseSite) -> None:
    site.apply(a_bundle())
    site.insert(7)
    shell(site, "pgbench -i -q")


def await_first_backup(site: DatabaseSite) -> None:
    until(lambda: site.status(VOLUME).get("finished"))


def back_up_in_vain(site: DatabaseSite) -> str:
    """Return the ID of a backup that must be incomplete."""
    failed = site.rmctl("volume", "backup", NAME)
    assert failed.code == 8, failed
    assert "set backup.dump or backup.stop: true" in failed.err
    return re.search(r"backup (\w+) is incomplete: the file \S+ changed", failed.err)[1]


def test_a_busy_database_has_only_incomplete_backups_which_can_be_restored_by_name(site: DatabaseSite) -> None:
    site.add_node("a")
    deploy_database(site)
    with pgbench(site):
        site.back_up_with(stop=None)
        await_first_backup(site)
    status = site.status(VOLUME)
    assert "lastBackup" not in status
    assert status["conditions"][0]["reason"] == "BackupFailed"
    incomplete = status["incompleteBackup"]["id"][:8]

    refused = site.rmctl("volume", "restore", NAME, "--yes")
    assert refused.code == 3
    assert f"use --from {incomplete}" in refused.err
    assert "is incomplete" in site.ok("volume", "restore", NAME, "--from", incomplete, "--yes")
    assert site.rows() == 7


@pytest.mark.night
def test_the_latest_backup_of_a_database_under_pgbench_is_one_that_it_was_idle_for(site: DatabaseSite) -> None:
    site.add_node("a")
    deploy_database(site)
    shell(site, "psql -c 'ALTER SYSTEM SET autovacuum = off' -c 'SELECT pg_reload_conf()' -c CHECKPOINT")
    site.back_up_with(stop=None)
    await_first_backup(site)
    until(lambda: site.rmctl("volume", "backup", NAME).code == 0)  # the background writer logs a last record
    good = site.status(VOLUME)["lastBackup"]["id"]

    with pgbench(site):
        incomplete = [back_up_in_vain(site) for _ in range(5)]
    history = json.loads(site.ok("volume", "history", NAME, "-o", "json"))["items"]
    assert [(each["id"][:8], each.get("incomplete")) for each in history[-5:]] == [(id_, True) for id_ in incomplete]
    assert site.status(VOLUME)["lastBackup"]["id"] == good
    assert site.piped("volume", "export", NAME, "--from", "latest").returncode == 3
    refused = site.rmctl("volume", "restore", NAME, "--yes")
    assert refused.code == 3
    assert f"--from {good[:8]} for the last good one" in refused.err
    site.ok("volume", "restore", NAME, "--verify-only")
    assert site.status(VOLUME)["finished"][0]["backup"]["id"] == good

    site.ok("volume", "restore", NAME, "--from", good[:8], "--yes")
    assert site.rows() == 7
    assert site.sql(BALANCES) == "t"


@pytest.mark.night
def test_only_a_rewritten_file_spoils_a_backup_and_stop_false_accepts_it(site: DatabaseSite) -> None:
    site.add_node("a")
    bundle = a_bundle()
    bundle["spec"]["jobs"][0]["command"] = ["/bin/sleep", "1000"]
    site.apply(bundle, "--wait")
    shell(site, "echo 0 >'/data/a b'; echo 0 >/data/log; mkdir /data/spool")
    site.back_up_with(stop=None)
    await_first_backup(site)

    come_and_go = "i=$((i+1)); echo $i >/data/new$i.tmp; mv /data/new$i.tmp /data/spool/$i; rm -f /data/spool/$((i-3))"
    with repeating(site, f"{come_and_go}; sleep 0.02"):
        site.ok("volume", "backup", NAME)
    for name, script in (("a b", "printf 1 1<>'/data/a b'"), ("log", "echo 1 >/data/next; mv /data/next /data/log")):
        with repeating(site, f"{script}; sleep 0.02"):
            failed = site.rmctl("volume", "backup", NAME)
        assert failed.code == 8
        assert f"the file {name} changed" in failed.err

    site.back_up_with(stop=False)
    with repeating(site, "echo 1 >>/data/log; sleep 0.02"):
        site.ok("volume", "backup", NAME)
    assert site.status(VOLUME)["conditions"][0]["status"] == "True"


@pytest.mark.night
def test_an_agent_of_0_7_0_keeps_taking_backups_which_are_called_unchecked(site: DatabaseSite) -> None:
    site.command, site.environment["PYTHONPATH"] = (sys.executable, "-P", "-m", "rmctl"), str(unpack("0.7.0"))
    site.add_node("a")
    site.command = COMMAND
    del site.environment["PYTHONPATH"]
    deploy_database(site)
    site.back_up_with(stop=None)
    await_first_backup(site)
    assert "was not checked" in site.ok("volume", "backup", NAME)
    assert site.status(VOLUME)["conditions"][0]["status"] == "True"
    assert "unchecked" in site.ok("get", "volumes")
    assert "upgrade the volume's agent to 0.8.0" in site.rmctl("doctor").out

    site.kill_agent("a")
    site.restart_agent("a", *site.flags)
    until(lambda: site.rmctl("exec", "shop/db", "--", "/bin/sh", "-c", ":").code == 0)
    with pgbench(site):
        back_up_in_vain(site)
