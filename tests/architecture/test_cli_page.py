"""The CLI reference is up to date and covers every required command."""

from __future__ import annotations

import runpy

from rmctl.cli.command_table import ALIASES, GROUPS
from tests.architecture.tree import ROOT


def test_the_cli_reference_is_up_to_date() -> None:
    generated = runpy.run_path(str(ROOT / "docs" / "tools" / "cli_reference.py"))["page"]()
    committed = (ROOT / "docs" / "reference" / "cli.md").read_text(encoding="utf-8")
    assert committed == generated, "run `python docs/tools/cli_reference.py` to regenerate it"


def test_every_required_command_is_in_a_group_or_is_an_alias() -> None:
    known = {name for group in (*GROUPS.values(), ALIASES) for name in group}
    wanted = (
        "apply get describe why plan wait delete logs exec events top start stop restart cordon uncordon node pause"
        " resume reconcile effects audit backup restore doctor repair diff edit patch label annotate explain"
        " api-resources schema demo server agent init secret completion version validate place queue metrics reserve"
    )
    assert set(wanted.split()) <= known
