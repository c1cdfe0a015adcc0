"""The rule by which one version's responses are clearly worse than another's."""

from __future__ import annotations

from itertools import product
from math import comb

import pytest

from rmctl.resources.records.responses import Tally, fisher_p


@pytest.mark.parametrize(
    ("new", "old", "p"),
    [
        (Tally(4, 4), Tally(4, 0), 1 / 70),  # the lady tasting tea
        (Tally(4, 3), Tally(4, 1), 17 / 70),
        (Tally(12, 9), Tally(12, 1), 0.001379728),
        (Tally(30, 30), Tally(), 1),
        (Tally(5000, 0), Tally(5000, 5000), 1),
        (Tally(10**9, 10**9), Tally(10**9, 0), 0),
    ],
)
def test_fishers_test_gives_the_known_values(new, old, p):
    assert fisher_p(new, old) == pytest.approx(p)


def test_fishers_test_agrees_with_exact_arithmetic():
    for new, old in product((0, 1, 7, 40, 100), (0, 3, 50, 200)):
        ways = sum(comb(100, k) * comb(200, new + old - k) for k in range(new, new + old + 1))
        assert fisher_p(Tally(100, new), Tally(200, old)) == pytest.approx(ways / comb(300, new + old), rel=1e-9, abs=0)


@pytest.mark.parametrize(
    ("worse", "not_worse"),
    [
        ((Tally(5, 5), Tally(1000, 0)), (Tally(4, 4), Tally(1000, 0))),
        ((Tally(1000, 250), Tally(1000, 100)), (Tally(1000, 249), Tally(1000, 100))),
        ((Tally(7, 7), Tally(7, 0)), (Tally(6, 6), Tally(6, 0))),
    ],
    ids=["errors", "rate", "significance"],
)
def test_each_condition_has_its_boundary(worse, not_worse):
    assert Tally.is_clearly_worse_than(*worse)
    assert not Tally.is_clearly_worse_than(*not_worse)


def test_a_majority_needs_twenty_responses():
    assert [each.is_mostly_bad for each in (Tally(20, 11), Tally(20, 10), Tally(19, 19))] == [True, False, False]
