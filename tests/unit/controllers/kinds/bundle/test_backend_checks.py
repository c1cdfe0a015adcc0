"""Rollouts, holds and routes wait until the edge can connect to a job."""

from __future__ import annotations

import pytest

from rmctl.cli.views.deploy_lines import explain_unreached
from rmctl.resources.status.health import health_of
from rmctl.store import edge_reports
from tests.support.routed_site import ROUTE, SHOP, UNDO, Site
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        site = Site(fleet)
        site.listens = lambda version: version == 1
        fleet.facts.backend_checks("a", {})
        yield site


@pytest.mark.parametrize("route", [{"host": "app.example.com", "tls": False}, {"listen": "9000/tcp"}])
def test_an_unreachable_release_halts_at_its_first_job_and_so_does_an_unreachable_fix(site, route):
    site.route = route
    site.start(3, {"readyTimeoutSeconds": 10})
    for version in (2, 3):
        site.release(0)
        site.finish()
        assert (site.count_jobs_that_ran(version), site.versions) == (1, [1, 1, 1])
        assert ":8101; check that it listens on that port" in site.rollout.halt.message
        assert [place.port for place in site.fleet.list("route")[0].spec.backends] == [8102, 8103]
        site.run(4)


def test_the_hold_ends_and_the_watch_begins_once_the_job_listens(site):
    site.start(1, UNDO | {"haltOnErrors": False})
    site.release(0)
    site.run(20)
    assert site.fleet.condition("job/shop/primary/web")[0] == "Running"
    assert site.fleet.condition(ROUTE)[0] == "Holding"
    assert site.rollout.unreachable.startswith("waiting for shop/primary/web to accept connections at ")
    site.listens = lambda _version: True
    site.run(2)
    assert site.fleet.condition(ROUTE)[0] == "Serving"
    assert 2 + site.finish() == 30


def test_the_hold_for_a_job_that_never_listens_expires(site):
    site.start(1, {})
    site.release(0)
    site.run(36)
    reason, message = site.fleet.condition(ROUTE)
    assert reason == "NoBackend"
    assert "shop/primary/web is running, but the edge cannot connect to it at " in message


def test_a_new_bundle_is_ready_but_not_healthy_until_it_listens(site):
    site.listens = lambda _version: False
    site.start(1, {})
    assert site.fleet.condition(SHOP)[0] == "AllRunning"
    assert health_of(site.fleet.get(SHOP)).reason == "RouteFailing"
    site.listens = lambda _version: True
    site.run(2)
    assert health_of(site.fleet.get(SHOP)).reason == "AllRunning"


@pytest.mark.parametrize(
    ("listens", "reason"), [(None, "is not responding"), (lambda _version: False, "its previous version either")]
)
def test_an_edge_that_cannot_tell_holds_up_no_rollout(site, listens, reason):
    site.per_second = 0
    site.start(2, {})
    site.listens = listens
    site.run(2)
    site.release(0)
    site.finish()
    assert (site.rollout.phase, site.versions) == ("idle", [2, 2])
    assert reason in explain_unreached({"spec": site.fleet.get(ROUTE).document}, "shop/primary/web")


def test_an_upgrade_of_the_edge_leaves_the_routes_and_the_instances_alone(site):
    site.listens = None
    site.fleet.write(lambda tx: edge_reports.drop_checks(tx, "a"))
    site.start(2, {})
    starts = len(site.fleet.agents["a"].starts)
    site.listens = lambda _version: True
    for _ in range(3):
        site.run(2)
        assert site.fleet.condition(ROUTE) == ("Serving", "leads to 2 jobs through 1 edge node")
    assert {check.state for check in site.fleet.get(ROUTE).spec.checks.values()} == {"Reached"}
    assert len(site.fleet.agents["a"].starts) == starts


def release_behind_a_slow_edge(site, count, update, **options):
    """The edge's agent is connected, but has yet to load the new instance."""
    site.start(count, update)
    site.listens = None
    site.release(0, **options)


@pytest.mark.parametrize("count", [1, 3])
def test_a_watched_rollout_waits_for_a_slow_edge_and_then_halts_an_unreachable_release(site, count):
    release_behind_a_slow_edge(site, count, UNDO | {"readyTimeoutSeconds": 20})
    site.run(100)
    assert (site.rollout.halt, site.rollout.is_active, site.versions) == (None, True, [2, 1, 1][:count])
    assert "the edge has yet to connect to it" in site.fleet.condition(SHOP)[1]
    site.listens = lambda version: version == 1
    site.run(16)
    assert site.rollout.halt is None, "the job still has its own timeout"
    site.finish()
    assert (site.count_jobs_that_ran(2), site.versions) == (1, [1] * count)


def test_a_slow_edge_delays_a_healthy_release_by_two_minutes_at_most_and_never_undoes_it(site):
    release_behind_a_slow_edge(site, 2, {"readyTimeoutSeconds": 10}, undo_within=20)
    site.edit_report = lambda _report: None
    released_at = site.fleet.clock.time

    def run_guarded_until(seconds):
        while site.fleet.clock.time < released_at + seconds:
            site.run(2)
            site.user.settle_guards()

    run_guarded_until(110)
    assert site.versions == [2, 1]
    run_guarded_until(130)
    assert site.versions == [2, 2]
    run_guarded_until(200)
    assert (site.rollout.phase, site.versions) == ("idle", [2, 2])


def test_a_late_failure_to_connect_counts_in_an_unwatched_rollout_too(site):
    release_behind_a_slow_edge(site, 2, {"haltOnErrors": False, "minReadySeconds": 60, "readyTimeoutSeconds": 20})
    site.run(40)
    site.listens = lambda version: version == 1
    site.finish()
    assert (site.count_jobs_that_ran(2), site.versions) == (1, [1, 1])


@pytest.mark.parametrize(("first_result", "per_second"), [(None, 0), (None, 10), (lambda _version: False, 10)])
def test_an_unreachable_release_halts_although_no_check_had_reached_its_predecessor(site, first_result, per_second):
    site.listens, site.per_second = first_result, per_second
    site.start(1, {"readyTimeoutSeconds": 10, "onFailure": "halt"})
    site.release(0)
    site.listens = lambda version: version == 1
    site.finish()
    assert site.rollout.phase == "stopped"
    assert "the edge cannot connect to it" in site.rollout.halt.message
