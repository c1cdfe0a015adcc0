"""Peak usage over a time window, including jobs that draw on a reservation."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.resources.intervals import Hold, effective_end, held_at, peak

NIGHTS = [Hold(3, day * 10.0, day * 10.0 + 5) for day in range(4)]


@pytest.mark.parametrize(
    ("holds", "window", "expected"),
    [
        ([], (None, None), 0),
        ([Hold(2), Hold(1)], (None, None), 3),
        (NIGHTS, (0.0, None), 3),
        (NIGHTS, (None, None), 3),
        (NIGHTS, (5.0, 10.0), 0),
        ([*NIGHTS, Hold(1)], (5.0, 10.5), 4),
        ([Hold(2, 0.0, 10.0), Hold(2, 5.0, 15.0)], (0.0, 5.0), 2),
        ([Hold(2, 0.0, 10.0), Hold(2, 5.0, 15.0)], (0.0, None), 4),
        ([Hold(4, 0.0, 10.0, "r"), Hold(3, 2.0, 10.0, "r", True)], (0.0, None), 4),
        ([Hold(4, 0.0, 10.0, "r"), Hold(3, 2.0, 10.0, "s", True)], (0.0, None), 7),
        ([Hold(1, 0.0, 10.0, "r"), Hold(3, 2.0, 12.0, "r", True)], (0.0, None), 3),
    ],
)
def test_peak_is_the_maximum_concurrent_usage(
    holds: list[Hold], window: tuple[float | None, float | None], expected: int
) -> None:
    assert peak(holds, *window) == expected


INSTANTS = st.none() | st.integers(0, 6).map(float)
HOLDS = st.builds(Hold, st.integers(0, 4), INSTANTS, INSTANTS, st.sampled_from([None, "r", "s"]), st.booleans())


@given(st.lists(HOLDS, max_size=6), st.integers(-1, 6), st.integers(1, 8))
def test_peak_is_the_most_that_is_held_at_any_instant(holds: list[Hold], start: int, length: int) -> None:
    assert peak(holds, start, start + length) == max(held_at(holds, at) for at in range(start, start + length))


def test_a_hold_includes_its_start_and_excludes_its_end() -> None:
    assert [held_at(NIGHTS, at) for at in (-1.0, 0.0, 4.9, 5.0, 10.0)] == [0, 3, 3, 0, 3]


def test_a_job_past_its_end_time_is_treated_as_open_ended() -> None:
    assert [effective_end(10.0, now) for now in (None, 9.0, 10.0)] == [10.0, 10.0, None]
