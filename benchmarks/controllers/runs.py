"""The scenarios' sizes, and how to run one."""

from __future__ import annotations

from pathlib import Path

from benchmarks.schedulers.comparison import ROUNDS
from benchmarks.schedulers.sandbox import ROOT, run_isolated

OWNERS = 1000
SIZES = {"single": OWNERS, "burst": OWNERS, "wide": 100, "nested": 500, "starts": 200}
"""The number of owners in each scenario, or of jobs in `starts`."""
WIDE_CHILDREN = 20
DERIVED = "derive_ready"
"""The system name for rmctl with `derive_ready=True` in the owner's definition."""


def run(scenario: str, system: str, count: int, tree: Path = ROOT) -> dict[str, float]:
    return run_isolated(scenario, system, count, "benchmarks.controllers.scenarios", tree)


def scaled_size(scenario: str, owners: int) -> int:
    return max(round(SIZES[scenario] * owners / OWNERS), 1)


def rounds_for(owners: int) -> int:
    return ROUNDS if owners >= OWNERS else 1
