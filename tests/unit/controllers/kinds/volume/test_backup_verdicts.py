"""What a backup or a drill says about the data and the repository, with all controllers and scripted agents."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.fleet.volumes.requests import VolumeRefused
from rmctl.resources.model import updated
from rmctl.resources.records.copy_requests import BackUp, CheckCopy, FillCopy, RemoveCopy
from rmctl.resources.records.effect import Deferred, Rejected
from rmctl.resources.records.image_volumes import mount_name
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet
from tests.support.shop_bundle import declare_lost, running
from tests.support.shop_volume import DATA, PG, YEARLY, copies, doctor, mounted, run, set_status, shop, shop_with_data

pytestmark = pytest.mark.slow
DRILLED = {**YEARLY, "verify": {"command": ["true"]}}
OLD, NEW = "/backups/default/shop.primary.pg_data", "/other/default/shop.primary.pg_data"


def respond(fleet: ElasticFleet, kind: Any, result: Any = Deferred("working", 1)) -> None:  # noqa: B008
    fleet.copy_result = lambda _, sent: result if isinstance(sent.request, kind) else None


def proceed(fleet: ElasticFleet) -> None:
    respond(fleet, ())
    fleet.advance(10)


def test_a_backup_that_overlaps_a_new_location_is_not_its_first_backup(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    respond(fleet, BackUp)
    overlapping = run(fleet, "backup")
    fleet.apply(PG, {"backup": {**YEARLY, "to": "/other"}})
    proceed(fleet)
    status = fleet.get(PG).status
    assert [snapshot.id for snapshot, _ in fleet.storage.snapshots.get(NEW, ())] == [status.last_backup.id]
    assert status.find_operation(overlapping.id).warning == f"backup.to has changed, but this backup went to {OLD}"


@pytest.mark.parametrize("history", ["", "no policy", "0.4.0", "0.4.0, no policy", "restore", "verify"])
def test_a_new_location_has_neither_a_backup_nor_a_proof(fleet: ElasticFleet, history: Any) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": DRILLED})
    run(fleet, "verify")
    if "0.4.0" in history:
        status = fleet.get(PG).status
        set_status(fleet, updated(status, last_backup=updated(status.last_backup, repository=None)))
    if "no policy" in history:
        fleet.apply(PG, {"backup": None})
    if history in ("restore", "verify"):
        respond(fleet, FillCopy)
        run(fleet, history)
    assert fleet.get(PG).status.last_backup is not None
    fleet.apply(PG, {"backup": {**DRILLED, "to": "/other", "stop": True}})
    proceed(fleet)
    status = fleet.get(PG).status
    assert (status.last_backup, status.last_proof, status.repository.state) == (None, None, "empty")


@pytest.mark.parametrize("remedy", ["new location", "repair"])
def test_backups_to_a_damaged_repository_warn(fleet: ElasticFleet, remedy: str) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    respond(fleet, FillCopy, Rejected("bad pack", "REPOSITORY_DAMAGED"))
    run(fleet, "verify")
    proceed(fleet)
    assert f"{OLD} is damaged" in run(fleet, "backup").warning
    assert f"{OLD} is damaged" in doctor(fleet)[0]
    if remedy == "repair":
        run(fleet, "verify")
    else:
        fleet.apply(PG, {"backup": {**YEARLY, "to": "/other"}})
    assert (run(fleet, "backup").warning, doctor(fleet)) == ("", [])


@pytest.mark.parametrize(
    ("where", "phase", "text"),
    [
        ("volume", "failed", "has no files, but the volume has some"),
        ("image", "failed", "has no files, but shop/primary/db has files in its image's VOLUME /var/db"),
        ("nowhere", "done", "has no files"),
        ("lost node", "done", "it is not known whether the volume's jobs have any"),
    ],
)
def test_a_drill_without_files_is_judged_by_the_live_data(
    fleet: ElasticFleet, where: str, phase: str, text: str
) -> None:
    fleet.storage.inspects_copies, fleet.image_volumes["app:1"] = True, ("/var/db",)
    shop(fleet)
    fleet.join("b")
    fleet.apply(PG, {"backup": DRILLED})
    agent = fleet.agents["a"]
    if where == "volume":
        mounted(fleet).writes = DATA
    elif where == "image":
        agent.copies.by_name[agent.starts[-1].mounts[mount_name("/var/db")].copy.name].writes = DATA
    elif where == "lost node":
        declare_lost(fleet, "a")
    drill = run(fleet, "verify", node="b")
    assert text in (drill.error or drill.warning)
    assert (drill.phase, fleet.get(PG).status.last_proof is None) == (phase, phase == "failed")


@pytest.mark.parametrize("step", [FillCopy, CheckCopy])
def test_a_scheduled_drill_frees_its_disk_space_for_a_restore_and_is_repeated(fleet: ElasticFleet, step: Any) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": DRILLED})
    respond(fleet, step)
    seconds = fleet.get(PG).status.next_drill_at - fleet.clock.time
    fleet.advance(seconds, step=seconds)
    fleet.advance(3)
    respond(fleet, RemoveCopy)
    restore = run(fleet, "restore")
    assert restore.phase == "pending"
    proceed(fleet)
    fleet.advance(40, step=5)
    status = fleet.get(PG).status
    assert [(past.action, past.error) for past in status.finished[:3]] == [
        ("verify", ""),
        ("restore", ""),
        ("verify", "it gave way to another operation"),
    ]
    assert (copies(fleet), running(fleet)) == ([("a", "retired"), ("a", "current")], {"a": ["db"]})


def test_a_requested_drill_has_to_be_aborted(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": DRILLED})
    respond(fleet, CheckCopy)
    run(fleet, "verify")
    with pytest.raises(VolumeRefused) as refused:
        run(fleet, "restore")
    assert refused.value.hint == "rmctl volume abort shop/primary/pg_data"
