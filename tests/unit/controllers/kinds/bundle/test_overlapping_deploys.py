"""A bad release under `--undo-on-failure` is undone whatever else happens during its watch."""

from __future__ import annotations

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.records.proxies import CONFIG
from tests.support.builders import a_job_entry
from tests.support.routed_site import SHOP, WATCH, Site
from tests.support.traffic_fleet import TRAFFIC_DRIVERS, traffic_fleet

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        site = Site(fleet)
        site.listens = lambda _version: True
        yield site


def settle(site):
    for _ in range(40):
        site.run(4)
        site.user.settle_guards()


def test_a_failed_apply_does_not_return_to_the_unfinished_one_that_it_replaced(site):
    site.start(3, {})
    site.others = [a_job_entry(jobName="worker", requirements={"requiredCapacity": 0.01})]
    site.release(1, undo_within=600)
    site.release(1, undo_within=600)
    settle(site)
    assert site.versions == [1, 1, 1]
    assert [entry.job_name for entry in site.fleet.get(SHOP).spec.jobs] == ["web", "worker"]


def test_a_failed_apply_returns_to_a_guarded_one_that_has_finished(site):
    site.start(2, {})
    site.release(0, undo_within=600)
    settle(site)
    site.release(1, undo_within=600)
    settle(site)
    assert site.versions == [2, 2]


def scale(site):
    site.user.scale(SHOP, "web", 3)


def restart(site):
    site.bundle["restartedAt"] = rfc3339(site.fleet.clock.time)
    site.apply()


@pytest.mark.parametrize(("changes", "count"), [([scale], 3), ([restart], 2), ([restart, scale], 3)])
def test_scaling_or_restarting_keeps_the_guard_and_its_undo_keeps_the_count(site, changes, count):
    site.start(2, {})
    site.release(1, undo_within=600)
    for change in changes:
        change(site)
    settle(site)
    assert (site.versions, site.rollout.is_active) == ([1] * count, False)


def test_errors_that_a_slow_edge_has_counted_for_the_old_instance_do_not_excuse_the_new_one(site):
    site.per_second = 3
    site.start(1, {})
    site.run(60)
    files = site.fleet.files[site.fleet.get("job/rmctl-edge/primary/a").status.instance_id]
    site.loaded_config = files[CONFIG]
    site.release(0.4, undo_within=600)
    site.run(50)
    site.loaded_config = None
    settle(site)
    assert site.versions == [1]


def test_a_failed_apply_does_not_return_to_a_canary_that_was_never_promoted(site):
    site.start(2, {"canary": 1})
    site.release(1)
    site.run(10)
    site.bundle["update"] = {"canary": 1, "haltOnErrors": True}
    site.release(1, undo_within=600)
    settle(site)
    assert (site.versions, site.rollout.is_active) == ([1, 1], False)


def test_the_undo_replaces_a_condemned_job_although_its_only_peer_is_on_a_silent_node(site):
    site.fleet.join("b", 4, TRAFFIC_DRIVERS)
    site.listens = None
    site.entry["onDisconnect"] = "hold"
    site.start(2, WATCH)
    assert [job.status.node for job in site.fleet.list("job") if job.spec.routed] == ["a", "b"]
    site.release(1)
    site.finish()
    site.fleet.disconnect("b")
    site.fleet.advance(30)
    site.user.undo(SHOP)
    site.fleet.advance(30)
    starts = (start.spec.env.get("VERSION") for start in site.fleet.agents["a"].starts)
    assert list(filter(None, starts)) == ["1", "2", "1"]


def test_a_release_that_follows_an_undo_immediately_is_judged_by_the_routes_past(site):
    site.start(1, WATCH)
    site.run(60)
    site.release(1)
    site.finish()
    site.user.undo(SHOP)
    site.release(1)
    site.finish()
    assert site.outcome == ("stopped", "Worse")


@pytest.mark.parametrize(("failing", "listens", "halt"), [(0, True, None), (1, True, "Failed"), (0, False, "Failed")])
def test_a_renamed_entry_is_judged_against_the_one_whose_route_it_takes(site, failing, listens, halt):
    site.start(1, {**WATCH, "readyTimeoutSeconds": 40})
    site.listens = lambda version: listens or version == 1
    site.entry["jobName"], site.port = "app", "8201+/tcp"
    site.release(failing)
    site.finish()
    entries = {job.spec.entry for job in site.fleet.list("job") if job.spec.bundle == "shop" and not job.deleting}
    assert (site.rollout.halt and site.rollout.halt.reason, entries) == (halt, {"web", "app"} if halt else {"app"})
