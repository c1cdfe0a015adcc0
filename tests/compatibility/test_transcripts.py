"""Users' scripts print what they printed on the previous release, and an upgrade restarts none of their jobs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.resources.version import VERSION
from tests.compatibility.releases import PREVIOUS
from tests.compatibility.transcripts.comparison import compare, list_problems, read_table
from tests.compatibility.transcripts.machine import PROGRAMS, Machine, a_machine, an_installation
from tests.compatibility.transcripts.recording import Transcript, read_recording
from tests.compatibility.transcripts.script import APPLY_AGAIN, DEPLOY, NAMES, Script, read_script

pytestmark = pytest.mark.needs(*PROGRAMS)
NIGHT_SCRIPTS = ("backups", "lost-node", "pipes")
"""restic's key derivation is expensive, and a node's loss and an idle pipe each take more than a minute."""
NIGHT_UPGRADES = ("bookings", "owners", "pull-requests", "repositories", "reservations", "slurm")
"""Slurm's users apply no file. `custom-kinds` upgrades a workflow run, and the released databases have the rest."""


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    with a_machine() as started:
        yield started


def case(name: str, *, in_ci: bool = True) -> object:
    return pytest.param(name, marks=() if in_ci and name not in NIGHT_SCRIPTS else pytest.mark.night)


def check(script: Script, transcript: Transcript) -> None:
    if problems := list_problems(script.name, read_recording(script), transcript, read_table()):
        summary = (
            f"{script.name}.sh differs from {PREVIOUS}. Restore the behavior or, if the old result was wrong, "
            "update tests/compatibility/transcripts/differences.toml.\n"
        )
        pytest.fail("\n".join([summary, *problems]), pytrace=False)


@pytest.mark.parametrize("name", [case(name) for name in NAMES])
def test_a_script_has_the_results_of_the_previous_release(machine: Machine, name: str) -> None:
    script = read_script(name)
    with an_installation(machine, script, VERSION) as installation:
        check(script, installation.run(*script.sections))


@pytest.mark.parametrize("name", [case(name, in_ci=name not in NIGHT_UPGRADES) for name in NAMES])
def test_unchanged_files_change_nothing_after_an_upgrade(machine: Machine, name: str) -> None:
    script = read_script(name)
    with an_installation(machine, script, PREVIOUS) as installation:
        assert compare(read_recording(script), installation.run(DEPLOY)) == {}
        installation.install(VERSION)
        check(script, installation.run(APPLY_AGAIN))
