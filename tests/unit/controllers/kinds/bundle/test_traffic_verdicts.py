"""The edge's counts of responses judge rollouts and routes, with the real controllers."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.api.http.failed_versions import VersionHistory
from rmctl.api.http.operations.diagnosis import describe_traffic as diagnose
from rmctl.api.http.presenters.bundle import BundlePresenter
from rmctl.api.http.presenters.versions import list_failed_deploys
from rmctl.resources.instants import rfc3339
from rmctl.resources.status.health import health_of
from rmctl.resources.status.incidents import Harm, find_incidents, state_of
from rmctl.resources.status.traffic_verdict import describe_traffic
from tests.support.builders import a_job_entry
from tests.support.failover_bundle import first_alert
from tests.support.routed_site import ROUTE, SHOP, UNDO, WATCH, Site
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        yield Site(fleet)


@pytest.mark.parametrize(("failing", "update", "undo_within"), [(1, {}, 300), (0.5, UNDO, None)])
def test_a_failing_release_halts_at_its_first_job_and_is_undone(site, failing, update, undo_within):
    site.start(3, update)
    site.release(failing, undo_within=undo_within)
    assert site.finish() < 30
    assert (site.outcome, site.count_jobs_that_ran(2)) == (("stopped", "Worse"), 1)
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
        (UNDO, 0.3, ("stopped", "Worse")),
        (UNDO | {"haltOnErrors": False}, 1, ("idle", None)),
        ({"minReadySeconds": 0}, 1, ("idle", None)),
        ({"minReadySeconds": 30}, 1, ("stopped", "Worse")),
    ],
)
def test_a_lone_job_halts_only_if_it_is_watched(site, update, failing, outcome):
    site.start(1, update)
    site.release(failing)
    site.finish()
    assert site.outcome == outcome


@pytest.mark.parametrize(("outage", "outcome"), [(0.3, ("idle", "Inconclusive")), (1, ("stopped", "Worse"))])
def test_a_version_that_did_as_well_as_its_peers_halts_later_only_if_most_requests_fail(site, outage, outcome):
    site.start(3, WATCH)
    site.run(60)
    site.outage = lambda: outage if 1 not in site.versions else 0
    site.release(0)
    site.finish()
    assert site.outcome == outcome


def test_a_lone_job_is_not_blamed_for_the_errors_of_its_predecessor(site):
    site.start(1, WATCH, failing=1)
    site.release(1)
    site.finish()
    assert site.outcome == ("idle", "SharedErrors")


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


@pytest.mark.parametrize(("failing", "versions"), [(0, [3, 3]), (1, [1, 1])])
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
    [({}, 150, "stopped"), ({}, 190, "primary"), ({"haltOnErrors": False}, 0, "primary")],
)
def test_a_canary_is_watched_for_three_minutes(site, update, quiet_seconds, phase):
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


@pytest.mark.parametrize("seed", [2, 12])
def test_an_outage_that_began_before_the_rollout_halts_nothing(site, seed):
    """The minute before is then too good for the new version, but not good enough to reveal the outage."""
    site.start(3, WATCH, failing=0.05)
    site.run(60)
    site.random, site.outage = Random(seed), lambda: 0.7
    site.run(24)
    site.release(0.05)
    site.finish()
    assert (site.rollout.phase, site.versions) == ("idle", [2, 2, 2])


@pytest.mark.night
@pytest.mark.timeout(900)
def test_two_hundred_healthy_rollouts_halt_at_most_once(site):
    """Every third one meets an outage, which begins before the first job's watch is over."""
    clock, random, halts = site.fleet.clock, Random(2), []
    site.start(3, WATCH, failing=0.05)
    site.slow_down_starts()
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
    assert health.message == "is serving, but answered 200 of 200 requests with 5xx or cut off in the last minute"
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
    site.start(1, {"minReadySeconds": 30, "haltOnErrors": False})
    site.release(1)
    site.run(26)
    assert health_of(site.fleet.get(ROUTE)).reason == "Serving"
    site.run(20)
    assert health_of(site.fleet.get(ROUTE)).reason == "ServerErrors"


@pytest.mark.parametrize("count", [1, 3])
def test_a_release_whose_pages_hang_halts_at_its_first_job(site, count):
    site.seconds_for = lambda version: 300 if version == 2 else 0
    site.start(count, UNDO)
    site.release(0)
    site.finish()
    assert (site.outcome, site.count_jobs_that_ran(2)) == (("stopped", "Worse"), 1)
    assert "requests unanswered for 5s, and the old one 0 of " in site.rollout.halt.message


@pytest.mark.parametrize("poll_seconds", [8, 50])
def test_long_polls_halt_nothing_and_prove_nothing(site, poll_seconds):
    site.seconds_for = lambda _version: poll_seconds
    site.start(1, UNDO)
    site.run(90)
    site.release(0)
    site.finish()
    assert site.outcome == ("idle", "Inconclusive")


@pytest.mark.night
@pytest.mark.timeout(900)
def test_two_hundred_healthy_rollouts_with_long_polls_halt_at_most_once(site):
    random, halts = Random(3), []
    site.listens = lambda _version: True
    site.start(1, WATCH)
    for number in range(200):
        share, seconds = random.choice((0.01, 0.03, 0.05, 0.2, 0.6, 1)), random.choice((6, 25, 55, 120))
        site.seconds_for = lambda _version, share=share, seconds=seconds: seconds if random.random() < share else 0
        site.entry["count"] = 1 if number < 100 else 3
        site.run(60)
        site.release(0)
        site.finish()
        if site.rollout.halt is not None:
            halts.append((number, site.rollout.halt.message))
            site.user.promote(SHOP)
            site.finish()
    assert len(halts) <= 1, halts


def test_a_route_that_answers_nothing_is_an_outage_of_its_bundle(site):
    fleet = site.fleet
    site.seconds_for = lambda _version: 300
    site.start(1, {})
    message = "is serving, but left 140 of 140 requests unanswered for 5s in the last minute"
    assert health_of(fleet.get(ROUTE)).message == message
    assert health_of(fleet.get(SHOP)).message == f"1 of 1 job running, but {ROUTE} is failing most requests"
    assert fleet.condition(SHOP)[0] == "AllRunning"
    (incident,) = find_incidents(state_of(fleet.get(ref), fleet.clock.time) for ref in (SHOP, ROUTE))
    assert incident.harm == Harm.DOWN
    assert first_alert(fleet, ROUTE) == ("ServerErrors", 1)


@pytest.mark.parametrize("lateness", ["missing", "old"])
def test_a_watch_waits_for_counts_that_cover_it(site, lateness):
    site.listens = lambda _version: True
    site.start(3, UNDO)
    old = site.traffic.report(site.fleet.clock.time)
    site.edit_report = lambda _report: old if lateness == "old" else None
    site.release(1)
    site.run(60)
    assert "waiting for the edge to count the requests to shop/primary/web" in site.fleet.condition(SHOP)[1]
    site.edit_report = lambda report: report
    site.finish()
    assert (site.outcome, site.count_jobs_that_ran(2)) == (("stopped", "Worse"), 1)


def test_a_watch_waits_two_minutes_for_the_counts_of_a_connected_edge(site):
    site.listens = lambda _version: True
    site.start(1, UNDO)
    site.edit_report = lambda _report: None
    site.release(1)
    site.run(130)
    site.edit_report = lambda report: report
    site.finish()
    assert site.outcome == ("stopped", "Worse")


def test_the_history_and_the_page_say_that_a_release_was_not_judged(site):
    def shown():
        with site.fleet.store.read() as tx:
            bundle = site.fleet.get(SHOP)
            facts = {fact.label: fact.text for fact in BundlePresenter(bundle, tx.now).facts()}
            history = VersionHistory.read(tx, bundle)
            return facts.get("Requests"), [history.history_fields(number).get("unjudged") for number in (1, 2)]

    site.start(1, UNDO)
    site.per_second = 0
    site.release(0)
    site.finish()
    text = "web: not judged, because of too little traffic: no request was counted"
    assert shown() == (text, [None, text])
    site.per_second = 10
    site.run(20)
    site.release(0)
    site.finish()
    assert shown() == (None, [None, text])


def test_a_watch_does_not_wait_forever_for_its_counts(site):
    site.listens = lambda _version: True
    site.start(1, UNDO)
    site.edit_report = lambda _report: None
    site.release(0)
    site.finish()
    assert site.outcome == ("idle", "SilentEdge")


def test_counts_that_arrive_between_two_watches_are_judged(site):
    site.start(3, UNDO)
    site.edit_report = lambda _report: None
    site.release(1)
    site.run(10)
    site.fleet.becomes_ready = False
    site.run(30)
    site.edit_report = lambda report: report
    site.run(12)
    assert (site.outcome, site.count_jobs_that_ran(2)) == (("stopped", "Worse"), 2)


def failed_deploys(site, ref):
    with site.fleet.store.read() as tx:
        return list(list_failed_deploys(tx, site.fleet.get(ref)))


def test_no_automatic_undo_returns_to_a_promoted_deploy_that_failed_its_requests(site):
    site.start(1, {"onFailure": "halt"})
    site.others = [a_job_entry("worker")]
    site.release(1)
    site.run(20)
    site.user.promote(SHOP)
    site.finish()
    assert site.outcome == ("idle", "Overruled")
    for ref in (SHOP, ROUTE):
        (deploy,) = failed_deploys(site, ref)
        assert deploy.change.startswith("generation 2 of bundle/shop")
        assert deploy.undo.to == 1
    site.fleet.becomes_ready = False
    site.release(0, undo_within=10)
    site.run(20)
    site.user.settle_guards()
    site.run(4)
    assert site.versions == [1]
    assert site.fleet.condition("job/shop/primary/worker")[0] == "Running"


def test_a_version_is_marked_only_until_it_serves_well(site):
    site.start(1, {})
    site.release(0)
    site.outage = lambda: 1
    site.run(10)
    site.user.promote(SHOP)
    site.run(60)
    assert failed_deploys(site, SHOP)
    site.outage = lambda: 0
    site.run(70)
    assert not failed_deploys(site, SHOP)
    assert health_of(site.fleet.get(SHOP)).reason == "AllRunning"
