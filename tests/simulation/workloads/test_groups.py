"""The `everything` profile draws every pair of groups, and counts a pair only when both have taken effect."""

from __future__ import annotations

from collections import Counter
from itertools import combinations

from tests.simulation.workloads import groups
from tests.simulation.workloads.groups import GROUPS, MIN_MEETINGS_PER_1000


def test_a_thousand_seeds_draw_every_pair_of_groups_often() -> None:
    drawn = [[group.name for group in groups.draw(seed)] for seed in range(20_000_000, 20_001_000)]
    pairs = Counter(pair for names in drawn for pair in combinations(names, 2))
    assert set(map(len, drawn)) == {3, 4, 5}
    assert pairs.keys() == set(combinations((group.name for group in GROUPS), 2))
    assert min(pairs.values()) > 1.5 * MIN_MEETINGS_PER_1000


def test_a_group_that_was_drawn_but_had_no_effect_meets_no_other() -> None:
    counts = {"with the group preemption": 1, "preemptions": 0, "switches as Planned": 2, "backups": 1}
    assert list(groups.pairs_met(counts)) == [("backups", "failover")]


def test_the_summary_lists_the_pairs_that_never_met_first() -> None:
    pairs = Counter(dict.fromkeys(combinations((group.name for group in GROUPS), 2), MIN_MEETINGS_PER_1000))
    total = len(pairs)
    del pairs["advice", "pruning"]
    summary = f"{total - 1} of {total} pairs of groups met at least 20 times; the rarest: advice with pruning 0, "
    assert groups.describe_pairs(pairs).startswith(summary)


def test_every_core_trait_is_registered() -> None:
    assert [(g.name, name) for g in GROUPS for name in g.core if name not in {t.name for t in g.traits}] == []
