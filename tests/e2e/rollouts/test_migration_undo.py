"""Undoing a release that has a migration, with real processes. Like Alembic, the migration rejects a newer schema."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import Fleet, a_fleet
from tests.support.http_serving import a_document

MIGRATE = 'echo $V >>$LOG; [ $V != bad ] && [ "$(grep -v bad $LOG | sort | tail -1)" = $V ]'
SMALL = {"requiredCapacity": 0.1}


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("box", "--capacity", "4")
        yield fleet


def migrate(version: str, log: Path):
    requirements = {**SMALL, "onRuntimeFailure": "drop", "essential": False}
    env = {"V": version, "LOG": str(log)}
    return a_job_entry("migrate", command=["sh", "-c", MIGRATE], env=env, requirements=requirements)


def web(version: str, after: str):
    return a_job_entry(command=["sleep", "1000"], env={"V": version}, after={after: "completed"}, requirements=SMALL)


def apply(fleet: Fleet, **entries) -> int:
    bundles = {name: a_bundle(*jobs, pool="default", update={"minReadySeconds": 0}) for name, jobs in entries.items()}
    text = "\n---\n".join(json.dumps(a_document("bundle", name, spec)) for name, spec in bundles.items())
    return fleet.rmctl("apply", "-f", "-", "--wait", stdin=text).code


def version_of(fleet: Fleet, job: str) -> str:
    return fleet.rmctl("exec", job, "--", "printenv", "V").out.strip()


def test_an_undo_runs_no_older_migration(fleet: Fleet, tmp_path: Path) -> None:
    log = tmp_path / "migrations"
    for version, code in (("1", 0), ("2", 0), ("bad", 8)):
        assert apply(fleet, shop=[migrate(version, log), web(version, "migrate")]) == code
    assert fleet.rmctl("undo", "bundle/shop", "--wait").code == 0
    undone = fleet.rmctl("undo", "bundle/shop", "--wait")
    assert undone.code == 0, undone.err
    assert "generation 1 except for jobs[migrate].env" in undone.out + undone.err
    assert fleet.rmctl("scale", "shop/web", "2", "--wait").code == 0
    assert (log.read_text().split(), version_of(fleet, "shop/web-2")) == (["1", "2", "bad", "2"], "1")


@pytest.mark.night
def test_an_undo_waits_for_the_migration_that_it_repeats(fleet: Fleet, tmp_path: Path) -> None:
    log = tmp_path / "migrations"

    def release(version: str) -> int:
        step = migrate(version, log) | {"command": ["sh", "-c", f"sleep 3; {MIGRATE}"], "runToCompletion": True}
        cron = a_job_entry(f"cron-{version}", command=["true"], schedule={"cron": "0 0 1 1 *"}, requirements=SMALL)
        return apply(fleet, shop=[step, web(version, "migrate"), cron])

    assert (release("1"), release("bad")) == (0, 8)
    jobs = fleet.rmctl("get", "jobs", "-o", "name").out
    assert "cron-1" in jobs
    assert "cron-bad" not in jobs
    log.write_text("2\n")  # the failed migration has changed the schema
    undone = fleet.rmctl("undo", "bundle/shop", "--wait")
    assert undone.code == 8, undone.err
    assert "shop/primary/migrate: exit 1" in undone.err


def test_undoing_a_failed_migration_does_not_update_the_bundle_that_awaits_it(fleet: Fleet, tmp_path: Path) -> None:
    log = tmp_path / "migrations"
    for version, code in (("1", 0), ("bad", 8)):
        assert apply(fleet, db=[migrate(version, log)], app=[web(version, "db/migrate")]) == code
    undone = fleet.rmctl("undo", "bundle/db", "--wait")
    assert undone.code == 0, undone.err
    assert "bundle/app was waiting for the undone version, and keeps its old jobs" in undone.err
    waited = fleet.rmctl("wait", "bundle/app")
    assert waited.code == 8
    assert "bundle/db was rolled back after this change" in waited.err
    assert version_of(fleet, "app/web") == "1"
    assert fleet.rmctl("undo", "bundle/app", "--wait").code == 0
