"""One rule tells broken releases from healthy ones, under the mixed traffic of real sites."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from random import Random

import pytest

from rmctl.resources.status.health import health_of
from rmctl.resources.status.traffic_verdict import describe_traffic
from tests.support.edge_traffic import Response
from tests.support.routed_site import ROUTE, SHOP, STEP_SECONDS, Site
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow
MISSING = Response(404)
ERROR, BROKEN, HANG, LATE = Response(500), Response(state="SD"), Response(200, 600), Response(200, 10)
POLL_SECONDS, COLD_SECONDS = 25, 12
EXTRAS = {
    "streams": (0.3, Response(body_seconds=40)),
    "websockets": (0.3, Response(101, body_seconds=90, state="SD")),
    "leavers": (0.5, Response(503, 1, state="CH")),
    "early 413": (0.5, Response(413, state="SD")),
    "scanner": (5, Response(404, client="scanner")),
}
"""Requests that every version gets, with their rate per second."""
HEALTHY = (*EXTRAS, "polls", "new polls", "cold cache", "repeater")


@dataclass
class Visitors:
    """Random arrivals. `fault` and the traffic that a release brings with it apply from `version` on."""

    site: Site
    random: Random
    per_second: float = 3
    kinds: frozenset[str] = frozenset()
    version: int = 2
    fault: tuple[float, Response] = (0, ERROR)

    def __post_init__(self):
        self._polls_end_at, self._started_at = [0.0] * 8, {}
        self.site.visitors = self

    def __call__(self, now):
        requests = [self._page] * self._arrivals(self.per_second)
        for name in sorted(self.kinds & EXTRAS.keys()):
            rate, response = EXTRAS[name]
            requests += [lambda _job, _version, response=response: response] * self._arrivals(rate)
        if "repeater" in self.kinds and self.site.version >= self.version:
            requests += [lambda _job, _version: Response(500, client="repeater")] * self._arrivals(2)
        if self.kinds & {"polls", "new polls"}:
            idle = (client for client, ends_at in enumerate(self._polls_end_at) if ends_at <= now)
            requests += [lambda _job, version, client=client: self._poll(client, version) for client in idle]
        self.random.shuffle(requests)
        return requests

    def _arrivals(self, per_second):
        count, at = 0, self.random.expovariate(per_second)
        while at < STEP_SECONDS:
            count, at = count + 1, at + self.random.expovariate(per_second)
        return count

    def _page(self, job, version):
        if version < self.version:
            return Response()
        now = self.site.fleet.clock.time
        age = now - self._started_at.setdefault((job, version), now)
        if "cold cache" in self.kinds and age < COLD_SECONDS:
            return Response(200, COLD_SECONDS - age)
        share, response = self.fault
        return response if self.random.random() < share else Response()

    def _poll(self, client, version):
        if "polls" not in self.kinds and version < self.version:
            return Response(404)
        self._polls_end_at[client] = self.site.fleet.clock.time + POLL_SECONDS
        return Response(200, POLL_SECONDS)


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        site = Site(fleet)
        site.listens = lambda _version: True
        yield site


def release(site, count, seed=1, **traffic):
    Visitors(site, Random(seed), **traffic)
    site.start(count, {})
    site.run(50)
    site.release(0)
    site.finish()


def at_night(*values):
    return pytest.param(*values, marks=pytest.mark.night)


@pytest.mark.parametrize(
    ("count", "per_second", "fault", "kinds"),
    [
        (1, 3, (0.4, ERROR), ()),
        (1, 0.4, (1, ERROR), ()),
        (3, 3, (0.4, BROKEN), ()),
        (1, 3, (1, HANG), ("polls",)),
        (1, 0.4, (1, LATE), ()),
        (1, 3, (1, MISSING), ()),
        (3, 3, (0.4, HANG), ()),
        at_night(3, 3, (1, MISSING), ()),
        at_night(1, 3, (1, MISSING), ("scanner",)),
        at_night(1, 3, (0.4, HANG), ()),
        at_night(1, 3, (0.4, ERROR), ("repeater",)),
        at_night(3, 3, (1, HANG), ("polls",)),
        at_night(3, 0.4, (1, HANG), ()),
        at_night(3, 3, (1, LATE), ()),
    ],
)
def test_a_broken_release_halts(site, count, per_second, fault, kinds):
    release(site, count, per_second=per_second, fault=fault, kinds=frozenset(kinds))
    assert (site.outcome, site.versions) == (("stopped", "Worse"), [1] * count)
    assert per_second < 3 or site.count_jobs_that_ran(2) == 1
    assert ("with 4xx" in site.rollout.halt.message) == (fault[1] == MISSING)


@pytest.mark.parametrize(
    ("count", "kinds"),
    [
        (1, ("new polls", "repeater")),
        (3, ("new polls",)),
        (1, ("cold cache", *EXTRAS)),
        *(at_night(count, (kind,)) for count in (1, 3) for kind in HEALTHY),
    ],
)
def test_a_healthy_release_completes(site, count, kinds):
    release(site, count, kinds=frozenset(kinds))
    assert (site.rollout.phase, site.versions) == ("idle", [2] * count)


@pytest.mark.parametrize(("seed", "share", "seconds"), [(0, 1, 10), (7, 1, 7), (1, 1, 7), (8, 0.7, 7)])
def test_a_slow_release_halts_even_if_no_visitor_is_waiting_when_its_warm_up_ends(site, seed, share, seconds):
    release(site, 1, seed, per_second=0.4, fault=(share, Response(200, seconds)))
    assert (site.outcome, site.versions) == (("stopped", "Worse"), [1])


def test_a_quiet_release_with_too_few_failures_for_a_verdict_is_not_said_to_have_passed(site):
    release(site, 1, per_second=0.4, fault=(0.3, HANG))
    assert site.outcome == ("idle", "Inconclusive")


def test_a_quiet_release_that_may_be_refusing_its_visitors_says_so(site):
    release(site, 1, per_second=0.25, fault=(1, MISSING))
    assert site.outcome == ("idle", "Inconclusive")
    (verdict,) = site.rollout.traffic.values()
    assert "answered 14 of 14 requests with 4xx" in describe_traffic(verdict.model_dump(by_alias=True))


def test_a_route_fails_while_its_pages_hang_although_its_polls_are_answered(site):
    visitors = Visitors(site, Random(1), kinds=frozenset({"polls"}), version=1)
    site.start(1, {})
    site.run(60)
    visitors.fault = (1, HANG)
    for seconds in (70, 600):
        site.run(seconds)
        assert health_of(site.fleet.get(ROUTE)).reason == "ServerErrors"


@pytest.mark.parametrize("case", ["always slow", "visitors go to bed"])
def test_a_route_with_mostly_late_answers_stays_green_unless_they_have_replaced_prompt_ones(site, case):
    fault = (1 if case == "always slow" else 0, LATE)
    visitors = Visitors(site, Random(1), kinds=frozenset({"polls"}), version=1, fault=fault)
    site.start(1, {})
    site.run(60)
    if case == "visitors go to bed":
        visitors.per_second = 0.01
    for _ in range(10):
        site.run(10)
        assert health_of(site.fleet.get(ROUTE)).reason == "Serving"


@pytest.mark.night
@pytest.mark.timeout(1800)
def test_at_most_two_of_five_hundred_healthy_rollouts_halt(site):
    random, halts, outcomes = Random(3), [], Counter()
    visitors = Visitors(site, random)
    site.start(1, {})
    for number in range(500):
        if number % 50 == 0:
            visitors.per_second = (0.4, 3)[number // 50 % 2]
            site.entry["count"] = 1 if number < 300 else 3
            site.apply()
            site.run(600)
        visitors.kinds = frozenset(kind for kind in HEALTHY if random.random() < 0.25)
        visitors.version = site.version + 1
        site.run(60)
        site.release(0)
        site.finish()
        outcomes[site.outcome[1]] += 1
        if site.rollout.halt is not None:
            halts.append((number, sorted(visitors.kinds), site.rollout.halt.message))
            site.user.promote(SHOP)
            site.finish()
    assert len(halts) <= 2, (halts, outcomes)
