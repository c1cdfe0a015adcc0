"""A backup during which files changed is retried twice, and is never restored or passed over without an operator."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.fleet.volumes.requests import VolumeRefused
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet, ref_of
from tests.support.server_restores import back_up, restore_server
from tests.support.shop_bundle import SHOP, running
from tests.support.shop_volume import BACKUP, PG, YEARLY, copies, run, shop_with_data

pytestmark = pytest.mark.slow
WAITING = "restoreAfterSeconds is waiting, because the newest backup is incomplete"


def count_backups(fleet: ElasticFleet) -> int:
    return sum(map(len, fleet.storage.snapshots.values()))


def protect(fleet: ElasticFleet) -> str:
    """Return the ID of a good backup, after which the files keep changing."""
    shop_with_data(fleet, onDisconnect="stop")
    fleet.apply(PG, {"backup": YEARLY, "restoreAfterSeconds": 10})
    good = run(fleet, "backup").backup.id
    fleet.storage.has_changing_files = True
    return good


def test_each_scheduled_time_has_two_retries_until_changing_files_are_accepted(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.storage.has_changing_files = True
    fleet.apply(PG, {"backup": BACKUP})
    for expected in (3, 6):  # the first backup, and then the scheduled one
        fleet.advance(3000, step=300)
        assert count_backups(fleet) == expected
        fleet.advance(fleet.get(PG).status.next_backup_at - fleet.clock.time - 1, step=86_400)
    assert fleet.condition(PG)[0] == "BackupFailed"

    fleet.apply(PG, {"backup": BACKUP | {"stop": False}})
    assert run(fleet, "backup").phase == "done"
    assert fleet.get(PG).status.incomplete_backup is None
    assert fleet.condition(PG)[0] == "InUse"


def test_an_older_good_backup_is_restored_only_by_name(fleet: ElasticFleet) -> None:
    good = protect(fleet)
    incomplete = run(fleet, "backup").backup.id
    assert fleet.get(PG).status.last_backup.id == good
    with pytest.raises(VolumeRefused, match="choose a backup with --from"):
        run(fleet, "restore")
    with pytest.raises(VolumeRefused, match="choose a backup with --from"):
        fleet.store.write(lambda tx: volume_requests.restore_bundle(tx, ref_of(SHOP)))

    fleet.disconnect("a")
    fleet.advance(150, step=5)
    assert copies(fleet) == [("a", "current")]
    message = fleet.condition(PG)[1]
    assert WAITING in message
    assert f"--from {good}` for the good backup" in message
    assert f"--from {incomplete}` for the incomplete backup" in message


def test_a_later_good_backup_is_restored_automatically(fleet: ElasticFleet) -> None:
    protect(fleet)
    run(fleet, "backup")
    fleet.storage.has_changing_files = False
    run(fleet, "backup")
    fleet.disconnect("a")
    fleet.advance(150, step=5)
    assert running(fleet) == {"b": ["db"]}


def test_a_restored_server_finds_the_incomplete_backup_in_the_repository(fleet: ElasticFleet, tmp_path: Path) -> None:
    good = protect(fleet)
    back_up(tmp_path)
    fleet.advance(3)
    incomplete = run(fleet, "backup").backup.id
    restore_server(fleet, tmp_path)
    fleet.advance(20, step=5)
    status = fleet.get(PG).status
    assert (status.last_backup.id, status.incomplete_backup.id) == (good, incomplete)
