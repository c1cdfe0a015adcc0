"""A fleet that does the same work every week stops growing, in its database and in memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import pytest

from rmctl.placement.index import pool_index
from rmctl.resources import registry
from rmctl.store.auth.secrets import SecretFiles
from tests.support.elastic_fleet import ElasticFleet
from tests.years.census import measure_memory, measure_store
from tests.years.routine import Routine

WEEKS = 52
BOUNDED = {
    "Cache._lists": "store/db/cache.py retains MAX_ENTRIES lists per table",
    "Cache._missing": "store/db/cache.py empties it at MAX_ENTRIES",
}
"""What may still be growing after a year, and the rule that limits it."""


@pytest.fixture
def routine(tmp_path, clouds, monkeypatch) -> Iterator[Routine]:
    monkeypatch.setattr(pool_index, "MAX_REQUESTED", 3)  # so that the index is rebuilt several times per quarter
    kind = registry.define("app", lambda _ref, _spec: {})
    fleet = ElasticFleet(tmp_path, clouds)
    yield Routine(fleet, SecretFiles(tmp_path / "secrets", lambda: "key"))
    fleet.store.close()
    del registry.BY_NAME[kind.name], registry.BY_PLURAL[kind.plural]


def find_growth(samples: Sequence[Counter[str]]) -> dict[str, list[int]]:
    """Return the quarterly peaks of whatever reaches a new peak in both the third and the fourth quarter."""
    length = len(samples) // 4
    quarters = [samples[start : start + length] for start in range(0, len(samples), length)]
    peaks = {name: [max(sample[name] for sample in quarter) for quarter in quarters] for name in samples[-1]}
    return {name: sizes for name, sizes in peaks.items() if sizes[1] < sizes[2] < sizes[3]}


@pytest.mark.night
@pytest.mark.timeout(1800)
def test_nothing_grows_in_the_second_half_of_a_year(routine: Routine) -> None:
    routine.set_up()
    samples = []
    for _ in range(WEEKS):
        routine.run_week()
        samples.append(measure_store(routine.fleet.store) + measure_memory(*routine.server_parts))

    assert routine.count_activities() == {
        "deploy": 2 * WEEKS,
        "spot replacement": 2 * WEEKS,
        "restart": WEEKS,
        "child": WEEKS,
        "batch job": WEEKS,
        "cron run": 7 * WEEKS,
        "backup": 7 * WEEKS,
        "database instance": 1,
    }
    assert {"table effects", "status volume", "JobDirectories._nodes", *BOUNDED} <= samples[-1].keys()
    growing = {name: peaks for name, peaks in find_growth(samples).items() if name not in BOUNDED}
    assert not growing, "\n".join(f"{name}: {peaks}" for name, peaks in sorted(growing.items()))
