"""A job does not move voluntarily while its new address would restart a protected job."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER
from rmctl.store import resources
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import has_stop, pause, protect, silence, variants, waits_for
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow
DB, LIVE, CLIENT = "job/db/primary/db", "bundle/live", "job/live/primary/web"
ADDRESS = "${job.db/db.address}"
FIELDS = {
    "volume move": {"image": "pg_data:1", "container": {"volumes": {"/data": "pg_data"}}},
    "overlap update": {"migrationStrategy": "overlap"},
}


def database(kind, **fields):
    entries = [a_job_entry("db", **FIELDS.get(kind, {}), **fields)]
    if kind == "drain of a group":
        entries.append(a_job_entry("side", coLocateWith=["db"]))
    if kind == "planned switch":
        return a_bundle(*entries, resiliencePolicy={"sameNode": "forbid"}, failover={"afterSeconds": 60})
    return a_bundle(*entries, volumes=["pg_data"] if kind == "volume move" else [])


def deploy(fleet, kind="migration", seconds=3600, **client):
    """Return the database's job and its protected client."""
    fleet.apply("bundle/db", database(kind))
    fleet.apply(LIVE, a_bundle(a_job_entry(**(client or {"env": {"DB": ADDRESS}}))))
    fleet.advance(1)
    protect(fleet, LIVE, seconds)
    assert fleet.get(DB).status.node != fleet.get(CLIENT).status.node
    return fleet.get(DB), fleet.get(CLIENT)


def migrate(fleet, job=DB, **spec):
    document, labels = {"job": job.removeprefix("job/"), **spec}, {JOB_UID_LABEL: fleet.get(job).uid}
    ref = ref_of("migration/m")
    fleet.write(lambda tx: resources.create(tx, ref, document, labels=labels, finalizers=(MIGRATION_FINALIZER,)))
    fleet.advance(2, step=1)


def request(fleet, kind):
    node = fleet.get(DB).status.node
    match kind:
        case "migration":
            migrate(fleet)
        case "drain" | "drain of a group":
            fleet.write(lambda tx: drains.request(tx, node, {}))
        case "volume move":
            fleet.write(lambda tx: volume_requests.begin(tx, ref_of("volume/db/primary/pg_data"), "move"))
        case "update to another node":
            fleet.apply("bundle/db", database(kind, node=fleet.get(CLIENT).status.node))
        case _:
            fleet.apply("bundle/db", database(kind, env={"V": "2"}))
    fleet.advance(10, step=5)


@pytest.mark.parametrize(
    "kind",
    [
        "migration",
        "drain of a group",
        "drain",
        "volume move",
        "overlap update",
        "update to another node",
        "planned switch",
    ],
)
def test_a_move_waits_until_the_protection_is_cleared(fleet, kind):
    db, client = deploy(fleet, kind)
    request(fleet, kind)
    assert not has_stop(fleet, client)
    assert not has_stop(fleet, db)
    protect(fleet, LIVE, None)
    fleet.advance(20, step=5)
    assert has_stop(fleet, client)
    assert fleet.is_running()


@variants("state", "unready", "silent", "paused")
def test_a_migration_names_the_protected_job_and_proceeds_at_the_end_of_its_protection(fleet, state):
    db, client = deploy(fleet, seconds=40)
    migrate(fleet)
    assert fleet.get(DB).status.deferred.message == (
        "a new address of db/primary/db would restart live/primary/web, which is protected until "
        f"{rfc3339(client.status.protection.until)}; run `rmctl protect bundle/live --clear` to proceed now"
    )
    if state == "unready":
        fleet.set_ready(CLIENT, ready=False)
    elif state == "silent":
        silence(fleet, client.status.node)
    else:
        pause(fleet, CLIENT)
    assert waits_for(fleet, DB) == "Protected"
    fleet.advance(40, step=5)
    assert has_stop(fleet, db)


@variants("kind", "migration", "drain", "volume move")
def test_a_job_whose_stop_waits_for_its_protection_still_holds_the_move(fleet, kind):
    db, _ = deploy(fleet, kind, seconds=40)
    fleet.apply(LIVE, a_bundle(a_job_entry(env={"DB": ADDRESS}, count=0)))
    assert waits_for(fleet, CLIENT) == "Protected"
    request(fleet, kind)
    assert not has_stop(fleet, db)
    fleet.advance(60, step=5)
    assert has_stop(fleet, db)


def test_a_protected_job_in_the_same_bundle_counts_too(fleet):
    fleet.apply("bundle/db", a_bundle(a_job_entry("db"), a_job_entry(env={"DB": "${job.db.address}"})))
    protect(fleet, "job/db/primary/web")
    migrate(fleet)
    assert waits_for(fleet, DB) == "Protected"


def test_a_protection_aborts_a_move_that_is_under_way(fleet):
    db, client = deploy(fleet, seconds=None)
    fleet.becomes_ready = False
    migrate(fleet, strategy="overlap")
    protect(fleet, LIVE)
    move = fleet.get(DB).status.move
    fleet.agents[move.target_node].report(move.target, state="ready", ready_at=fleet.clock.time)
    fleet.advance(4, step=2)
    assert fleet.get("migration/m").status.phase == "aborted"
    assert not has_stop(fleet, db)
    assert not has_stop(fleet, client)


def test_a_forced_move_restarts_the_protected_job(fleet):
    _, client = deploy(fleet)
    migrate(fleet, force=True, reason="fire")
    assert has_stop(fleet, client)


@variants(
    ("kind", "fields"),
    ("update in place", {}),
    ("migration", {"files": {"conf": {"text": ADDRESS}}, "reloadSignal": "HUP"}),
    ("migration", {"env": {"DB": ADDRESS}, "runToCompletion": True}),
)
def test_a_change_that_restarts_no_protected_job_proceeds(fleet, kind, fields):
    db, client = deploy(fleet, **fields)
    request(fleet, kind)
    assert has_stop(fleet, db)
    assert not has_stop(fleet, client)


def test_an_update_stays_on_its_node_although_another_is_emptier(fleet):
    db, client = deploy(fleet)
    fleet.apply("bundle/neighbor", a_bundle(a_job_entry(node=db.status.node)))
    request(fleet, "update in place")
    assert has_stop(fleet, db)
    assert not has_stop(fleet, client)


def test_the_dry_run_of_a_drain_shows_the_protection(fleet):
    db, client = deploy(fleet, seconds=120)
    until = rfc3339(client.status.protection.until)
    (blocked,) = fleet.preview_drain(db.status.node, timeoutMs=60_000)["jobs"]
    assert blocked["obstacle"] == "Protected"
    assert not blocked["target"]
    (delayed,) = fleet.preview_drain(db.status.node, timeoutMs=600_000)["jobs"]
    assert delayed["target"]
    assert f"once the protection of the jobs that would restart ends at {until}" in str(delayed)
    (forced,) = fleet.preview_drain(db.status.node, force=True, reason="fire")["jobs"]
    assert (
        forced["warning"]
        == f"has an address whose change will restart live/primary/web, which is protected until {until}"
    )
