"""The edge's counts of responses judge rollouts and routes, with the real controllers."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.api.http.operations.diagnosis import describe_traffic as diagnose
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.proxies import CONFIG
from rmctl.resources.status.health import health_of
from rmctl.resources.status.traffic_verdict import describe_traffic
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.edge_traffic import EdgeTraffic
from tests.support.failover_bundle import first_alert
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow
SHOP, ROUTE = "bundle/shop", "route/app.example.com"
UNDO, WATCH = {"onFailure": "undo"}, {"haltOnErrors": True, "minReadySeconds": 30}
STEP_SECONDS, SAMPLE_SECONDS = 2, 10


class Site:
    """A routed entry under steady traffic. Each version fails the share of requests that its `env` names."""

    def __init__(self, fleet):
        self.fleet, self.user, self.traffic, self.random = fleet, ApiUser(fleet), EdgeTraffic(), Random(1)
        self.per_second, self.outage, self.edit_report = 10, lambda: 0.0, lambda report: report
        self.bundle, self.entry, self.others, self.version, self.sampled_at = {}, {}, [], 0, 0.0
        fleet.set_up(1)
        fleet.apply("edge/edge", {"nodes": ""})

    def start(self, count, update, failing=0.0):
        self.bundle["update"], self.entry["count"] = update, count
        self.release(failing)
        self.run(20)

    def release(self, failing, **options):
        self.version += 1
        self.entry["env"] = {"VERSION": str(self.version), "FAILING": str(failing)}
        self.apply(**options)

    def apply(self, **options):
        requirements = {"requiredCapacity": 0.25, "requiredHostPorts": ["8101+/tcp"]}
        web = a_job_entry(requirements=requirements, routes=[{"host": "app.example.com", "tls": False}], **self.entry)
        self.user.apply(SHOP, a_bundle(web, *self.others, **self.bundle), **options)

    def run(self, seconds):
        fleet = self.fleet
        for _ in range(seconds // STEP_SECONDS):
            self._send()
            if (now := fleet.clock.time) >= self.sampled_at + SAMPLE_SECONDS:
                self.sampled_at = now
                if report := self.edit_report(self.traffic.report(now)):
                    fleet.facts.responses("a", report)
            fleet.advance(STEP_SECONDS, STEP_SECONDS)

    def _send(self):
        fleet = self.fleet
        config = fleet.files[fleet.get("job/rmctl-edge/primary/a").status.instance_id][CONFIG]
        shares = {start.job: float(start.spec.env.get("FAILING", 0)) for start in fleet.agents["a"].starts}

        def fails(job, _endpoint):
            return self.random.random() < max(shares[job], self.outage())

        self.traffic.send(config, self.per_second * STEP_SECONDS, fleet.clock.time, fails)

    def finish(self):
        """Return the number of seconds until the rollout completes, halts or pauses."""
        for seconds in range(0, 200, STEP_SECONDS):
            if not self.rollout.is_active or self.rollout.is_in_doubt:
                return seconds
            self.run(STEP_SECONDS)
        raise AssertionError(self.rollout)

    @property
    def rollout(self):
        return self.fleet.get(SHOP).status.rollout

    @property
    def outcome(self):
        verdict = self.rollout.traffic.get("web")
        return self.rollout.phase, verdict and verdict.outcome

    @property
    def versions(self):
        return [int(job.spec.env["VERSION"]) for job in self.fleet.list("job") if job.spec.routed]


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        yield Site(fleet)


@pytest.mark.parametrize(("failing", "update", "undo_within"), [(1, {}, 300), (0.5, UNDO, None)])
def test_a_failing_release_halts_at_its_first_job_and_is_undone(site, failing, update, undo_within):
    site.start(3, update)
    site.release(failing, undo_within=undo_within)
    assert site.finish() < 30
    assert (site.outcome, site.versions) == (("stopped", "Worse"), [2, 1, 1])
    assert site.rollout.halt.message.startswith("shop/primary/web: the new version answered ")
    site.user.settle_guards()
    site.finish()
    assert (site.outcome, site.versions) == (("idle", None), [1, 1, 1])


@pytest.mark.night
def test_a_healthy_release_is_no_slower_for_being_judged(site):
    site.start(2, WATCH)
    site.release(0)
    seconds = site.finish()
    assert site.outcome == ("idle", "Passed")
    site.bundle["update"] = WATCH | {"haltOnErrors": False}
    site.apply()
    assert site.outcome == ("idle", None)
    site.release(0)
    assert site.finish() == seconds


@pytest.mark.parametrize(
    ("update", "failing", "outcome"),
    [
        (UNDO, 0.3, ("idle", "Passed")),
        (UNDO, 0.8, ("stopped", "Worse")),
        (UNDO | {"haltOnErrors": False}, 1, ("idle", "Unwatched")),
        ({"minReadySeconds": 30}, 1, ("idle", "Unwatched")),
    ],
)
def test_a_lone_job_halts_only_if_it_is_watched_and_most_responses_fail(site, update, failing, outcome):
    site.start(1, update)
    site.release(failing)
    site.finish()
    assert site.outcome == outcome
    assert site.rollout.traffic["web"].errors > 20


def test_a_lone_job_is_not_blamed_for_the_errors_of_its_predecessor(site):
    site.start(1, WATCH, failing=1)
    site.release(1)
    site.finish()
    assert site.outcome == ("idle", "Passed")


def test_a_halt_outlasts_the_watch_a_restart_and_other_changes_until_it_is_promoted(site):
    site.start(1, WATCH)
    site.release(1)
    site.run(70)
    assert health_of(site.fleet.get(SHOP)).reason == "RolloutFailed"
    assert "or continue anyway with `rmctl promote bundle/shop`" in site.fleet.condition(SHOP, "Stalled")[1]
    site.others = [a_job_entry("worker")]
    site.apply()
    site.run(40)
    assert site.outcome == ("stopped", "Worse")
    site.bundle["restartedAt"] = rfc3339(site.fleet.clock.time)
    site.apply()
    site.run(40)
    assert site.outcome == ("stopped", "Worse")
    site.user.promote(SHOP)
    site.finish()
    assert site.outcome == ("idle", "Overruled")


@pytest.mark.parametrize(("failing", "versions"), [(0, [3, 3]), (1, [3, 1])])
@pytest.mark.night
def test_a_fix_is_judged_by_its_own_responses_against_the_good_version(site, failing, versions):
    site.start(2, WATCH)
    site.release(1)
    site.run(40)
    site.release(failing)
    site.finish()
    assert site.versions == versions


@pytest.mark.parametrize(
    ("update", "quiet_seconds", "phase"),
    [({"haltOnErrors": True}, 150, "stopped"), ({"haltOnErrors": True}, 190, "primary"), (UNDO, 0, "primary")],
)
def test_a_canary_is_watched_for_three_minutes_on_request(site, update, quiet_seconds, phase):
    site.start(2, update | {"canary": 1})
    site.per_second = 0
    site.release(1)
    site.finish()
    site.fleet.advance(quiet_seconds, step=5)
    site.per_second = 10
    site.run(20)
    assert site.rollout.phase == phase


@pytest.mark.parametrize("change", ["undo", "restart"])
def test_an_undo_and_a_restart_are_never_judged(site, change):
    site.start(1, WATCH)
    if change == "undo":
        site.release(0)
        site.finish()
        site.user.undo(SHOP)
    else:
        site.bundle["restartedAt"] = rfc3339(site.fleet.clock.time)
        site.apply()
    site.outage = lambda: 1
    assert site.finish() >= 30
    assert site.outcome == ("idle", None)


@pytest.mark.parametrize(
    ("edit_report", "text"),
    [
        (lambda report: report._replace(routes={}), "of too little traffic: no request was counted"),
        (lambda _report: None, "edge node a has not reported its requests"),
        (
            lambda report: report._replace(routes={}, counts_instances=False),
            "the agent on edge node a is too old to tell versions apart",
        ),
    ],
)
def test_without_evidence_a_rollout_completes_and_says_why_it_was_not_judged(site, edit_report, text):
    site.start(1, UNDO)
    site.edit_report = edit_report
    site.release(1)
    site.finish()
    assert site.rollout.phase == "idle"
    assert describe_traffic(site.rollout.traffic["web"].model_dump(by_alias=True)) == f"not judged, because {text}"


@pytest.mark.night
def test_a_reload_is_not_judged_by_the_earlier_responses_of_its_instance(site):
    site.entry |= {"reloadSignal": "HUP", "files": {"app.conf": {"text": "1"}}}
    site.start(1, UNDO, failing=1)
    site.entry["files"] = {"app.conf": {"text": "2"}}
    site.apply()
    site.finish()
    assert site.outcome == ("idle", "NotRestarted")


def test_responses_from_before_a_job_is_ready_do_not_count(site):
    site.start(1, UNDO)
    site.fleet.becomes_ready = False
    site.release(0)
    site.outage = lambda: 1
    site.run(70)
    site.outage = lambda: 0
    site.fleet.agents["a"].report(site.fleet.get("job/shop/primary/web").status.instance_id, state="ready")
    site.finish()
    assert site.outcome == ("idle", "Passed")


@pytest.mark.parametrize("after_seconds", [0, 20])
def test_an_outage_that_hits_both_versions_halts_nothing(site, after_seconds):
    site.start(3, UNDO)
    site.release(0)
    site.run(after_seconds)
    site.outage = lambda: 1
    site.finish()
    assert site.outcome == ("idle", "SharedErrors")


@pytest.mark.night
@pytest.mark.timeout(900)
def test_two_hundred_healthy_rollouts_halt_at_most_once(site):
    """Every third one meets an outage, which begins before the first job's watch is over."""
    clock, random, halts = site.fleet.clock, Random(2), []
    site.start(3, WATCH, failing=0.05)
    for number in range(200):
        begins = clock.time + 60 + random.uniform(-30, 30)
        outage = (begins, begins + random.uniform(10, 120), random.choice((0.3, 0.7, 1)) if number % 3 == 0 else 0)
        site.outage = lambda outage=outage: outage[2] if outage[0] <= clock.time < outage[1] else 0
        site.run(60)
        site.release(0.05)
        site.finish()
        if site.rollout.halt is not None:
            halts.append((number, site.rollout.halt.message))
            site.user.promote(SHOP)
            site.finish()
    assert len(halts) <= 1, halts


@pytest.mark.parametrize("ending", ["recovery", "silence", "release"])
def test_a_route_that_fails_most_requests_is_a_problem_but_stays_ready(site, ending):
    fleet = site.fleet
    site.outage = lambda: 1
    site.start(1, {})
    health = health_of(fleet.get(ROUTE))
    assert (health.reason, health.needs_attention(0), fleet.condition(ROUTE)[0]) == ("ServerErrors", True, "Serving")
    assert health.message == "is serving, but answered 120 of 120 requests with 5xx in the last minute"
    assert first_alert(fleet, ROUTE) == ("ServerErrors", 1)
    with fleet.store.read() as tx:
        assert diagnose(tx)["trafficProblems"] == [f"{ROUTE} {health.message}"]

    site.outage = lambda: 0
    if ending == "silence":
        site.edit_report = lambda _report: None
    if ending == "release":
        site.release(0)
    site.run(4 if ending == "release" else 40)
    assert health_of(fleet.get(ROUTE)).reason == "Serving"


def test_a_route_reports_its_errors_only_after_the_rollout(site):
    site.start(1, {"minReadySeconds": 30})
    site.release(1)
    site.run(26)
    assert health_of(site.fleet.get(ROUTE)).reason == "Serving"
    site.run(20)
    assert health_of(site.fleet.get(ROUTE)).reason == "ServerErrors"
