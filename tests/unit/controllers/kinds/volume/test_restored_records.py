"""A restored server believes a volume's repository and nodes, and not its own older records."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rmctl.cli.commands import volume as volume_commands
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.copy_requests import ListBackups
from rmctl.resources.records.effect import Deferred, Rejected
from rmctl.store import effects, resources
from rmctl.store.capacity import capacity_audit
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.fixtures.volume_cli import volume_cli  # noqa: F401
from tests.support.elastic_fleet import Agent, ElasticFleet, ref_of
from tests.support.server_restores import back_up, restore_server, resume_server
from tests.support.shop_bundle import DB, SHOP, deploy, running, service
from tests.support.shop_volume import BACKUP, DATA, PG, YEARLY, copies, doctor, mounted, run, shop_with_data
from tests.support.waiting import until

pytestmark = pytest.mark.slow
NEWEST = DATA | {4}
AUTOMATIC = {"backup": YEARLY, "restoreAfterSeconds": 10}


def begin(fleet: ElasticFleet, directory: Path, spec: dict = AUTOMATIC) -> None:
    shop_with_data(fleet, onDisconnect="stop")
    fleet.apply(PG, spec)
    fleet.advance(3)
    back_up(directory)
    fleet.advance(3)


def write_and_back_up(fleet: ElasticFleet) -> str:
    mounted(fleet).writes = NEWEST
    return run(fleet, "backup").backup.id


def lose_server_and(fleet: ElasticFleet, directory: Path, node: str = "a") -> Agent:
    (agent,) = restore_server(fleet, directory, without=[node])
    fleet.advance(20, step=5)
    lost = {LOST_ANNOTATION: rfc3339(fleet.clock.time)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(f"node/{node}")), annotations=lost))
    fleet.advance(40, step=5)
    return agent


def bring_back(fleet: ElasticFleet, agent: Agent) -> None:
    agent.instances.clear()
    fleet._connect(agent)
    fleet.advance(5)


def advice(fleet: ElasticFleet) -> list[str]:
    return [
        each.replace(" shop/primary/pg_data", "") for each in re.findall("`rmctl volume (.*?)`", fleet.condition(PG)[1])
    ]


def respond_to_reads(fleet: ElasticFleet, response: object, node: str = "b") -> None:
    fleet.copy_result = lambda agent, sent: (
        response if agent.name == node and isinstance(sent.request, ListBackups) else None
    )


def test_an_automatic_restore_takes_the_backup_that_followed_the_servers(fleet, tmp_path) -> None:
    begin(fleet, tmp_path)
    write_and_back_up(fleet)
    newest, _ = fleet.storage.snapshots[fleet.get(PG).repository][-1]
    lose_server_and(fleet, tmp_path)
    assert mounted(fleet).writes == NEWEST
    assert rfc3339(int(newest.at)) in fleet.condition(PG, "WritesLost")[1]


def test_a_first_backup_that_followed_the_servers_is_offered(fleet, tmp_path) -> None:
    begin(fleet, tmp_path, {"backup": YEARLY | {"stop": True}})
    newest = write_and_back_up(fleet)
    lose_server_and(fleet, tmp_path)
    assert (fleet.get(PG).status.last_backup.id, advice(fleet), doctor(fleet)) == (newest, ["restore", "reset"], [])


@pytest.mark.parametrize("is_new", [False, True])
def test_a_policy_that_is_applied_again_finds_its_backups(fleet, tmp_path, is_new: bool) -> None:
    begin(fleet, tmp_path, {} if is_new else {"backup": YEARLY})
    fleet.apply(PG, later := {"backup": YEARLY | {"to": "/elsewhere"}})
    newest = write_and_back_up(fleet)
    lose_server_and(fleet, tmp_path)
    fleet.apply(PG, later)
    fleet.advance(2)
    assert fleet.get(PG).status.last_backup.id == newest


@pytest.mark.parametrize(("action", "node"), [("restore", "a"), ("reset", "a"), ("restore", "b")])
def test_a_newer_backup_of_unknown_origin_has_to_be_chosen(fleet, tmp_path, action, node: str) -> None:
    begin(fleet, tmp_path)
    run(fleet, action, node=node)
    newest = write_and_back_up(fleet)
    lose_server_and(fleet, tmp_path, node)
    assert running(fleet) == {}
    assert fleet.condition(PG, "Stalled") is not None
    assert f"restore --from {newest}" in advice(fleet)
    assert f"--from {newest}" in run(fleet, "restore").error
    run(fleet, "restore", snapshot=newest)
    assert mounted(fleet).writes == NEWEST


def test_the_cli_asks_for_from_instead_of_skipping_such_a_backup(fleet, tmp_path, request, monkeypatch) -> None:
    begin(fleet, tmp_path)
    run(fleet, "restore")
    newest = write_and_back_up(fleet)
    lose_server_and(fleet, tmp_path)
    history = [snapshot for snapshot, _ in fleet.storage.snapshots[fleet.get(PG).repository]]
    monkeypatch.setattr(volume_commands, "_snapshots", lambda *_: history)  # the scripted agents serve no streams
    result = request.getfixturevalue("rmctl")("volume", "restore", "shop/pg_data")
    assert result.code == 3
    assert f"use --from {newest}" in result.err


def test_until_its_node_reports_a_volume_is_not_backed_up_and_its_last_backup_is_in_doubt(fleet, tmp_path) -> None:
    begin(fleet, tmp_path, {"backup": BACKUP | {"schedule": {"cron": "* * * * *"}}})
    restore_server(fleet, tmp_path, without=["a"], resume=False)
    assert "the restored server" in doctor(fleet)[0]
    fleet.advance(30, step=5)
    volume = fleet.get(PG)
    assert [each.kind for each in fleet.store.write(lambda tx: effects.list_of(tx, volume.uid))] == ["ListBackups"]


def test_another_fleets_backup_from_before_the_servers_delays_nothing(fleet, tmp_path) -> None:
    fleet.storage.other_fleet = "elsewhere"
    begin(fleet, tmp_path)
    lose_server_and(fleet, tmp_path)
    assert mounted(fleet).writes == DATA


def test_an_automatic_restore_waits_until_some_node_can_read_the_repository(fleet, tmp_path) -> None:
    begin(fleet, tmp_path)
    write_and_back_up(fleet)
    respond_to_reads(fleet, Rejected("no route to host"))
    lose_server_and(fleet, tmp_path)
    assert (running(fleet), advice(fleet)) == ({}, ["history", "restore --from ID", "reset"])
    assert "no route to host" in fleet.condition(PG, "Stalled")[1]
    assert "no route to host" in doctor(fleet)[0]
    fleet.join("c")
    fleet.advance(130, step=10)
    assert mounted(fleet).writes == NEWEST


@pytest.mark.parametrize("action", ["restore", "reset", "delete"])
def test_an_explicit_request_does_not_wait_for_the_repository(fleet, tmp_path, action) -> None:
    begin(fleet, tmp_path)
    newest = write_and_back_up(fleet)
    respond_to_reads(fleet, Deferred("reading", 1.0), "a")
    restore_server(fleet, tmp_path)
    fleet.advance(3)
    if action == "delete":
        fleet.delete(SHOP)
        fleet.write(lambda tx: volume_requests.delete(tx, ref_of(PG)))
        fleet.wait(lambda: fleet.get(PG) is None, 10)
    else:
        assert run(fleet, action, snapshot=newest).phase == "done"


@pytest.mark.parametrize(("node", "is_late"), [("a", False), ("b", False), ("b", True)])
def test_a_copy_that_was_adopted_since_is_not_retired(fleet, tmp_path, node: str, is_late: bool) -> None:
    shop_with_data(fleet)
    run(fleet, "reset", node=node)
    back_up(tmp_path)
    run(fleet, "adopt")
    in_use = mounted(fleet)
    for agent in restore_server(fleet, tmp_path, without=["a"] if is_late else []):
        fleet.advance(5)
        fleet._connect(agent)
    fleet.advance(5)
    assert (in_use.state, fleet.get(PG).status.state) == ("current", "Unclaimed")
    end_instances(fleet)
    assert (run(fleet, "adopt").copy_id, mounted(fleet).writes) == (in_use.ref.id, DATA)


def end_instances(fleet: ElasticFleet) -> None:
    """The scripted agents ignore a Welcome's list of the instances to stop."""
    for agent in fleet.agents.values():
        for instance in [each for each in agent.instances.values() if each.alive]:
            agent.report(instance.id, state="exited", signal=15, cause="stopped")


def test_a_copy_on_a_late_node_is_kept_beside_a_requested_restore(fleet, tmp_path) -> None:
    begin(fleet, tmp_path, {"backup": YEARLY})
    run(fleet, "move")
    (late,) = restore_server(fleet, tmp_path, without=["b"])
    fleet.advance(3)
    run(fleet, "restore")
    fleet._connect(late)
    fleet.advance(3)
    assert copies(fleet) == [("b", "retired"), ("a", "current")]
    assert advice(fleet) == [f"adopt --copy {fleet.get(PG).status.copies[0].id}"]


def change_copy_after_the_backup(fleet: ElasticFleet, directory: Path, action, spec: dict) -> None:
    shop_with_data(fleet, onDisconnect="stop")
    fleet.apply(PG, spec)
    run(fleet, "reset", node="b")
    run(fleet, "reset", node="a")
    run(fleet, "backup")
    back_up(directory)
    fleet.advance(3)
    run(fleet, action, node="a", copy_id=fleet.get(PG).status.copies[0].id)


@pytest.mark.parametrize(
    ("history", "choice"), [("reset", "restore"), ("reset", "reset"), ("reset", "adopt"), ("adopt", "restore")]
)
def test_a_late_copy_stops_no_job_whose_data_an_operator_has_chosen(fleet, tmp_path, history, choice) -> None:
    change_copy_after_the_backup(fleet, tmp_path, history, {"backup": YEARLY})
    newest, late = write_and_back_up(fleet), mounted(fleet)
    agent = lose_server_and(fleet, tmp_path)
    run(fleet, choice, snapshot=newest)
    instance = fleet.get(DB).status.instance_id
    bring_back(fleet, agent)
    assert (running(fleet), fleet.get(DB).status.instance_id) == ({"b": ["db"]}, instance)
    assert (late.state, advice(fleet)[-1]) == ("retired", f"adopt --copy {late.ref.id}")
    assert run(fleet, "adopt").copy_id == late.ref.id
    assert mounted(fleet).writes == NEWEST
    assert "volume adopt" not in fleet.condition(PG)[1]


@pytest.mark.parametrize(("history", "state"), [("backup", "InUse"), ("adopt", "InUse"), ("reset", "Unclaimed")])
def test_an_automatic_restore_replaces_only_the_origin_of_its_backup(fleet, tmp_path, history, state: str) -> None:
    change_copy_after_the_backup(fleet, tmp_path, history, AUTOMATIC | {"backup": YEARLY | {"stop": True}})
    if history == "adopt":
        write_and_back_up(fleet)
    agent = lose_server_and(fleet, tmp_path)
    assert running(fleet) == {"b": ["db"]}
    bring_back(fleet, agent)
    assert fleet.get(PG).status.state == state


def test_a_choice_does_not_outlast_the_next_restore_of_the_server(fleet, tmp_path) -> None:
    begin(fleet, tmp_path, {})
    restore_server(fleet, tmp_path)
    run(fleet, "reset")
    (tmp_path / "backup.db").unlink()
    back_up(tmp_path)
    run(fleet, "move")
    restore_server(fleet, tmp_path)
    fleet.advance(3)
    assert ("b", "unclaimed") in copies(fleet)


@pytest.mark.parametrize("is_lost", [True, False])
@pytest.mark.untraced
def test_the_copy_in_an_outdated_record_is_not_offered_as_the_way_back(fleet, tmp_path, request, is_lost: bool) -> None:
    begin(fleet, tmp_path, {})
    in_use = run(fleet, "reset", node="a").copy_id
    (lose_server_and if is_lost else restore_server)(fleet, tmp_path)
    end_instances(fleet)
    fleet.advance(3)
    with ThreadPoolExecutor(1) as thread:
        reset = thread.submit(request.getfixturevalue("rmctl"), "volume", "reset", PG, "--yes", advance=False)
        until(lambda: fleet.advance(1) or reset.done())
    assert re.findall(r"--copy (\w+)", reset.result().err) == ([] if is_lost else [in_use])
    assert ("a has not reported to the restored server" in reset.result().err) == is_lost


@pytest.mark.parametrize("seconds", [6, 30, 600])
def test_adopting_all_volumes_names_the_nodes_that_have_not_reported(fleet, tmp_path, request, seconds: int) -> None:
    begin(fleet, tmp_path, {})
    restore_server(fleet, tmp_path, without=["b"])
    fleet.advance(seconds, step=seconds / 6)
    assert request.getfixturevalue("rmctl")("volume", "adopt", "--all", "--yes").err == (
        "no volume is unclaimed so far\n"
        "rmctl: warning: nodes that are not reporting may hold unclaimed copies: b; "
        "repeat this command once they connect\n"
    )


def test_a_node_that_was_declared_lost_is_neither_awaited_nor_audited(fleet, tmp_path, request) -> None:
    begin(fleet, tmp_path)
    lose_server_and(fleet, tmp_path)
    assert request.getfixturevalue("rmctl")("volume", "adopt", "--all").err == "no volume is unclaimed\n"
    assert fleet.store.write(capacity_audit.audit) == ()


def test_a_restore_fails_if_the_copy_in_use_turns_up_meanwhile(fleet, tmp_path) -> None:
    begin(fleet, tmp_path)
    run(fleet, "move")
    (late,) = restore_server(fleet, tmp_path, without=["b"])
    fleet.advance(3)
    assert "first wait for b" in fleet.condition(PG)[1]
    fleet.copy_result = lambda *_: Deferred("restoring", 1.0)
    run(fleet, "restore")
    fleet._connect(late)
    fleet.advance(3)
    assert fleet.get(PG).status.finished[0].error == "an unclaimed copy has turned up"


def test_an_images_volume_on_the_node_that_its_job_has_moved_to_is_not_retired(fleet, tmp_path) -> None:
    fleet.image_volumes["app:1"] = ("/cache",)
    deploy(fleet, service("db"), persistentVolumes=True, network=None)
    fleet.join("b")
    back_up(tmp_path)
    fleet.advance(3)
    fleet.apply("drain/a", {"node": "a"})
    fleet.advance(10)
    (in_use,) = fleet.agents["b"].copies.by_name.values()
    restore_server(fleet, tmp_path, resume=False)
    end_instances(fleet)
    resume_server(fleet)
    fleet.advance(5)
    (volume,) = fleet.list("volume")
    assert (in_use.state, volume.status.state) == ("current", "Unclaimed")
    fleet.write(lambda tx: volume_requests.begin(tx, volume.ref, "adopt"))
    fleet.advance(5)
    assert (in_use.state, running(fleet)) == ("current", {"b": ["db"]})
