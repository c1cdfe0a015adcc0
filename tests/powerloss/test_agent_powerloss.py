"""After a power loss, an agent neither repeats nor contradicts anything that a job or the server has seen."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.adoption import read_instance
from rmctl.agent.server.journal import Journal
from rmctl.agent.shim.processes import boot_id
from tests.powerloss.agent_run import OBSERVED
from tests.powerloss.disk import Disk, Event
from tests.powerloss.explore import trace_module

pytestmark = pytest.mark.needs("cc")

START_SYNCS = ["instance.json.new", "job.json.new", "directory"]
EXIT_SYNCS = ["exit.json.new", "directory"]


@pytest.fixture(scope="module")
def traced(tmp_path_factory: pytest.TempPathFactory) -> list[Event]:
    """The boot ID is changed, so that the files appear to predate a reboot."""
    events = trace_module("tests.powerloss.agent_run", tmp_path_factory.mktemp("agent") / "data")
    current = boot_id().encode()
    return [replace(event, data=event.data.replace(current, b"0" * len(current))) for event in events]


def find_problems(traced: Sequence[Event], state: Path) -> Iterator[str]:
    """Lose everything unsynced after each observation, and a random part of it after every event."""
    disk, random, facts = Disk(), Random(1), []
    for event in traced:
        if event.path.name == OBSERVED:
            facts.append(json.loads(event.data))
        else:
            disk.apply(event)
        disk.lose("none" if event.path.name == OBSERVED else "some", random, state)
        with closing(Journal(state / "journal")) as journal:
            yield from (f"lost {fact}" for fact in facts if not is_remembered(fact, journal, state))


def is_remembered(fact: list[Any], journal: Journal, state: Path) -> bool:
    match fact:
        case ["report", seq]:
            return journal.last_report >= seq
        case ["result", effect]:
            return (entry := journal.find(effect)) is not None and entry.result is not None
        case ["terminated", instance]:
            return journal.was_stopped(instance)
    stored = read_instance(InstanceDirectory(state / "instances" / fact[1]), "node-a")
    if stored is None or stored.facts.alive:
        return False
    if fact[0] == "exited":
        return [stored.facts.code, stored.facts.signal, stored.facts.cause] == fact[2]
    return bool(journal.start_of(fact[1])) and stored.facts.cause != "shimLost"


def synced_file(event: Event) -> str:
    if event.type != "S":
        return ""
    return "directory" if event.path.parent.name == "instances" else event.path.name


def test_commands_starts_and_exits_survive_a_power_loss_at_any_point(traced: list[Event], tmp_path: Path) -> None:
    kinds = {json.loads(event.data)[0] for event in traced if event.path.name == OBSERVED}
    compactions = sum(synced_file(event) == "journal.new" for event in traced) - 1
    assert (kinds, compactions > 0) == ({"ran", "terminated", "exited", "report", "result"}, True)
    assert list(find_problems(traced, tmp_path / "state")) == []


def test_a_start_takes_three_syncs_an_exit_two_and_a_stop_one_more(traced: list[Event]) -> None:
    def syncs(job: str) -> list[str]:
        return [name for event in traced if f"instances/{job}-" in str(event.path) and (name := synced_file(event))]

    assert syncs("short") == [*START_SYNCS, *EXIT_SYNCS]
    assert syncs("long") == [*START_SYNCS, "cause.json.new", *EXIT_SYNCS]


@pytest.mark.parametrize("omitted", sorted({*START_SYNCS, *EXIT_SYNCS, "cause.json.new", "journal", "journal.new"}))
def test_every_sync_is_necessary(traced: list[Event], tmp_path: Path, omitted: str) -> None:
    unsynced = [event for event in traced if synced_file(event) != omitted]
    assert next(find_problems(unsynced, tmp_path / "state"), "").startswith("lost")
