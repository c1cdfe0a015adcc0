"""The placement diagram and its page match the placer's trace."""

from __future__ import annotations

import runpy

import pytest

from rmctl.placement.filters import FILTERS
from tests.architecture.tree import ROOT

GENERATOR = runpy.run_path(str(ROOT / "docs" / "tools" / "placement_picture.py"))


@pytest.mark.req("F153")
def test_the_diagram_and_its_page_are_up_to_date():
    page = GENERATOR["PAGE"].read_text(encoding="utf-8")
    assert GENERATOR["PICTURE"].read_text(encoding="utf-8") == GENERATOR["picture"](), (
        "python docs/tools/placement_picture.py"
    )
    assert GENERATOR["page"](page) == page, "python docs/tools/placement_picture.py"


def test_every_node_appears_in_the_diagram():
    diagram = GENERATOR["picture"]()
    assert [row.verdict for row in GENERATOR["rows"]()].count("chosen") == 1
    assert all(row.node in diagram and row.evidence in diagram for row in GENERATOR["rows"]())


def test_the_steps_match_the_filter_order():
    steps = [step.removesuffix(" (devices)") for step in GENERATOR["STEPS"]]
    assert steps == [name for name, _ in FILTERS if name != "pool"]
