"""A release that listens in the wrong place halts early, and one that may still be starting does not."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.bundle import wrong_ports
from rmctl.controllers.kinds.bundle.wrong_ports import list_altered_ports
from rmctl.resources.kinds.job import JobSpec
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


def test_a_release_that_has_moved_its_port_halts_until_the_edge_connects(site):
    release(site, ELSEWHERE, command=["serve", "--port", "9000"])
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
        ([ELSEWHERE], {"command": ["serve", "--port", "${port}", "--metrics", "9000"]}),
        ([LOOPBACK], {"update": {"readyTimeoutSeconds": 600}, "command": ON_LOOPBACK}),
        ([LOOPBACK], {}),
        pytest.param([], {"command": ["serve", "--port", "9000"]}, marks=night),
        pytest.param([LOOPBACK, "[::]:8101"], {"command": ON_LOOPBACK}, marks=night),
    ],
    ids=["metrics first", "own timeout", "migrating on loopback", "unknown", "wildcard"],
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
def test_the_minute_begins_when_the_job_listens_on_loopback(site):
    release(site, ELSEWHERE, command=ON_LOOPBACK)
    site.run(100)
    listen(site, ELSEWHERE, LOOPBACK)
    site.run(20)
    listen(site, LOOPBACK)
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


def a_spec(text, *ports):
    """`text` has the form of a shell command: variables first."""
    words = text.split()
    env = dict(word.split("=") for word in words if word[0].isupper())
    requirements = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "requiredHostPorts": ports}
    job = {"bundle": "shop", "role": "primary", "index": 0, "pool": "local", "jobName": "web"}
    return JobSpec.model_validate(job | {"command": words[len(env) :], "env": env, "requirements": requirements})


@pytest.mark.parametrize(
    ("old", "new", "altered"),
    [
        ("app --bind 0.0.0.0:80", "app --bind 0.0.0.0:90", {90}),
        ("sh -c app -p $RM_PORT", "sh -c app -p 90", {90}),
        ("HTTP=80 URL=http://web:80 app", "HTTP=90 URL=http://web:80 app", {90}),
        ("app", "PORT=90 app", {90}),
        ("PORT=90 V=1 app", "PORT=90 V=2 app", set()),
        ("app", "PORT=90 app --listen 80", set()),
        ("METRICS_PORT=91 app -p 80", "METRICS_PORT=90 app -p 80", set()),
        ("app -p 80", "app --debug 0.0.0.0:90", set()),
        ("app -p 80", "app -p 90 -p 80", set()),
        ("app", "exporter --port 90 & app", set()),
    ],
)
def test_only_a_value_that_stands_for_the_routed_port_alters_it(old, new, altered):
    assert list_altered_ports(a_spec(old, "80/tcp"), 80, a_spec(new, "80/tcp"), 80) == altered


@pytest.mark.parametrize(
    ("new", "altered"),
    [
        (a_spec("app", "90/tcp"), {80}),
        (a_spec("app", "90/tcp", "79-81/tcp"), set()),
        (a_spec("METRICS_PORT=80 app", "90/tcp"), set()),
    ],
)
def test_the_former_routed_port_counts_unless_it_has_a_new_purpose(new, altered):
    assert list_altered_ports(a_spec("app", "80/tcp"), 80, new, 90) == altered


@pytest.mark.parametrize(
    ("old", "new", "is_altered"),
    [
        ("serve", "HOST=127.0.0.1 serve", True),
        ("serve", "serve --bind localhost", True),
        ("serve --bind 0.0.0.0", "serve", True),
        ("serve --bind ${node.address}", "serve", True),
        ("DB=127.0.0.1 serve", "DB=127.0.0.1 serve --migrate", False),
        ("serve --bind 0.0.0.0", "serve --bind 0.0.0.0 --migrate", False),
    ],
)
def test_an_address_counts_only_if_the_change_sets_it_or_removes_a_reachable_one(old, new, is_altered):
    assert wrong_ports.alters_address(a_spec(old), a_spec(new), "127.0.0.1") == is_altered
