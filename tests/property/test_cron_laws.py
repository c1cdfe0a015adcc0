"""Properties of cron jobs across DST transitions, server outages and backward clock jumps."""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rmctl.resources.cron import latest_time, next_time
from tests.support.job_stage import JobStage, a_job, complete_start
from tests.support.sampling import share

MINUTE, HOUR = 60, 3600
DST_TRANSITIONS = [
    ("Europe/Madrid", datetime.fromisoformat("2026-03-29T01:00:00+00:00").timestamp()),
    ("Europe/Madrid", datetime.fromisoformat("2026-10-25T01:00:00+00:00").timestamp()),
    ("Australia/Lord_Howe", datetime.fromisoformat("2026-04-04T15:00:00+00:00").timestamp()),
    ("America/Havana", datetime.fromisoformat("2026-11-01T05:00:00+00:00").timestamp()),
]
CRONS = ["30 2 * * *", "0 2,3 * * *", "*/30 * * * *", "15 * * * *", "45 1 * * *", "*/20 0-2 * * *"]
changes, crons = st.sampled_from(DST_TRANSITIONS), st.sampled_from(CRONS)


def times(cron: str, zone: str, start: float, end: float) -> list[float]:
    ticks = []
    while (start := next_time(cron, zone, start)) <= end:
        ticks.append(start)
    return ticks


@given(changes, crons, st.integers(-600, 600), st.integers(0, 3000))
def test_latest_time_matches_iterating_next_time(
    change: tuple[str, float], cron: str, begin: int, minutes: int
) -> None:
    zone, moment = change
    after = moment + begin * MINUTE
    until = after + minutes * MINUTE
    assert latest_time(cron, zone, after, until) == max(times(cron, zone, after, until), default=None)


step = st.tuples(st.sampled_from(["on", "off", "back"]), st.integers(1, 240))


@pytest.mark.req("T53")
@settings(max_examples=share(100))
@given(changes, crons, st.lists(step, min_size=1, max_size=12), st.sampled_from(["skip", "replace"]))
def test_no_scheduled_run_is_duplicated_or_lost(
    change: tuple[str, float], cron: str, steps: list[tuple[str, int]], overlap: str
) -> None:
    """Every tick runs while the server is up. After an outage, only the latest runs, if it is under an hour old."""
    zone, moment = change
    schedule = {"cron": cron, "timeZone": zone, "overlap": overlap}
    stage = JobStage(a_job(schedule=schedule), now=moment - 5 * HOUR).node("node-a")
    stage.settle()
    reached, expected = stage.now, []
    for action, minutes in steps:
        end = stage.now + minutes * MINUTE
        if action == "back":
            stage.now = max(stage.now - minutes * MINUTE, reached - 20 * HOUR)  # over a day is a special case
        elif action == "off":
            missed, stage.now = times(cron, zone, reached, end), end
            expected += [at for at in missed[-1:] if end - at < HOUR]
            reconcile_and_finish_run(stage)
            reached = max(reached, end)
        else:
            for at in times(cron, zone, max(stage.now, reached), end):
                stage.now = at
                reconcile_and_finish_run(stage)
                expected.append(at)
            stage.now = end
            reached = max(reached, end)
    run_times = [datetime.fromisoformat(request["runTime"]).timestamp() for request in start_requests(stage)]
    assert run_times == expected
    assert all(earlier < later for earlier, later in pairwise(run_times))


def start_requests(stage: JobStage) -> list[dict[str, Any]]:
    return [effect.request for effect in stage.effects.values() if effect.kind == "StartJob"]


def reconcile_and_finish_run(stage: JobStage) -> None:
    """Reconcile once. If that starts a run, let it succeed."""
    before = len(start_requests(stage))
    stage.run()
    if len(start_requests(stage)) > before:
        complete_start(stage).ended(code=0)
        stage.settle()
