"""The listed mutants still apply to the current source."""

from __future__ import annotations

from tests.architecture.tree import ROOT
from tests.mutants import Mutant, listed


def applies(mutant: Mutant) -> bool:
    path = ROOT / mutant.file
    return (
        path.exists() and path.read_text(encoding="utf-8").count(mutant.before) == 1 and mutant.before != mutant.after
    )


def test_every_mutant_applies_exactly_once() -> None:
    assert [mutant.name for mutant in listed() if not applies(mutant)] == []


def test_every_mutants_test_files_exist() -> None:
    files = {test.partition("::")[0] for mutant in listed() for test in mutant.suite}
    assert {file for file in files if not (ROOT / file).exists()} == set()


def test_mutant_names_are_unique() -> None:
    names = [mutant.name for mutant in listed()]
    assert len(set(names)) == len(names)
