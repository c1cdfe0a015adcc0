"""The work for a booking hardly depends on how many its node already has."""

from __future__ import annotations

import cProfile
import pstats
from pathlib import Path

from rmctl.controllers.kinds.job.place.tenure import MAX_NOTIFIED_BOOKINGS
from tests.support.booking_series import BookingSeries
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import elastic_fleet

MAX_CALLS_PER_OTHER_BOOKING = 100


def count_calls(series: BookingSeries, number: int) -> int:
    while series.count < number - 1:
        series.book()
    with cProfile.Profile() as profile:
        series.book()
    return pstats.Stats(profile).total_calls


def test_each_other_booking_adds_only_a_few_function_calls(tmp_path: Path, clouds: Clouds) -> None:
    with elastic_fleet(tmp_path, clouds) as fleet:
        series = BookingSeries(fleet)
        early = count_calls(series, 10)
        late = count_calls(series, 50)
    assert (late - early) / 40 < MAX_CALLS_PER_OTHER_BOOKING


def test_a_job_enqueues_only_its_holders_next_bookings(tmp_path: Path, clouds: Clouds) -> None:
    with elastic_fleet(tmp_path, clouds) as fleet:
        series = BookingSeries(fleet)
        reconciles = []
        for bookings in (MAX_NOTIFIED_BOOKINGS + 1, 3 * MAX_NOTIFIED_BOOKINGS):
            while series.count < bookings:
                series.book()
            before = fleet.manager.reconciler.reconcile_count
            series.run_job()
            reconciles.append(fleet.manager.reconciler.reconcile_count - before)
    assert reconciles[1] <= reconciles[0]
