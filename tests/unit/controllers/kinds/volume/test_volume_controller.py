"""Volumes with all controllers and scripted agents: lifetimes, unknown copies, lost nodes, operations and upgrades."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from rmctl.api.http.problems import Problem
from rmctl.api.http.write_rules.deletion_checks import check_node_unused, check_volume_empty
from rmctl.controllers.fleet.upgrades.volume_upgrade import create_existing_volumes
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.fleet.volumes.requests import VolumeRefused
from rmctl.controllers.kinds.volume import operations
from rmctl.controllers.planning.drain_preview import preview_drain
from rmctl.controllers.planning.sandbox import Sandbox
from rmctl.controllers.providers.agent_commands import PullImage
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.volume import Action
from rmctl.resources.records.copies import CopyRef, Snapshot
from rmctl.resources.records.copy_requests import BackUp, FillCopy
from rmctl.resources.records.effect import PULL_REFUSED, Applied, Deferred, Rejected
from rmctl.store import events, queue, resources
from rmctl.store.capacity.volumes import replace_reports
from rmctl.store.db.transaction import Tx
from rmctl.store.nodes import facts, put_facts
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.builders import a_pool
from tests.support.copies import FakeCopy
from tests.support.elastic_fleet import SMALL, ElasticFleet, a_tier, ref_of
from tests.support.shop_bundle import DB, SHOP, declare_lost, delay_stops, deploy, running, service
from tests.support.shop_volume import BACKUP, DATA, PG, copies, failing, mounted, run, set_status, shop, shop_with_data


def is_last_pass(request: Any) -> bool:
    return isinstance(request, FillCopy) and request.final


def test_a_persistent_volume_outlives_its_bundle(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, service("web"))
    fleet.delete(SHOP)
    assert fleet.condition(PG) == ("Unused", "is on a, and no job names it")
    fleet.apply("bundle/other", {"pool": "local", "jobs": [service("hog", vcpu=1, node="b")]})
    deploy(fleet, service("aaa"), service("db", "pg_data"), volumes=["pg_data"], persistentVolumes=False)
    fleet.advance(2)
    assert (running(fleet)["a"], mounted(fleet).writes) == (["aaa", "db"], DATA)


def test_scoped_data_can_be_reclaimed_until_it_expires(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, persistent=False)
    fleet.delete(SHOP)
    fleet.store.write(lambda tx: volume_requests.reclaim(tx, ref_of(PG)))
    shop(fleet, persistent=False)
    fleet.advance(2)
    assert mounted(fleet).writes == DATA
    fleet.delete(SHOP)
    fleet.advance(7 * 86_400 - 10, step=86_400)
    assert copies(fleet) == [("a", "retired")]
    fleet.advance(20, step=10)
    assert (fleet.get(PG), fleet.agents["a"].copies.by_name) == (None, {})


def test_making_volumes_persistent_restarts_nothing(fleet: ElasticFleet) -> None:
    shop(fleet, persistent=False)
    shop(fleet)
    assert (fleet.get(PG).status.persistent, len(fleet.agents["a"].starts)) == (True, 1)


def test_data_is_deleted_only_by_name_and_only_when_no_job_names_it(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    with pytest.raises(VolumeRefused, match="is in use by job/shop/primary/db"):
        fleet.write(lambda tx: volume_requests.delete(tx, ref_of(PG)))
    fleet.delete(SHOP)
    with pytest.raises(Problem, match="only its delete operation"):
        fleet.write(lambda tx: check_volume_empty(tx, fleet.get(PG), False))
    with pytest.raises(Problem, match="holds 1 persistent volume"):
        fleet.write(lambda tx: check_node_unused(tx, fleet.get("node/a"), False))
    fleet.write(lambda tx: volume_requests.delete(tx, ref_of(PG)))
    assert (fleet.get(PG), fleet.agents["a"].copies.by_name) == (None, {})


def test_an_unknown_copy_is_kept_and_its_job_waits_for_adoption(fleet: ElasticFleet) -> None:
    agent = fleet.agents["a"]
    agent.copies.by_name["shop.primary._shared.pg_data"] = FakeCopy(
        CopyRef("shop.primary._shared.pg_data"), "current", True, DATA
    )
    agent.report_copies()
    shop(fleet, persistent=False)
    assert (fleet.get(PG).status.state, fleet.condition(DB)[0], running(fleet)) == ("Unclaimed", "WaitingForVolume", {})
    assert (run(fleet, "adopt").phase, mounted(fleet).writes) == ("done", DATA)


def test_a_renamed_job_starts_after_the_old_one_has_exited(
    fleet: ElasticFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop(fleet)
    old = fleet.get(DB).status.instance_id
    delay_stops(fleet, "a", DB, monkeypatch)
    deploy(fleet, service("postgres", "pg_data"), volumes=["pg_data"])
    assert running(fleet) == {"a": ["db"]}
    fleet.agents["a"].report(old, state="exited", signal=15, cause="stopped")
    fleet.advance(1)
    assert running(fleet) == {"a": ["postgres"]}


def test_a_job_waits_for_the_volume_that_it_uses(fleet: ElasticFleet) -> None:
    deploy(fleet, service("db", "pg_data"), volumes=[{"name": "pg_data", "use": "media"}])
    assert fleet.condition(DB)[1] == "is waiting for volume/media, which does not exist; apply it, or import its data"
    fleet.apply("volume/media", {})
    assert (mounted(fleet).ref.volume, fleet.get(PG)) == ("media", None)


@pytest.mark.parametrize("persistent", [True, False])
@pytest.mark.parametrize("policy", ["replace", "stop"])
@pytest.mark.parametrize("is_declared", [True, False])
def test_a_job_leaves_a_node_that_is_lost_before_its_volume_is_created(fleet, persistent, policy, is_declared) -> None:
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    shop(fleet, service("web"), persistent=persistent, onDisconnect=policy)
    assert re.fullmatch("is assigned to a and is waiting for .* to be created", fleet.condition(DB)[1])
    if is_declared:
        fleet.agents["a"] = agent
        declare_lost(fleet, "a")
    else:
        fleet.advance(90, step=5)
    fleet.join("b")
    fleet.advance(30, step=2)
    assert running(fleet) == {"b": ["db", "web"]}


def test_after_a_node_is_lost_the_job_waits_for_a_restore_and_the_old_copy_can_be_adopted(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, service("web"))
    fleet.apply(PG, {"backup": BACKUP})
    assert run(fleet, "backup").phase == "done"
    mounted(fleet).writes |= {4}
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    with pytest.raises(VolumeRefused, match="may still be in use on a"):
        run(fleet, "restore")
    fleet.agents["a"] = agent
    declare_lost(fleet, "a")
    assert (fleet.get(PG).status.state, running(fleet)) == ("Lost", {})
    assert (run(fleet, "restore").phase, running(fleet), mounted(fleet).writes) == ("done", {"b": ["db", "web"]}, DATA)
    agent.instances.clear()
    fleet._connect(agent)
    fleet.advance(6)
    assert (run(fleet, "adopt").phase, mounted(fleet).writes) == ("done", DATA | {4})
    assert (running(fleet), copies(fleet)) == ({"a": ["db", "web"]}, [("a", "current"), ("b", "retired")])


def test_the_advice_for_a_lost_volume_with_a_plain_dump_is_to_load_it(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": {**BACKUP, "dump": {"job": "db", "command": ["pg_dump"]}}})
    fleet.copy_result = lambda *_: Applied(Snapshot("1234abcd", 0, 5, "dump", "host").encode())
    run(fleet, "backup")
    declare_lost(fleet, "a")
    assert re.findall("`rmctl (.*?)`", fleet.condition(PG)[1]) == [
        "volume reset shop/primary/pg_data",
        "volume export shop/primary/pg_data --from 1234abcd",
    ]


def test_jobs_name_the_other_volume_that_keeps_their_replica_down(fleet: ElasticFleet) -> None:
    own = "volume/shop/primary/web/own"
    shop_with_data(fleet, service("web", "own"))
    fleet.apply(PG, {"backup": BACKUP})
    run(fleet, "backup")
    agent = fleet.agents["a"]
    declare_lost(fleet, "a")
    assert run(fleet, "restore").warning == f"its jobs also need {own}, which is lost; see `rmctl why {own}`"
    assert "`rmctl volume reset shop/primary/web/own`" in fleet.condition(own)[1]
    assert fleet.get(DB).blocker_for("WaitingForVolume") == f"rmctl why {own}"
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(own), "reset"))
    agent.instances.clear()
    fleet._connect(agent)
    fleet.advance(10)
    assert running(fleet) == {"b": ["db", "web"]}
    assert run(fleet, "adopt").warning.endswith("which is on b: adopt its copy on a, or move this volume to b")
    assert fleet.get(DB).blocker_for("WaitingForVolume") == "rmctl migrate volume/shop/primary/pg_data --to b"
    fleet.copy_result = lambda *_: Deferred("busy", 1.0)
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(PG), "move", node="b"))
    fleet.advance(2)
    assert fleet.get(DB).blocker_for("WaitingForVolume") == "rmctl why volume/shop/primary/pg_data"
    fleet.copy_result = lambda *_: None
    fleet.advance(10)
    assert (fleet.get(PG).status.finished[0].phase, running(fleet)) == ("done", {"b": ["db", "web"]})
    assert fleet.get(DB).status.blocker is None


@pytest.mark.parametrize(("rule", "state"), [("stop", "InUse"), ("replace", "Lost")])
def test_an_automatic_restore_needs_fenced_users(fleet: ElasticFleet, rule: str, state: str) -> None:
    shop_with_data(fleet, onDisconnect=rule)
    fleet.apply(PG, {"backup": BACKUP, "restoreAfterSeconds": 30})
    run(fleet, "backup")
    fleet.disconnect("a")
    fleet.advance(150, step=5)
    is_restored = rule == "stop"
    assert (fleet.get(PG).status.state, fleet.condition(PG, "WritesLost") is not None) == (state, is_restored)
    assert running(fleet) == ({"b": ["db"]} if is_restored else {})


@pytest.mark.parametrize("other", [{}, {"backup": BACKUP}, {"backup": BACKUP, "restoreAfterSeconds": 900}])
def test_no_volume_is_restored_automatically_while_its_job_needs_another_lost_one(fleet, other) -> None:
    deploy(
        fleet, service("db", "pg_data", "own", onDisconnect="stop"), volumes=["pg_data", "own"], persistentVolumes=True
    )
    fleet.join("b")
    fleet.apply(PG, {"backup": BACKUP, "restoreAfterSeconds": 30})
    fleet.apply("volume/shop/own", other)
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(150, step=5)
    assert copies(fleet) == [("a", "current")]
    assert "its jobs also need volume/shop/primary/own" in fleet.condition(PG)[1]
    agent.instances.clear()
    fleet._connect(agent)
    fleet.wait(fleet.is_running, 60)


def test_the_automatic_restores_of_a_jobs_volumes_choose_one_node(fleet: ElasticFleet) -> None:
    deploy(
        fleet, service("db", "pg_data", "own", onDisconnect="stop"), volumes=["pg_data", "own"], persistentVolumes=True
    )
    fleet.join("b")
    for name, seconds in ((PG, 30), ("volume/shop/own", 40)):
        fleet.apply(name, {"backup": BACKUP, "restoreAfterSeconds": seconds})
    fleet.disconnect("a")
    fleet.copy_result = lambda _, sent: (
        Deferred("restoring", 1) if sent.request.copy.volume.endswith("pg_data") else Rejected("try again")
    )
    fleet.advance(120, step=5)
    fleet.join("a2", vcpu=1)
    fleet.join("a3", vcpu=8)
    fleet.copy_result = lambda _, sent: Deferred("restoring", 1)
    fleet.advance(70, step=5)
    fleet.copy_result = lambda *_: None
    fleet.advance(20, step=5)
    assert running(fleet) == {"b": ["db"]}


def test_a_failed_restore_leaves_the_job_untouched(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": BACKUP})
    failed = run(fleet, "restore", snapshot="deadbeef")
    assert (failed.error, copies(fleet)) == ("the repository has no such backup", [("a", "current")])
    assert (len(fleet.agents["a"].starts), len(fleet.agents["a"].copies.by_name)) == (1, 1)


def test_a_failing_backup_restarts_the_job_and_becomes_overdue(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": {**BACKUP, "stop": True, "maxAgeHours": 2, "schedule": {"cron": "0 * * * *"}}})
    fleet.copy_result = failing(lambda request: isinstance(request, BackUp) and not request.prepare_only)
    fleet.advance(2 * 3600 + 600, step=600)
    assert fleet.condition(PG, "BackupOverdue")[1].endswith("the last attempt failed: disk full")
    assert (running(fleet), fleet.get(DB).status.restarts.last_hour) == ({"a": ["db"]}, 0)
    fleet.copy_result = lambda *_: None
    fleet.advance(3600, step=600)
    assert fleet.condition(PG, "BackupOverdue")[0] == "NotYet"


def record_backups(fleet: ElasticFleet) -> list[BackUp]:
    requests: list[BackUp] = []

    def record(_agent: Any, command: Any) -> None:
        if isinstance(command.request, BackUp):
            requests.append(command.request)

    fleet.copy_result = record
    return requests


@pytest.mark.parametrize("stop", [False, True])
def test_only_a_scheduled_backup_removes_anything(
    fleet: ElasticFleet, monkeypatch: pytest.MonkeyPatch, stop: bool
) -> None:
    fleet.join("c")
    shop(fleet, node="c")
    policy = {**BACKUP, "keep": {"daily": 7}, "stop": stop}
    fleet.apply(PG, {"backup": policy})
    run(fleet, "backup")
    monkeypatch.setattr(operations, "MAINTENANCE_SECONDS", 0)
    requests = record_backups(fleet)
    manual = run(fleet, "backup")
    assert {(request.keep, request.maintain, request.trigger) for request in requests} == {((), False, "manual")}
    assert manual.phase == "done"
    requests.clear()
    fleet.apply(PG, {"backup": {**policy, "schedule": {"cron": "* * * * *"}}})
    fleet.advance(70, step=5)
    assert (requests[0].maintain, requests[-1].keep, requests[-1].trigger) == (
        True,
        ("--keep-daily=7", "--keep-within=48h"),
        "schedule",
    )


def test_removed_backups_are_events(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": {**BACKUP, "keep": {"last": 1}, "schedule": {"cron": "* * * * *"}}})
    result = Snapshot("1234abcd", 0, 5, "files", "host", expired=(("a469f3e5", 86_400.0),), discarded=2)
    fleet.copy_result = lambda *_: Applied(result.encode())
    fleet.advance(65, step=5)
    recorded = fleet.store.write(lambda tx: events.list_for(tx, ref_of(PG)))
    assert {event.message for event in recorded if event.type == "BackupsRemoved"} == {
        "removed the backups that backup.keep no longer retains: a469f3e5 (1970-01-02T00:00:00Z)",
        "removed 2 incomplete snapshots of failed backups",
    }


def test_a_drain_moves_all_volumes_of_co_located_jobs(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, service("cache", "own"), service("web"))
    fleet.apply("drain/a", {"node": "a", "moveVolumes": True})
    fleet.advance(10)
    assert (running(fleet), mounted(fleet).writes) == ({"b": ["cache", "db", "web"]}, DATA)
    assert (fleet.get("drain/a").status.phase, fleet.agents["a"].copies.by_name) == ("done", {})


@pytest.mark.parametrize("action", ["backup", "reset"])
def test_a_job_that_was_stopped_for_its_volume_resumes_on_a_cordoned_node(fleet: ElasticFleet, action: Action) -> None:
    shop_with_data(fleet, service("web"))
    fleet.apply(PG, {"backup": {**BACKUP, "stop": True}})
    fleet.apply("node/a", {"cordoned": True})
    assert (run(fleet, action).phase, running(fleet)) == ("done", {"a": ["db", "web"]})
    assert (len(fleet.agents["a"].starts), fleet.get(DB).status.resuming) == (3, False)


def test_a_drain_whose_move_fails_restarts_the_job_and_does_not_stop_it_again(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.copy_result = failing(is_last_pass)
    fleet.apply("drain/a", {"node": "a", "moveVolumes": True})
    fleet.advance(200, step=5)
    assert (running(fleet), len(fleet.agents["a"].starts)) == ({"a": ["db"]}, 2)
    assert "volume/shop/primary/pg_data (cannot move: disk full)" in fleet.condition("drain/a")[1]


@pytest.mark.parametrize("problem", ["secret", "repository"])
def test_a_backup_that_cannot_begin_stops_no_job(fleet: ElasticFleet, problem: str) -> None:
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": {**BACKUP, "stop": True, "secret": "typo" if problem == "secret" else "backups"}})
    fleet.copy_result = failing(lambda request: isinstance(request, BackUp))
    assert (run(fleet, "backup").phase, len(fleet.agents["a"].starts)) == ("failed", 1)


def test_a_move_stops_no_job_if_the_target_cannot_pull_its_image(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.pull_result = Deferred("db:1 does not exist", 60, PULL_REFUSED)
    assert (run(fleet, "move").error, len(fleet.agents["a"].starts)) == ("db:1 does not exist", 1)
    assert copies(fleet) == [("a", "current")]


@pytest.mark.parametrize(("image", "has_update"), [("db:1", False), ("db:1", True), ("localhost/db:1", False)])
def test_a_move_pulls_the_image_that_the_job_will_start_with(fleet: ElasticFleet, image: str, has_update: bool) -> None:
    """The tag may have moved since the job started, and the registry may no longer have the old digest."""
    shop_with_data(fleet, image=image)
    digest = f"sha256:{'1' * 64}"
    fleet.agents["a"].report(fleet.get(DB).status.instance_id, image_digest=digest)
    fleet.advance(1)
    fleet.pull_result = Deferred("does not exist", 60, PULL_REFUSED)
    if has_update:
        shop(fleet, image="db:2")
    pulls, execute = [], fleet.agents["b"].execute

    def record_pulls(command: Any) -> Any:
        pulls.extend([command.image] if isinstance(command, PullImage) else [])
        return execute(command)

    fleet.agents["b"].execute = record_pulls
    assert (run(fleet, "move").error, len(fleet.agents["a"].starts)) == ("does not exist", 1)
    current = f"db@{digest}" if image == "db:1" else image  # no registry has a local build's digest
    assert set(pulls) == {"db:2" if has_update else current}


def test_a_drain_preview_does_not_promise_to_move_a_pinned_job_between_its_crashes(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, node="a")
    fleet.exit(DB, 1)
    assert fleet.get(DB).status.phase == "backoff"
    with fleet.store.read() as tx, Sandbox(tx, fleet.manager.fleet.copy()) as sandbox:
        (job,) = preview_drain(sandbox, ["a"], DrainSpec(node="a", move_volumes=True))["jobs"]
    assert job["reason"].startswith("is pinned to a: ")


@pytest.mark.parametrize(("is_final", "starts"), [(False, 1), (True, 2)])
def test_a_move_does_not_switch_to_a_node_that_has_filled_up(fleet: ElasticFleet, is_final: bool, starts: int) -> None:
    shop_with_data(fleet)
    slow = Deferred("copying", 1)
    fleet.copy_result = lambda _, command: slow if getattr(command.request, "final", None) is is_final else None
    move = run(fleet, "move")
    fleet.apply("bundle/other", {"pool": "local", "jobs": [service("hog", vcpu=2, node="b")]})
    fleet.copy_result = lambda *_: None
    fleet.advance(5)
    assert fleet.get(PG).status.find_operation(move.id).error.startswith("no existing node fits job/shop/primary/db")
    assert (running(fleet)["a"], len(fleet.agents["a"].starts), mounted(fleet).writes) == (["db"], starts, DATA)


def test_a_drain_spreads_its_volumes_over_the_nodes_that_fit(fleet: ElasticFleet) -> None:
    for name in ("one", "two"):
        fleet.apply(f"bundle/{name}", {"pool": "local", "jobs": [service(name, "own", vcpu=1)]})
    fleet.join("b", vcpu=1)
    fleet.join("c", vcpu=1)
    fleet.apply("drain/a", {"node": "a", "moveVolumes": True})
    fleet.advance(20)
    assert (fleet.get("drain/a").status.phase, sorted(volume.node for volume in fleet.list("volume"))) == (
        "done",
        ["b", "c"],
    )


def test_no_volume_switches_if_one_of_the_group_fails(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, service("cache", "own"))
    fleet.copy_result = failing(lambda request: is_last_pass(request) and request.copy.volume.endswith(".own"))
    assert run(fleet, "move").error == "a volume that moves with it failed: disk full"
    assert (running(fleet), fleet.agents["b"].copies.by_name) == ({"a": ["cache", "db"]}, {})


def test_a_move_keeps_its_source_if_the_job_does_not_become_ready(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.becomes_ready = False
    assert run(fleet, "move").phase == "starting"
    fleet.advance(620, step=20)
    assert copies(fleet) == [("a", "retired"), ("b", "current")]


def test_a_move_does_not_wait_for_a_new_bundle_that_cannot_use_its_data(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, persistent=False)
    fleet.copy_result = lambda _, command: Deferred("still copying", 1.0) if is_last_pass(command.request) else None
    move = run(fleet, "move")
    fleet.delete(SHOP)
    shop(fleet, persistent=False)
    fleet.copy_result = lambda *_: None
    fleet.advance(10)
    assert fleet.get(PG).status.find_operation(move.id).phase == "done"
    assert (fleet.condition(DB)[0], mounted(fleet).writes) == ("Running", frozenset())


def test_a_restored_server_does_not_remove_the_copy_of_a_move_that_has_finished(fleet: ElasticFleet) -> None:
    shop_with_data(fleet)
    fleet.copy_result = lambda _, command: Deferred("copying", 1) if getattr(command.request, "final", False) else None
    assert run(fleet, "move").phase == "copying"
    backed_up, fleet.copy_result = fleet.get(PG).status, lambda *_: None
    fleet.advance(5)
    set_status(fleet, backed_up)
    assert (copies(fleet), running(fleet)) == ([("a", "current"), ("b", "unclaimed")], {})
    assert (run(fleet, "adopt").phase, mounted(fleet).writes) == ("done", DATA)


def test_a_restored_server_forgets_when_retired_copies_expire(fleet: ElasticFleet) -> None:
    shop_with_data(fleet, persistent=False)
    fleet.delete(SHOP)
    set_status(fleet, fleet.get(PG).status)
    fleet.advance(8 * 86_400, step=86_400)
    assert copies(fleet) == [("a", "retired")]


def test_a_persistent_volume_keeps_a_drained_cloud_instance(fleet: ElasticFleet) -> None:
    fleet.apply("pool/local", {"tiers": [*a_pool()["tiers"], a_tier(idleSeconds=10)]})
    fleet.apply("node/a", {"cordoned": True})
    shop(fleet)
    fleet.wait(fleet.is_running, 60)
    node = fleet.get(DB).status.node
    fleet.delete(SHOP)
    fleet.apply(f"drain/{node}", {"node": node, "force": True, "reason": "a test", "timeoutMs": 0})
    fleet.advance(40, step=5)
    assert (fleet.condition(f"node/{node}", "Retained")[0], len(fleet.cloud.live_instances)) == ("UnusedVolumes", 1)
    fleet.write(lambda tx: volume_requests.delete(tx, ref_of(PG)))
    fleet.advance(20, step=5)
    assert not fleet.cloud.live_instances


def test_a_lost_volume_that_fits_no_existing_node_says_what_would_help(fleet: ElasticFleet) -> None:
    shop(fleet)
    tier = a_tier()
    fleet.apply("pool/local", {"tiers": [*a_pool()["tiers"], tier]})
    declare_lost(fleet, "a")
    assert run(fleet, "reset").error.endswith("first free capacity, or add a node or a hot spare")
    shape = {"instanceType": SMALL["instanceType"], "region": tier["region"]}
    fleet.apply("spare-pool/local", {"pool": "local", "targetCount": 1, "shape": shape})
    fleet.wait(lambda: fleet.get("spare-pool/local").status.ready, 300)
    assert not run(fleet, "reset").error
    fleet.wait(fleet.is_running, 60)


def test_the_upgrade_gives_running_jobs_their_existing_engine_volumes(fleet: ElasticFleet) -> None:
    """`test_released_data` checks that they do not restart, which takes start requests of that time."""
    fleet.join("old")
    deploy(fleet, service("db", "pg_data", "own", node="old"), volumes=["pg_data"])

    def upgrade(tx: Tx) -> None:
        for volume in resources.list_all(tx, "volume"):
            resources.drop_finalizers(tx, volume)
        replace_reports(tx, "old", {})
        put_facts(tx, replace(facts(tx, "old"), reports_copies=False))
        create_existing_volumes(tx)

    fleet.write(upgrade)
    names = [(volume.status.state, volume.status.current.name) for volume in fleet.list("volume")]
    assert names == [("InUse", "shop.primary.db.own"), ("InUse", "shop.primary._shared.pg_data")]


def test_a_job_that_is_waiting_for_a_backup_reports_its_silent_node(fleet: ElasticFleet) -> None:
    shop(fleet)
    fleet.apply(PG, {"backup": {**BACKUP, "stop": True}})
    fleet.advance(3)
    fleet.copy_result = lambda _, sent: (
        Deferred("busy", 1) if fleet.get(PG).status.operation.phase == "copying" else None
    )
    run(fleet, "backup")
    assert fleet.condition(DB)[0] == "Starting"
    fleet.disconnect("a")
    fleet.advance(20, step=5)
    assert fleet.condition(DB)[0] == "NodeSilent"


@pytest.mark.parametrize(
    ("queue", "problem"),
    [({"backfill": True}, "no existing node fits"), ({"projects": {"*": {"limits": {"vcpu": 0.25}}}}, "limit")],
)
def test_a_move_does_not_stop_a_job_that_would_then_be_queued(fleet: ElasticFleet, queue: Any, problem: str) -> None:
    shop(fleet, vcpu=0.5)
    fleet.join("b")
    fleet.apply("bundle/small", {"pool": "local", "jobs": [service("small", vcpu=0.5, node="b")]})
    fleet.apply("pool/local", {"queue": queue})
    fleet.apply("bundle/large", {"pool": "local", "jobs": [service("large", vcpu=2, node="b")]})
    assert problem in run(fleet, "move").error
    assert (running(fleet)["a"], len(fleet.agents["a"].starts)) == (["db"], 1)


def test_a_new_volume_waits_for_its_agent_without_polling(fleet):
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    shop(fleet)
    with fleet.store.read() as tx:
        assert all(key.available_at > tx.now + 5 for key in queue.list_all(tx) if key.kind == "volume")
    fleet.agents["a"] = agent
    fleet.restart_agent("a")
    assert copies(fleet) == [("a", "current")]
