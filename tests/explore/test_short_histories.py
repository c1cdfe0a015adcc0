"""Every history of two events keeps the promises."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.explore.events import EVENTS
from tests.explore.fleets import FLEETS
from tests.support.forks import run_python

pytestmark = pytest.mark.slow
ROOT = Path(__file__).resolve().parents[2]
A_FALSE_PROMISE = """
from dataclasses import replace
from tests.explore.fleets import FLEETS

def nothing_starts(scene):
    "A protected job never starts."
    return (str(each) for each in scene.attempts.started if each.job in scene.intent.protected)

FLEETS["pinned"] = replace(FLEETS["pinned"], events="update crash0 protect0", always=(nothing_starts,))
"""


def explore(arguments: str, prelude: str = "") -> subprocess.CompletedProcess[str]:
    """The search forks, so it needs a process without pytest's threads."""
    code = f"import sys\nfrom tests.explore.__main__ import main\n{prelude}\nsys.exit(main(sys.argv[1:]))"
    return run_python(code, *arguments.split(), cwd=ROOT)


def test_no_two_events_break_a_promise_to_a_service_or_a_batch_job():
    result = explore("pinned batch --depth 2")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("history", ["batch --replay lose0 lose1 finish1", "pair --replay lose0 update shrink"])
def test_a_lost_instance_is_kept_while_another_instance_is_stopping(history):
    result = explore(history)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_fleet_lists_only_known_events():
    assert {name for fleet in FLEETS.values() for name in fleet.events.split()} <= EVENTS.keys()


@pytest.mark.night
def test_a_broken_promise_is_reported_with_a_command_that_replays_it():
    search = explore("pinned --depth 2", A_FALSE_PROMISE)
    assert search.returncode == 1
    _, promise, command, *_ = search.stdout.splitlines()
    assert promise == "  BROKEN: A protected job never starts."
    arguments, evidence = command.removeprefix("    ./dev suite explore ").split("    # ")
    assert arguments == "pinned --replay protect0 crash0"
    replay = explore(arguments, A_FALSE_PROMISE)
    assert replay.returncode == 1
    assert replay.stdout.endswith(f"{promise.strip()}\n  {evidence}\n")
