"""Web UI charts: a node's allocation bar and the last hour's restart timeline."""

from __future__ import annotations

from rmctl.api.http.pages.parts.charts import JobShare, Segment, bar, restart_chart

NOW = 10_000.0


def test_each_allocation_is_a_labelled_segment() -> None:
    chart = bar(4, 4, 3, "x", [JobShare(1, "a"), JobShare(2, "b")])
    assert chart.parts == (
        Segment("claimed", 0.0, 59.0, "a"),
        Segment("claimed", 60.0, 119.0, "b"),
        Segment("free", 180.0, 60.0),
    )


def test_allocations_that_do_not_sum_to_the_total_are_drawn_as_one_segment() -> None:
    assert bar(4, 4, 3, "x", [JobShare(1, "a")]).parts == (Segment("claimed", 0.0, 180.0), Segment("free", 180.0, 60.0))


def test_the_timeline_marks_each_restart_in_the_last_hour() -> None:
    timeline = restart_chart([NOW - 1800, NOW - 3700, NOW - 36], NOW, 6)
    assert timeline is not None
    assert [mark.x for mark in timeline.marks] == [240.0, 475.2]
    assert timeline.label == "2 of 6 restarts in the last hour: 30m ago, 36s ago"


def test_the_timeline_is_omitted_without_recent_restarts() -> None:
    assert restart_chart([NOW - 3700], NOW, 6) is None
