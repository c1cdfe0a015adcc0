"""Users' scripts print what they printed on the previous release, and an upgrade restarts none of their jobs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.resources.version import VERSION
from tests.compatibility.releases import PREVIOUS
from tests.compatibility.transcripts.comparison import compare, list_problems, read_table
from tests.compatibility.transcripts.machine import PROGRAMS, Machine, a_machine, an_installation
from tests.compatibility.transcripts.recording import RECORDED_RELEASES, Step, Transcript, read_recording
from tests.compatibility.transcripts.script import APPLY_AGAIN, DEPLOY, NAMES, Script, list_names, read_script

pytestmark = pytest.mark.needs(*PROGRAMS)
NIGHT_SCRIPTS = ("backups", "lost-node", "pipes")
"""restic's key derivation is expensive, and a node's loss and an idle pipe each take more than a minute."""
NIGHT_UPGRADES = ("bookings", "owners", "pull-requests", "repositories", "reservations", "slurm")
"""Slurm's users apply no file. `custom-kinds` upgrades a workflow run, and the released databases have the rest."""
CI_UPGRADES = {(name, PREVIOUS) for name in NAMES if name not in NIGHT_UPGRADES}


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    with a_machine() as started:
        yield started


def case(name: str, *values: str, in_ci: bool = True) -> object:
    return pytest.param(name, *values, marks=() if in_ci and name not in NIGHT_SCRIPTS else pytest.mark.night)


def check(script: Script, transcript: Transcript) -> None:
    if problems := list_problems(script.name, read_recording(PREVIOUS, script), transcript, read_table(VERSION)):
        summary = (
            f"{script.name}.sh differs from {PREVIOUS}. Restore the behavior or, if the old result was wrong, "
            f"update tests/compatibility/transcripts/differences/{VERSION}.toml.\n"
        )
        pytest.fail("\n".join([summary, *problems]), pytrace=False)


def apply_again_after_upgrade(machine: Machine, script: Script, old: str, new: str) -> Transcript:
    with an_installation(machine, script, old) as installation:
        deployed = installation.run(DEPLOY)
        assert compare(read_recording(old, script), deployed) == {}
        installation.install(new)
        return installation.run(APPLY_AGAIN)


@pytest.mark.parametrize("name", [case(name) for name in NAMES])
def test_a_script_has_the_results_of_the_previous_release(machine: Machine, name: str) -> None:
    script = read_script(name)
    with an_installation(machine, script, VERSION) as installation:
        check(script, installation.run(*script.sections))


@pytest.mark.parametrize(
    ("name", "release"),
    [
        case(name, release, in_ci=(name, release) in CI_UPGRADES)
        for release in RECORDED_RELEASES
        for name in list_names(release)
    ],
)
def test_unchanged_files_change_nothing_after_an_upgrade(machine: Machine, name: str, release: str) -> None:
    script = read_script(name)
    check(script, apply_again_after_upgrade(machine, script, release, VERSION))


@pytest.mark.night
def test_the_restarts_that_0_4_0_causes_with_an_unchanged_compose_file_are_detected(machine: Machine) -> None:
    script = read_script("compose")
    transcript = apply_again_after_upgrade(machine, script, "0.3.0", "0.4.0")
    change = compare(read_recording("0.3.0", script), transcript)[Step(APPLY_AGAIN, "restarts")]
    assert {"+ shop.primary.db: restarted", "+ shop.primary.web: restarted"} <= set(change)
