"""A broken promise fails any run of seeds, and no other law can hide it."""

from __future__ import annotations

import ast
from dataclasses import replace
from pathlib import Path

import pytest

from tests.simulation.jobs.phase_laws import PhaseLaws
from tests.simulation.profiles import PROFILES
from tests.simulation.promises import DataLost, Harm, NotServing
from tests.simulation.runs import Tally, run_seed

MESSAGES = {"Command", "StartJob", "MachineRequest"}
IDENTIFIERS = {"wanted", "parse_id", "run_fingerprint", "EFFECT_TAG", "NODE_TAG", "NODE_SERVICES", "RUN_KEEP_MIB"}
REPORTS_UNDER_TEST = {"StatusIndex", "StatusSnapshot", "metering"}


def test_no_promise_imports_a_controllers_rule() -> None:
    harms = {harm.__name__ for harm in Harm.__subclasses__()}
    imported = set()
    for path in Path(__file__).parent.rglob("*.py"):
        imports = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ImportFrom)]
        origins = {alias.name: node.module for node in imports for alias in node.names}
        if harms & origins.keys():
            imported |= {(path.name, name) for name in origins if origins[name].startswith("rmctl.controllers")}
    allowed = MESSAGES | IDENTIFIERS | REPORTS_UNDER_TEST
    assert imported
    assert {(file, name) for file, name in imported if name not in allowed} == set()


@pytest.fixture
def _short_profile(monkeypatch) -> None:
    monkeypatch.setitem(PROFILES, "quiet", replace(PROFILES["quiet"], changes=1, settle_seconds=30.0))


@pytest.mark.usefixtures("_short_profile")
@pytest.mark.parametrize(("later", "broken"), [("late again", (0, 1)), (DataLost("gone"), (1, 0))])
def test_a_run_continues_after_a_broken_law(monkeypatch, capsys, later: str | Harm, broken: tuple[int, int]) -> None:
    monkeypatch.setattr(PhaseLaws, "check", lambda laws: laws.world.fail(later if laws.world.violations else "late"))
    tally = run_seed(1, "quiet", verbose=False)
    assert (tally.broke_promise, tally.broke_law) == broken
    output = capsys.readouterr().out
    assert output.startswith("quiet 1: ")
    assert output.endswith(": late\n")


@pytest.mark.usefixtures("_short_profile")
@pytest.mark.parametrize(("problems", "broken"), [(["untidy"], (0, 1)), (["untidy", NotServing("down")], (1, 0))])
def test_a_fleet_that_does_not_settle_is_searched_for_harm(monkeypatch, problems, broken: tuple[int, int]) -> None:
    monkeypatch.setattr(PhaseLaws, "leftovers", lambda _laws, _tx: problems)
    tally = run_seed(1, "quiet", verbose=False)
    assert (tally.broke_promise, tally.broke_law) == broken


def test_fresh_seeds_fail_for_one_promise_or_for_laws_in_more_than_a_tenth() -> None:
    assert Tally(seeds=1000, broke_promise=1).has_failed
    assert Tally(seeds=50, broke_law=6).has_failed
    assert not Tally(seeds=50, broke_law=5).has_failed
