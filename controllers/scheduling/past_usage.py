"""A pool's usage history, and the decaying average of it that fair share counts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from rmctl.resources.kinds.pool_queue import GPU, VCPU
from rmctl.resources.records.daily_usage import DailyUsage
from rmctl.store.capacity.usage import DAY_SECONDS

STEP_SECONDS = 900
"""Usage decays in steps, so that shares, which are stored in the pool's status, do not change in every reconcile."""


class PastUsage:
    """Immutable, so that copies of a backlog can share it."""

    def __init__(self, rows: Iterable[DailyUsage] = ()) -> None:
        self._rows: dict[tuple[int, str], DailyUsage] = {}
        for row in rows:
            if (known := self._rows.get((row.day, row.project))) is not None:
                gpu, vcpu = known.gpu_seconds + row.gpu_seconds, known.vcpu_seconds + row.vcpu_seconds
                self._rows[row.day, row.project] = row._replace(gpu_seconds=gpu, vcpu_seconds=vcpu)
            else:
                self._rows[row.day, row.project] = row
        self._averaged: tuple[tuple[float, float], Mapping[str, Mapping[str, float]]] | None = None

    def plus(self, rows: Iterable[DailyUsage], first_day: int) -> PastUsage:
        return PastUsage(row for row in (*self._rows.values(), *rows) if row.day >= first_day)

    def average(self, project: str, half_life_hours: float, now: float) -> Mapping[str, float]:
        """Return what the project has held on average, by resource, in thousandths.

        A project that has always held 4 GPUs has an average of 4. A day's usage counts as spread evenly over that day,
        or over the part of it that has passed.
        """
        key = (now // STEP_SECONDS + 1) * STEP_SECONDS, half_life_hours * 3600
        if self._averaged is None or self._averaged[0] != key:
            self._averaged = key, self._average_all(*key)
        return self._averaged[1].get(project, {})

    def _average_all(self, now: float, half_life_seconds: float) -> Mapping[str, Mapping[str, float]]:
        averages: defaultdict[str, dict[str, float]] = defaultdict(lambda: {GPU: 0.0, VCPU: 0.0})
        for _, row in sorted(self._rows.items()):
            start, end = row.day, min(row.day + DAY_SECONDS, now)
            if start < end:  # the clock may have been set back
                weight = 2 ** ((end - now) / half_life_seconds) - 2 ** ((start - now) / half_life_seconds)
                averages[row.project][GPU] += 1000 * row.gpu_seconds / (end - start) * weight
                averages[row.project][VCPU] += 1000 * row.vcpu_seconds / (end - start) * weight
        return averages
