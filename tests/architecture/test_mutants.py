"""The listed mutants still apply to the current source."""

from __future__ import annotations

import pytest

from tests.architecture.tree import ROOT
from tests.mutants import Mutant, edited, listed


@pytest.mark.parametrize("mutant", listed(), ids=lambda mutant: mutant.name)
def test_a_mutant_applies_exactly_once_and_its_test_files_exist(mutant: Mutant) -> None:
    source = (ROOT / mutant.file).read_text(encoding="utf-8")
    assert edited(source, mutant) != source
    assert [test for test in mutant.suite if not (ROOT / test.partition("::")[0]).exists()] == []


def test_mutant_names_are_unique() -> None:
    names = [mutant.name for mutant in listed()]
    assert len(set(names)) == len(names)
