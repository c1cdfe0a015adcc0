"""A release that listens in the wrong place halts early, and one that may still be starting does not."""

from __future__ import annotations

import pytest

from tests.support.routed_site import ROUTE, SHOP, Site
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow
WEB, LOOPBACK, ELSEWHERE = "job/shop/primary/web", "127.0.0.1:8101", "0.0.0.0:9000"
ON_LOOPBACK = ["serve", "--bind", "127.0.0.1", "--port", "${port}"]
night = pytest.mark.night


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        site = Site(fleet)
        site.listens, site.per_second = lambda version: version == 1, 0
        site.entry["command"] = ["serve", "--port", "${port}"]
        fleet.facts.backend_checks("a", {})
        yield site


def release(site, *listeners, count=1, update=None, undo_within=None, **changes):
    site.start(count, update or {})
    site.entry |= changes
    site.release(0, undo_within=undo_within)
    site.run(4)
    listen(site, *listeners)


def listen(site, *listeners):
    site.fleet.agents["a"].report(site.fleet.get(WEB).status.instance_id, listeners=listeners)
    site.run(2)


def test_a_release_on_loopback_is_named_immediately_and_undone_after_a_minute(site):
    release(site, LOOPBACK, count=3, undo_within=600, command=ON_LOOPBACK)
    assert site.fleet.agents["a"].starts[-1].routed_ports == (8101,)
    assert site.rollout.unreachable.endswith(f":8101; it is listening only on {LOOPBACK}")
    assert f":8101; it is listening only on {LOOPBACK}" in site.fleet.condition(SHOP)[1]
    site.run(54)
    assert site.rollout.halt is None
    site.run(6)
    assert f":8101; it is listening only on {LOOPBACK}" in site.rollout.halt.message
    site.user.settle_guards()
    assert site.versions == [1, 1, 1]


@pytest.mark.parametrize("listener", [ELSEWHERE, LOOPBACK])
def test_a_release_that_listens_elsewhere_falls_back_whatever_the_change_was(site, listener):
    release(site, listener)
    assert site.finish() == 58
    assert listener in site.rollout.halt.message
    assert site.versions == [1]


def test_without_a_fallback_a_release_that_has_moved_its_port_halts_until_the_edge_connects(site):
    release(site, ELSEWHERE, update={"onFailure": "halt"}, command=["serve", "--port", "9000"])
    assert site.finish() == 58
    assert ELSEWHERE in site.rollout.halt.message
    assert ELSEWHERE in site.fleet.condition(ROUTE)[1]
    site.listens = lambda _version: True
    site.run(2)
    assert site.rollout.halt is None


@night
def test_a_release_that_ignores_its_new_routed_port_halts(site):
    site.start(1, {})
    site.port = "8201/tcp"
    site.release(0)
    site.run(4)
    listen(site, "[::]:8101")
    assert site.finish() == 58
    assert ":8201; it is listening only on [::]:8101" in site.rollout.halt.message


@pytest.mark.parametrize(
    ("listeners", "options"),
    [
        ([LOOPBACK], {"update": {"readyTimeoutSeconds": 600}, "command": ON_LOOPBACK}),
        ([], {"command": ["serve", "--port", "9000"]}),
    ],
    ids=["own timeout", "no listener yet"],
)
def test_a_release_that_may_be_starting_keeps_its_timeout(site, listeners, options):
    release(site, *listeners, **options)
    site.run(120)
    assert site.rollout.halt is None
    site.listens = lambda _version: True
    listen(site)
    site.finish()
    assert (site.rollout.phase, site.versions) == ("idle", [2])


@night
def test_the_minute_begins_when_the_job_listens(site):
    release(site)
    site.run(100)
    listen(site, ELSEWHERE)
    site.run(20)
    listen(site, ELSEWHERE, LOOPBACK)
    assert site.finish() == 36


@night
def test_a_slow_edge_is_no_evidence(site):
    site.start(1, {"onFailure": "undo"})
    site.listens = None
    site.entry["command"] = ON_LOOPBACK
    site.release(0)
    site.run(4)
    listen(site, LOOPBACK)
    site.run(100)
    assert site.rollout.halt is None


def test_a_job_whose_probe_has_yet_to_pass_is_named_but_not_halted(site):
    site.entry["readiness"] = {"http": "/", "graceSeconds": 300}
    site.start(1, {})
    site.fleet.becomes_ready = False
    site.entry["command"] = ON_LOOPBACK
    site.release(0)
    site.run(4)
    listen(site, LOOPBACK)
    site.run(80)
    assert site.rollout.halt is None
    assert site.rollout.unreachable.endswith(f":8101; it is listening only on {LOOPBACK}")


def test_an_unheard_node_hides_no_port_and_its_last_report_halts_nothing(site):
    release(site, LOOPBACK, count=3, command=ON_LOOPBACK)
    site.fleet.agents.clear()
    site.fleet.clock.time += 120
    site.fleet.restart_server()
    site.fleet.advance(2)
    assert site.rollout.halt is None
    assert f":8101; it is listening only on {LOOPBACK}" in site.fleet.condition(SHOP)[1]
