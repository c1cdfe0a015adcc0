"""The volumes of a bundle are restored in one operation: all of them switch, or none."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.fleet.volumes.requests import VolumeRefused
from rmctl.resources.kinds.volume import Operation
from rmctl.resources.records.copy_requests import FillCopy
from rmctl.resources.records.effect import Deferred
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet, ref_of
from tests.support.http_serving import API, serving
from tests.support.shop_bundle import SHOP, declare_lost, deploy, running, service
from tests.support.shop_volume import BACKUP, failing

pytestmark = pytest.mark.slow
OLD, NEW = frozenset({1}), frozenset({1, 2})


def write_everywhere(fleet: ElasticFleet, writes: frozenset[int]) -> None:
    for copy in (copy for agent in fleet.agents.values() for copy in agent.copies.by_name.values()):
        copy.writes = writes


def back_up_and_write(fleet: ElasticFleet) -> list[tuple[frozenset[int], ...]]:
    """Back up `OLD`, and write `NEW`. Returns a log of the data on which each later instance starts."""
    write_everywhere(fleet, OLD)
    for volume in fleet.list("volume"):
        fleet.apply(str(volume.ref), {"backup": BACKUP})
        fleet.write(lambda tx, ref=volume.ref: volume_requests.begin(tx, ref, "backup"))
    write_everywhere(fleet, NEW)
    log: list[tuple[frozenset[int], ...]] = []
    fleet.refusal = lambda agent, start: log.append(
        tuple(agent.copies.by_name[mount.copy.name].writes for mount in start.mounts.values())
    )
    return log


@pytest.fixture
def starts(fleet: ElasticFleet) -> list[tuple[frozenset[int], ...]]:
    """One job mounts the volumes x and y."""
    deploy(fleet, service("db", "x", "y"), volumes=["x", "y"], persistentVolumes=True)
    return back_up_and_write(fleet)


def restore(fleet: ElasticFleet, **options: Any) -> list[Operation]:
    started = fleet.store.write(lambda tx: volume_requests.restore_bundle(tx, ref_of(SHOP), **options))
    fleet.advance(8)
    return [volume.status.find_operation(started.id) for volume in fleet.list("volume")]


def is_fill_of_y(request: Any) -> bool:
    return isinstance(request, FillCopy) and request.copy.volume.endswith(".y")


def delay_y(fleet: ElasticFleet) -> None:
    fleet.copy_result = lambda _, command: Deferred("copying", 1) if is_fill_of_y(command.request) else None


def test_the_job_restarts_once_when_all_copies_are_filled(fleet, starts) -> None:
    delay_y(fleet)
    assert ([each.phase for each in restore(fleet)], starts) == (["filled", "filling"], [])
    assert fleet.condition("volume/shop/x")[1] == "is being restored on a: waiting for the other volumes of the restore"
    fleet.restart_server()
    fleet.copy_result = lambda *_: None
    fleet.advance(10)
    assert ([volume.status.finished[0].phase for volume in fleet.list("volume")], starts) == (
        ["done"] * 2,
        [(OLD, OLD)],
    )


def test_no_volume_switches_if_one_repository_is_damaged(fleet, starts) -> None:
    fleet.copy_result = failing(is_fill_of_y)
    assert [each.error for each in restore(fleet)] == [
        "the restore of volume/shop/primary/y failed: disk full",
        "disk full",
    ]
    assert (starts, [copy.writes for copy in fleet.agents["a"].copies.by_name.values()]) == ([], [NEW, NEW])


def test_aborting_one_volume_aborts_all(fleet, starts) -> None:
    delay_y(fleet)
    restore(fleet)
    fleet.write(lambda tx: volume_requests.abort(tx, ref_of("volume/shop/x")))
    fleet.advance(5)
    assert ([volume.status.finished[0].phase for volume in fleet.list("volume")], starts) == (["failed"] * 2, [])


def test_nothing_begins_if_one_volume_is_busy(fleet, starts) -> None:
    delay_y(fleet)
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of("volume/shop/y"), "verify"))
    with pytest.raises(VolumeRefused, match="volume/shop/primary/y is busy"):
        restore(fleet)
    assert (fleet.get("volume/shop/x").status.operation, starts) == (None, [])


@pytest.mark.parametrize("is_lost", [False, True])
def test_volumes_that_share_a_job_get_one_new_node(fleet, starts, is_lost: bool) -> None:
    fleet.join("b")
    fleet.join("c")
    if is_lost:
        declare_lost(fleet, "a")
    first, second = restore(fleet, node=None if is_lost else "c")
    assert (first.warning, second.warning, second.node) == ("", "", first.node if is_lost else "c")
    assert (running(fleet), starts) == ({first.node: ["db"]}, [(OLD, OLD)])


def test_volumes_on_different_nodes_stay_there(fleet) -> None:
    fleet.join("b")
    deploy(fleet, service("db", "x", node="a"), service("files", "y", node="b"), network=None, persistentVolumes=True)
    starts = back_up_and_write(fleet)
    assert [(each.phase, each.node) for each in restore(fleet)] == [("done", "a"), ("done", "b")]
    assert starts == [(OLD,), (OLD,)]


def test_jobs_that_do_not_fit_one_node_together_are_spread(fleet) -> None:
    deploy(fleet, service("db", "x", vcpu=1), service("files", "y", vcpu=1), network=None, persistentVolumes=True)
    back_up_and_write(fleet)
    declare_lost(fleet, "a")
    fleet.join("b", vcpu=1)
    assert "no existing node fits job/shop/primary/files" in restore(fleet)[1].error
    fleet.join("c", vcpu=1)
    restore(fleet)
    assert sorted(running(fleet).values()) == [["db"], ["files"]]


def test_the_route_checks_its_request_and_restores_the_named_backups(fleet, starts) -> None:
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of("volume/shop/y"), "backup"))
    with serving(store=fleet.store, now=lambda: fleet.clock.time) as served:
        for path, body, code, text in (
            ("bundles/shop", {"action": "reset"}, 422, "action"),
            ("bundles/shop", {"action": "restore", "snapshots": {"shop/x": "--help"}}, 422, "snapshots"),
            ("bundles/shop", {"action": "restore", "snapshots": {"other": "latest"}}, 409, 'mounts no volume \\"other'),
            ("bundles/shop", {"action": "restore", "node": "z"}, 409, "does not exist"),
            ("bundles/gone", {"action": "restore"}, 404, "not found"),
            ("bundles/shop", {"action": "restore", "dryRun": True}, 202, '"group":["shop.primary.x","shop.primary.y"]'),
        ):
            response = served.client.post(f"{API}/{path}/operation", json=body)
            assert (response.status_code, text in response.text) == (code, True), response.text
        assert [volume.status.operation for volume in fleet.list("volume")] == [None, None]
        body = {"action": "restore", "snapshots": {"shop/x": "latest", "shop.primary.y": "00000000"}}
        served.client.post(f"{API}/bundles/shop/operation", json=body).raise_for_status()
    fleet.advance(8)
    assert starts == [(OLD, OLD)]
