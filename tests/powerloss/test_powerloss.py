"""With synchronous=FULL no acknowledged write is lost in a power loss; with NORMAL some are."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.powerloss.explore import explore, trace

pytestmark = pytest.mark.needs("cc")


def test_acknowledged_commits_survive_with_synchronous_full_but_not_normal(tmp_path: Path) -> None:
    seed = 1
    full = explore(trace(tmp_path, "FULL"), 300, seed, tmp_path / "state")
    assert (set(full.outcomes), full.max_lost) == ({"whole"}, 0), full
    normal = explore(trace(tmp_path, "NORMAL"), 120, seed, tmp_path / "state")
    assert set(normal.outcomes) == {"whole", "lost"}, normal
