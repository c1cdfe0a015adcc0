"""Backs up and restores the server of an `ElasticFleet`, whose nodes keep running."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from rmctl.api.agents.messages import stop_stray
from rmctl.store import pauses
from rmctl.store.maintenance import restore
from tests.support.elastic_fleet import Agent, ElasticFleet


def back_up(directory: Path) -> None:
    with closing(sqlite3.connect(directory / "state.db")) as source:
        source.execute("VACUUM INTO ?", (str(directory / "backup.db"),))


def restore_server(
    fleet: ElasticFleet, directory: Path, *, without: Iterable[str] = (), resume: bool = True
) -> list[Agent]:
    """The agents in `without` do not reconnect, and are returned."""
    absent = [fleet.agents.pop(name) for name in without]
    fleet.store.close()
    restore.restore(directory / "backup.db", directory, by="me", now=fleet.clock.time, replace=True)
    fleet.restart_server()
    fleet.applies_effects = False
    if resume:
        resume_server(fleet)
    return absent


def resume_server(fleet: ElasticFleet, *, stops_strays: bool = True) -> None:
    for stray in fleet.facts.strays() if stops_strays else ():
        if stray.node in fleet.agents:
            fleet.agents[stray.node].execute(stop_stray(stray.id))
    fleet.applies_effects = True
    fleet.write(pauses.resume_effects)
