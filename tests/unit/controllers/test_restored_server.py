"""A server that was restored from a backup does not reuse the IDs of the instances that its nodes have run since."""
# ruff: noqa: F811

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from rmctl.store import pauses
from rmctl.store.maintenance import restore
from tests.unit.controllers.test_replicas import DB, clouds, deploy, fleet, running, service, set_active  # noqa: F401


@pytest.mark.parametrize("was_stopped", [False, True])
def test_the_first_start_after_a_restore_has_a_new_instance_id(fleet, tmp_path: Path, was_stopped: bool) -> None:
    deploy(fleet, service("db"))
    if was_stopped:
        set_active(fleet, active=False)
    with closing(sqlite3.connect(tmp_path / "state.db")) as source:
        source.execute("VACUUM INTO ?", (str(tmp_path / "backup.db"),))
    if was_stopped:
        set_active(fleet, active=True)
    fleet.exit(DB, 1)
    fleet.wait(fleet.is_running, 30)
    set_active(fleet, active=False)
    agent = fleet.agents["a"]
    used, count = {start.instance for start in agent.starts}, len(agent.starts)

    fleet.store.close()
    restore.restore(tmp_path / "backup.db", tmp_path, by="me", now=fleet.clock.time, replace=True)
    fleet.restart_server()
    fleet.write(pauses.resume_effects)
    set_active(fleet, active=True)
    fleet.advance(5)
    (start,) = agent.starts[count:]
    assert (start.instance in used, start.attempt, running(fleet)) == (False, 1 if was_stopped else 2, {"a": ["db"]})
