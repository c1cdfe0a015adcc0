"""Human-readable formatting of durations and ages."""

import pytest

from rmctl.resources.durations import format_age, format_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-5, "0s"),
        (0, "0s"),
        (0.012, "12ms"),
        (0.25, "0.2s"),
        (2.5, "2.5s"),
        (3, "3s"),
        (9.99, "9.9s"),
        (36.7, "36s"),
        (60, "1m"),
        (125, "2m05s"),
        (3599, "59m59s"),
        (3600 + 59, "1h"),
        (3 * 3600 + 12 * 60, "3h12m"),
        (2 * 86400, "2d"),
        (2 * 86400 - 1, "1d23h"),
    ],
)
def test_a_duration_has_at_most_two_units(seconds, text):
    assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(-1, "0s"), (0, "0s"), (59.9, "59s"), (60, "1m"), (3599, "59m"), (86399, "23h"), (12 * 86400 + 5, "12d")],
)
def test_an_age_has_one_unit(seconds, text):
    assert format_age(seconds) == text
