"""A server that was restored from a backup does not reuse the IDs of the instances that its nodes have run since."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER
from rmctl.store import pauses, resources
from rmctl.store.maintenance import restore
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.builders import a_pool
from tests.support.elastic_fleet import a_tier, ref_of
from tests.support.gang_bundle import FOLLOWER, LEADER, a_gang
from tests.support.shop_bundle import DB, deploy, running, service, set_active


def back_up(directory: Path) -> None:
    with closing(sqlite3.connect(directory / "state.db")) as source:
        source.execute("VACUUM INTO ?", (str(directory / "backup.db"),))


def restore_server(fleet, directory: Path) -> None:
    fleet.store.close()
    restore.restore(directory / "backup.db", directory, by="me", now=fleet.clock.time, replace=True)
    fleet.restart_server()
    fleet.write(pauses.resume_effects)


def migrate(fleet) -> None:
    metadata = {"labels": {JOB_UID_LABEL: fleet.get(DB).uid}, "finalizers": (MIGRATION_FINALIZER,)}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/m"), {"job": "shop/primary/db"}, **metadata))


def started(fleet) -> list[str]:
    return [start.instance for agent in fleet.agents.values() for start in agent.starts]


@pytest.mark.parametrize("was_stopped", [False, True])
def test_the_first_start_after_a_restore_has_a_new_instance_id(fleet, tmp_path: Path, was_stopped: bool) -> None:
    deploy(fleet, service("db"))
    if was_stopped:
        set_active(fleet, active=False)
    back_up(tmp_path)
    if was_stopped:
        set_active(fleet, active=True)
    fleet.exit(DB, 1)
    fleet.wait(fleet.is_running, 30)
    set_active(fleet, active=False)
    agent = fleet.agents["a"]
    used, count = {start.instance for start in agent.starts}, len(agent.starts)

    restore_server(fleet, tmp_path)
    set_active(fleet, active=True)
    fleet.advance(5)
    (start,) = agent.starts[count:]
    assert (start.instance in used, start.attempt, running(fleet)) == (False, 1 if was_stopped else 2, {"a": ["db"]})


def test_a_move_after_a_restore_has_a_new_instance_id_and_number(fleet, tmp_path: Path) -> None:
    """The move before the restore is aborted, so its source survives, and remembers its number."""
    deploy(fleet, service("db", migrationStrategy="overlap"), network=None)
    fleet.join("b")
    back_up(tmp_path)
    fleet.becomes_ready = False
    migrate(fleet)
    lost = fleet.get(DB).status.move
    fleet.delete("migration/m")
    fleet.advance(5)

    restore_server(fleet, tmp_path)
    migrate(fleet)
    move = fleet.get(DB).status.move
    assert (move.source, move.target == lost.target, move.number > lost.number) == (lost.source, False, True)
    fleet.agents["b"].report(move.target, state="ready", ready_at=fleet.clock.time)
    fleet.advance(5)
    assert (running(fleet), fleet.get(DB).status.instance_id) == ({"b": ["db"]}, move.target)


def test_a_gang_restarts_with_new_instance_ids_after_a_restore(fleet, tmp_path: Path) -> None:
    fleet.join("b")
    fleet.apply("bundle/g", a_gang())
    fleet.wait(fleet.is_running, 30)
    back_up(tmp_path)
    fleet.exit(FOLLOWER, 1)
    fleet.advance(30)
    set_active(fleet, active=False)

    restore_server(fleet, tmp_path)
    fleet.advance(30)
    assert (len(started(fleet)), len(set(started(fleet))), fleet.is_running()) == (6, 6, True)
    assert fleet.get(LEADER).status.attempt == fleet.get(FOLLOWER).status.attempt


def test_a_launch_after_a_restore_has_a_new_node_name(fleet, tmp_path: Path) -> None:
    fleet.apply("pool/cloud", a_pool(tiers=[a_tier()]))
    deploy(fleet, service("db", startMode="manual"), pool="cloud")
    back_up(tmp_path)
    fleet.apply(DB, {"active": True})
    lost = fleet.get(DB).status.node

    restore_server(fleet, tmp_path)
    fleet.apply(DB, {"active": True})
    assert len({lost, fleet.get(DB).status.node} - {None}) == 2
