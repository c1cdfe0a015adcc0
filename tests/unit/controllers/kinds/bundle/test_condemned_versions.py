"""A version that traffic has condemned reaches no further job until it is promoted, or passes a new judgement."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.resources.instants import rfc3339
from tests.support.routed_site import SHOP, WATCH, Site
from tests.support.sampling import WHOLE
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        site = Site(fleet)
        site.listens = lambda _version: True
        yield site


def restart(site):
    site.bundle["restartedAt"] = rfc3339(site.fleet.clock.time)
    site.apply()


def change_probe(site):
    site.entry["liveness"] = {"tcp": 8101, "periodSeconds": 10 + site.random.randrange(1000)}
    site.apply()


def add_member(site):
    site.entry["count"] += 1
    site.apply()


def condemn(site):
    site.start(2, WATCH)
    site.release(1)
    site.finish()
    assert (site.outcome, site.count_jobs_that_ran(2), site.versions) == (("stopped", "Worse"), 1, [1, 1])


def test_a_verdict_that_arrives_while_the_watch_is_waiting_for_counts_halts_the_rollout(site):
    site.start(2, WATCH)
    site.edit_report = lambda _report: None
    site.release(1)
    site.run(20)
    early = site.traffic.report(site.fleet.clock.time)
    site.run(20)
    site.edit_report = lambda _report: early
    site.run(70)
    assert (site.outcome, site.count_jobs_that_ran(2), site.versions) == (("stopped", "Worse"), 1, [1, 1])


@pytest.mark.parametrize("change", [restart, change_probe])
def test_a_change_that_keeps_the_version_does_not_clear_it_on_a_quiet_site(site, change):
    condemn(site)
    site.per_second = 0
    site.run(70)
    change(site)
    site.run(40)
    assert (site.outcome, site.count_jobs_that_ran(2), site.versions) == (("stopped", "Worse"), 1, [1, 1])
    site.user.promote(SHOP)
    site.finish()
    assert (site.outcome, site.versions) == (("idle", "Overruled"), [2, 2])


def test_a_restarted_version_continues_once_it_has_served_its_requests(site):
    """Its database, say, has been repaired in the meantime."""
    site.start(2, WATCH)
    site.release(0)
    site.seconds_for = lambda version: 20 if version == 2 else 0
    site.finish()
    assert site.outcome == ("stopped", "Worse")
    site.seconds_for = lambda _version: 0
    restart(site)
    site.finish()
    assert (site.outcome, site.versions) == (("idle", "Passed"), [2, 2])


def test_a_job_that_is_added_while_the_version_is_retried_gets_the_good_one(site):
    condemn(site)
    site.per_second = 0
    restart(site)
    site.run(4)
    add_member(site)
    assert site.versions == [2, 1, 1]


def test_a_changed_probe_does_not_end_the_trial_of_the_first_job(site):
    site.start(3, WATCH)
    site.per_second = 0
    site.release(1)
    site.run(4)
    change_probe(site)
    site.per_second = 10
    site.finish()
    assert (site.outcome, site.count_jobs_that_ran(2), site.versions) == (("stopped", "Worse"), 1, [1, 1, 1])


def test_a_changed_probe_adds_no_canary(site):
    site.start(3, {"canary": 1})
    site.release(0)
    site.finish()
    change_probe(site)
    site.run(40)
    assert (site.rollout.is_paused, site.versions) == (True, [2, 1, 1])


def test_the_old_spec_replaces_the_canary_without_a_promotion(site):
    site.start(3, {"canary": 1})
    site.release(0)
    site.finish()
    site.version = 0
    site.release(0.0)
    site.finish()
    assert (site.rollout.phase, site.versions) == ("idle", [1, 1, 1])


def test_a_fix_needs_no_promotion_on_a_quiet_site(site):
    condemn(site)
    site.per_second = 0
    site.release(0)
    site.finish()
    assert (site.rollout.phase, site.versions) == ("idle", [3, 3])


class UnreliableReports:
    """Loses some of the edge's reports, and delivers the others late and in any order."""

    def __init__(self, random):
        self._random = random
        self._in_flight = []

    def __call__(self, report):
        if self._random.random() < 0.8:
            self._in_flight.append(report)
        if not self._in_flight or self._random.random() < 0.5:
            return None
        return self._in_flight.pop(self._random.randrange(len(self._in_flight)))


@pytest.mark.parametrize("seed", range(60 if WHOLE else 4))
def test_no_condemned_version_spreads_however_the_reports_arrive(site, seed):
    random = Random(seed)
    site.per_second = random.choice((1, 3))
    site.start(3, WATCH)
    site.edit_report = UnreliableReports(random)
    site.release(1)
    while site.rollout.is_active and site.outcome[1] != "Worse":
        site.run(2)
    if site.outcome[1] != "Worse":
        assert not site.rollout.traffic["web"].is_worse
        return
    updated = site.count_jobs_that_ran(2)
    for _ in range(3):
        site.per_second = random.choice((0, 0, 3))
        site.run(random.choice((4, 20, 40)))
        random.choice((restart, change_probe, add_member, lambda site: site.fleet.restart_server()))(site)
        assert site.count_jobs_that_ran(2) == updated
    site.run(100)
    site.finish()
    assert (site.outcome, site.count_jobs_that_ran(2), set(site.versions)) == (("stopped", "Worse"), updated, {1})
