"""A volume's first backup, and the retries of a failed one, with all controllers and scripted agents."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from rmctl.controllers.admission.volume import validate_volume
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.kinds.volume import VolumeSpec
from rmctl.resources.model import updated
from rmctl.resources.records.copies import Snapshot
from rmctl.resources.records.copy_requests import BackUp
from rmctl.resources.records.effect import Deferred, Rejected
from rmctl.resources.validation import parse
from rmctl.store import resources
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet, ref_of
from tests.support.shop_bundle import DB, SHOP, deploy, service
from tests.support.shop_volume import BACKUP, DATA, PG, YEARLY, doctor, mounted, run, shop, shop_with_data

pytestmark = pytest.mark.slow

URL = "/backups/default/shop.primary.pg_data"


def backups(fleet: ElasticFleet, url: str = URL) -> int:
    return len(fleet.storage.snapshots.get(url, ()))


def fail_backups(fleet: ElasticFleet, *, prepare_only: bool) -> list[float]:
    """Return the times of the failures."""
    times: list[float] = []

    def respond(_agent: Any, command: Any) -> Rejected | None:
        if not isinstance(command.request, BackUp) or command.request.prepare_only != prepare_only:
            return None
        times.append(fleet.clock.time)
        return Rejected("disk full")

    fleet.copy_result = respond
    return times


def advance_to_next_backup(fleet: ElasticFleet) -> None:
    seconds = fleet.get(PG).status.next_backup_at - fleet.clock.time
    fleet.advance(seconds, step=seconds)


def back_up_another_fleet(fleet: ElasticFleet) -> None:
    snapshot = Snapshot(f"f{backups(fleet):07x}", fleet.clock.time, 1, "files", "staging")
    fleet.storage.snapshots.setdefault(URL, []).append((snapshot, frozenset({7})))


def test_a_new_policy_takes_one_backup_once_the_users_are_ready(fleet: ElasticFleet) -> None:
    fleet.becomes_ready = False
    shop(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    fleet.advance(5)
    assert fleet.condition(PG)[1].endswith("its first backup is waiting for job/shop/primary/db to be ready")
    assert (backups(fleet), doctor(fleet)[0].partition(";")[0]) == (0, "no backup of volume/shop/primary/pg_data")
    fleet.agents["a"].report(fleet.get(DB).status.instance_id, state="ready")
    fleet.advance(5)
    fleet.apply(PG, {"backup": {**YEARLY, "keep": {"last": 3}}})
    fleet.advance(1200, step=300)
    assert (backups(fleet), fleet.condition(PG), doctor(fleet)) == (1, ("InUse", "is on a, for 1 job"), [])
    fleet.apply(PG, {"backup": {**YEARLY, "to": "/other"}})
    assert backups(fleet, "/other/default/shop.primary.pg_data") == 1


def test_a_first_backup_stops_no_job(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": {**YEARLY, "stop": True}})
    fleet.advance(1200, step=300)
    assert (backups(fleet), len(fleet.agents["a"].starts)) == (0, 1)
    assert "its repository works; a backup stops its jobs, so its first backup is at " in fleet.condition(PG)[1]
    fleet.delete(SHOP)
    assert backups(fleet) == 1


@pytest.mark.parametrize("method", [{"stop": True}, {"dump": {"job": "db", "command": ["dump"]}}])
def test_a_first_backup_gives_way_to_a_job_that_starts_meanwhile(fleet: ElasticFleet, method: dict) -> None:
    shop(fleet)
    fleet.delete(SHOP)
    slow = Deferred("opening", 1)
    fleet.copy_result = lambda _, sent: slow if isinstance(sent.request, BackUp) and not sent.request.survey else None
    fleet.apply(PG, {"backup": {**YEARLY, **method}})
    assert fleet.get(PG).status.operation.stops_users
    shop(fleet)
    fleet.copy_result = lambda *_: None
    fleet.advance(10)
    assert (len(fleet.agents["a"].starts), fleet.condition(DB)[0]) == (2, "Running")
    assert not any(past.stopped_at for past in fleet.get(PG).status.finished)


def test_a_first_backup_does_not_displace_the_backups_of_other_data(fleet) -> None:
    fleet.join("c")
    fleet.storage.snapshots[URL] = [(Snapshot("1234abcd", 0, 5, "files", "old"), frozenset({7}))]
    shop(fleet, node="c")
    fleet.apply(PG, {"backup": YEARLY})
    fleet.advance(1200, step=300)
    assert (backups(fleet), fleet.get(PG).status.finished) == (1, ())
    assert "its repository holds 1 backup of other data, so its first backup is at " in fleet.condition(PG)[1]
    advance_to_next_backup(fleet)
    assert (backups(fleet), fleet.condition(PG)) == (2, ("InUse", "is on c, for 1 job"))


def test_a_reset_is_not_followed_by_a_backup_of_the_empty_volume(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    fail_backups(fleet, prepare_only=False)
    run(fleet, "backup")
    fleet.copy_result = lambda *_: None
    run(fleet, "reset")
    fleet.advance(1500, step=300)
    assert (backups(fleet), fleet.get(PG).status.repository.state) == (1, "occupied")


@pytest.mark.parametrize("action", ["backup", "reset", "move"])
def test_a_first_backup_gives_way_to_a_request(fleet: ElasticFleet, action: Any) -> None:
    shop_with_data(fleet)
    slow = Deferred("copying", 1)
    fleet.copy_result = lambda _, sent: slow if getattr(sent.request, "trigger", "") == "schedule" else None
    fleet.apply(PG, {"backup": YEARLY})
    assert fleet.get(PG).status.operation.optional
    assert run(fleet, action).phase == "done"
    assert (fleet.condition(DB)[0], fleet.get(PG).status.backup_failure) == ("Running", None)


def test_an_aborted_first_backup_is_left_to_the_schedule(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.copy_result = lambda _, sent: Deferred("copying", 1) if getattr(sent.request, "trigger", "") else None
    fleet.apply(PG, {"backup": YEARLY})
    fleet.write(lambda tx: volume_requests.abort(tx, ref_of(PG)))
    fleet.copy_result = lambda *_: None
    fleet.advance(1200, step=300)
    assert (backups(fleet), fleet.condition(PG)[0]) == (0, "InUse")


def test_a_repository_that_cannot_be_opened_is_a_problem_until_it_can(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": {**YEARLY, "stop": True, "secret": "typo"}})
    reason, message = fleet.condition(PG)
    assert (reason, "its backup repository cannot be used: backup.secret" in message) == ("BackupFailed", True)
    fleet.secrets["default", "typo", "password"] = "hunter2"
    fleet.advance(610, step=10)
    assert (fleet.condition(PG)[0], len(fleet.agents["a"].starts)) == ("InUse", 1)


def test_a_failed_backup_is_a_problem_and_is_retried_until_one_succeeds(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    move = run(fleet, "move")
    failures = fail_backups(fleet, prepare_only=False)
    advance_to_next_backup(fleet)
    fleet.advance(2 * 3600, step=300)
    assert [round(at - failures[0]) for at in failures] == list(range(0, 7201, 600))
    assert (fleet.condition(PG)[0], "the last backup failed: disk full" in doctor(fleet)[0]) == ("BackupFailed", True)
    assert fleet.get(PG).status.find_operation(move.id) is not None
    fleet.copy_result = lambda *_: None
    fleet.apply(PG, {"backup": {**YEARLY, "keep": {"last": 3}}})
    assert (backups(fleet), fleet.condition(PG)[0], doctor(fleet)) == (2, "InUse", [])


@pytest.mark.parametrize(("before_stop", "attempts", "starts"), [(True, 7, 1), (False, 1, 2)])
def test_a_backup_with_stop_is_retried_for_an_hour_unless_it_has_stopped_a_job(
    fleet: ElasticFleet, before_stop: bool, attempts: int, starts: int
) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": {**YEARLY, "stop": True}})
    failures = fail_backups(fleet, prepare_only=before_stop)
    advance_to_next_backup(fleet)
    fleet.advance(3 * 3600, step=300)
    assert (len(failures), len(fleet.agents["a"].starts)) == (attempts, starts)
    assert fleet.condition(PG)[0] == "BackupFailed"


def test_a_manual_backup_with_stop_is_not_retried(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": {**YEARLY, "stop": True}})
    failures = fail_backups(fleet, prepare_only=True)
    run(fleet, "backup")
    fleet.advance(3600, step=300)
    assert (len(failures), fleet.condition(PG)[0]) == (1, "BackupFailed")


def test_the_policy_of_an_upgraded_volume_is_not_new(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    volume = fleet.get(PG)
    fleet.write(lambda tx: resources.replace_status(tx, volume, updated(volume.status, repository=None)))
    fleet.restart_server()
    fleet.apply(PG, {"movable": True})
    assert (backups(fleet), fleet.get(PG).status.repository.state) == (1, "inUse")


@pytest.mark.parametrize("earlier", [(), ("move", "backup"), ("reset",), ("restore", "restore")])
def test_the_latest_backup_is_not_that_of_another_fleet(fleet: ElasticFleet, earlier: tuple[Any, ...]) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    assert all(run(fleet, action).phase == "done" for action in earlier)
    own = fleet.storage.snapshots[URL][-1][0].id
    back_up_another_fleet(fleet)
    assert run(fleet, "verify").backup.id == own
    assert (run(fleet, "restore").backup.id, mounted(fleet).writes) == (own, DATA)


def test_after_a_rollback_the_latest_backup_is_the_restored_one_until_the_next(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    good = run(fleet, "backup").backup.id
    mounted(fleet).writes = frozenset({666})
    run(fleet, "backup")
    run(fleet, "restore", snapshot=good)
    for _ in range(2):
        assert (run(fleet, "restore").backup.id, mounted(fleet).writes) == (good, DATA)
    mounted(fleet).writes = frozenset({4})
    later = run(fleet, "backup").backup.id
    assert (run(fleet, "restore").backup.id, mounted(fleet).writes) == (later, {4})


@pytest.mark.parametrize("mounts", [["orders"], [{"name": "pg_data", "use": "orders"}], []])
def test_a_policy_for_a_volume_that_its_bundle_does_not_have_is_not_ready(fleet: ElasticFleet, mounts) -> None:
    fleet.apply("volume/orders", {})
    fleet.apply(PG, {"backup": YEARLY})
    assert fleet.get(PG).status.conditions[0].status == "True", "its bundle may be applied next"
    deploy(fleet, service("db", "orders" if mounts == ["orders"] else "pg_data"), volumes=mounts)
    fleet.advance(60, step=20)
    ready = fleet.get(PG).status.conditions[0]
    assert (ready.status, ready.reason) == ("False", "NotMounted")
    deploy(fleet, service("db", "pg_data"), volumes=["pg_data"])
    fleet.advance(5)
    assert fleet.get(PG).status.conditions[0].reason == "InUse"


def test_a_volume_without_backups_of_its_own_restores_those_of_other_data(fleet: ElasticFleet) -> None:
    back_up_another_fleet(fleet)
    shop(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    assert (run(fleet, "restore").phase, mounted(fleet).writes) == ("done", {7})


def test_the_first_backup_into_the_repository_of_another_fleet_warns(fleet: ElasticFleet) -> None:
    back_up_another_fleet(fleet)
    shop(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    assert run(fleet, "backup").warning.startswith(f"{URL} also holds 1 backup of other data; if another fleet")
    assert run(fleet, "backup").warning == ""
    run(fleet, "reset")
    assert run(fleet, "backup").warning == ""


def test_the_backups_that_a_new_volume_was_restored_from_are_not_called_other_data(fleet: ElasticFleet) -> None:
    back_up_another_fleet(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    run(fleet, "restore", node="a")
    shop(fleet)
    assert run(fleet, "backup").warning == (
        f"{URL} also holds the backup that this volume was restored from; "
        "if the original is still running in another fleet, give each fleet its own backup.to"
    )


def test_a_new_volume_is_not_ready_after_a_failed_restore(fleet: ElasticFleet) -> None:
    fleet.apply(PG, {"backup": YEARLY})
    error = run(fleet, "restore", node="a").error
    (ready,) = fleet.get(PG).status.conditions
    assert (ready.status, f"will start empty, because its restore failed: {error}" in ready.message) == ("False", True)
    back_up_another_fleet(fleet)
    run(fleet, "restore", node="a")
    assert fleet.condition(PG)[0] == "Unused"


def test_the_progress_of_a_requested_backup_does_not_repeat_an_earlier_error(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    fail_backups(fleet, prepare_only=False)
    run(fleet, "backup")
    fleet.copy_result = lambda *_: Deferred("copying", 1)
    run(fleet, "backup")
    reason, message = fleet.condition(PG)
    assert (reason, message.startswith("is being backed up"), "disk full" in message) == ("BackupFailed", True, False)


@pytest.mark.parametrize("stop", [False, True])
def test_scheduled_backups_fail_while_their_file_system_is_unmounted(fleet: ElasticFleet, stop: bool) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": {**YEARLY, "stop": stop}})
    run(fleet, "backup")
    starts, fleet.storage.is_unmounted = len(fleet.agents["a"].starts), True
    advance_to_next_backup(fleet)
    fleet.advance(900, step=300)
    assert (fleet.condition(PG)[0], fleet.storage.strays) == ("BackupFailed", set())
    assert len(fleet.agents["a"].starts) == starts
    fleet.storage.is_unmounted = False
    fleet.advance(900, step=300)
    assert fleet.condition(PG)[0] == "InUse"


def test_scheduled_backups_go_on_after_a_move_away_from_a_local_repository(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    run(fleet, "backup")
    fleet.join("b")
    fleet.advance(5)
    run(fleet, "move", node="b")
    before, fleet.storage.is_unmounted = backups(fleet), True
    advance_to_next_backup(fleet)
    assert (fleet.get(PG).node, backups(fleet), fleet.condition(PG)[0]) == ("b", before + 1, "InUse")


def test_a_requested_backup_creates_a_missing_repository(fleet) -> None:
    fleet.join("c")
    shop(fleet, node="c")
    fleet.apply(PG, {"backup": YEARLY})
    run(fleet, "backup")
    before, fleet.storage.is_unmounted = backups(fleet), True
    run(fleet, "backup")
    assert (backups(fleet), fleet.condition(PG)[0]) == (before + 1, "InUse")


@pytest.mark.parametrize(
    ("cron", "keep", "count"),
    [
        ("0 * * * *", {"last": 2}, 48),
        ("0 3 * * *", {"last": 1}, 2),
        ("0 3 * * *", {"last": 2}, 0),
        ("0 3 * * 0", {"last": 1}, 0),
        ("0 * * * *", {"daily": 7}, 0),
        ("0 */6 * * *", {"last": 2, "daily": 7}, 0),
    ],
)
def test_a_policy_warns_if_it_retains_more_than_it_counts(cron: str, keep: dict[str, int], count: int) -> None:
    spec = parse(VolumeSpec, {"backup": {**BACKUP, "schedule": {"cron": cron}, "keep": keep}})
    warnings = validate_volume(ref_of(PG), spec, Mock())
    expected = f"spec.backup.keep.last: every backup stays for 48 hours, so this schedule retains about {count}"
    assert [each for each in warnings if "keep" in each] == ([expected] if count else [])
