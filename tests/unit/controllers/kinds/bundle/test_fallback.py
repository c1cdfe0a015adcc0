"""Every rollout is watched, and one that has failed for certain falls back, with the real controllers."""

from __future__ import annotations

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.model import updated
from rmctl.store import resources
from rmctl.store.auth import secrets
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import pause, protect
from tests.support.elastic_fleet import ref_of
from tests.support.failover_bundle import first_alert_item
from tests.support.routed_site import SHOP, Site
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow
WEB, WORKER, SERVICE = "job/shop/primary/web", "job/shop/primary/worker", "node-service/logs"
SMALL = {"requiredCapacity": 0.1}
DATA = {"volumes": {"/data": "data"}}


def entry(version, name="web", requirements=None, **fields):
    return a_job_entry(name, env={"VERSION": str(version)}, requirements=SMALL | (requirements or {}), **fields)


class Shop:
    def __init__(self, fleet):
        self.fleet, self.user = fleet, ApiUser(fleet)
        fleet.set_up(2)

    def apply(self, *entries, **fields):
        self.user.apply(SHOP, a_bundle(*entries, **fields))

    def deploy(self, *entries, **fields):
        self.apply(*entries, **fields)
        self.fleet.wait(lambda: not self.rollout.is_active, 30)

    def crash(self, job=WEB, times=2):
        for _ in range(times):
            self.fleet.wait(lambda: self.fleet.get(job).status.phase == "running", 30)
            self.fleet.exit(job, 1)
        self.fleet.wait(lambda: self.fleet.get(job).status.phase != "backoff", 30)

    @property
    def rollout(self):
        return self.fleet.get(SHOP).status.rollout

    @property
    def starts(self):
        return [start for agent in self.fleet.agents.values() for start in agent.starts if "VERSION" in start.spec.env]

    @property
    def running(self):
        """The version of each live instance, in the order of the jobs' names."""
        alive = {name for agent in self.fleet.agents.values() for name, each in agent.instances.items() if each.alive}
        starts = sorted((start for start in self.starts if start.instance in alive), key=lambda start: start.job)
        return [int(start.spec.env["VERSION"]) for start in starts]

    def jobs_that_ran(self, version):
        return {start.job for start in self.starts if start.spec.env["VERSION"] == str(version)}


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        yield fleet


@pytest.fixture
def shop(fleet):
    return Shop(fleet)


@pytest.fixture
def site(fleet):
    site = Site(fleet)
    site.listens, site.per_second = lambda _version: True, 3
    return site


@pytest.mark.parametrize("count", [1, 4])
def test_only_the_first_batch_of_a_change_is_watched_for_five_seconds(shop, count):
    def seconds_until_idle(change):
        began = shop.fleet.clock.time + 1  # a write takes a second
        change()
        shop.fleet.wait(lambda: not shop.rollout.is_active, 30)
        return shop.fleet.clock.time - began

    assert seconds_until_idle(lambda: shop.apply(entry(1, count=count))) == 0
    assert seconds_until_idle(lambda: shop.apply(entry(2, count=count))) == pytest.approx(5, abs=0.5)
    assert seconds_until_idle(lambda: shop.user.undo(SHOP)) == 0
    assert seconds_until_idle(lambda: shop.user.scale(SHOP, "web", 6)) == 0


def test_two_crashes_make_every_updated_service_fall_back_and_the_cron_job_never_gets_the_version(shop):
    def version(number):
        return entry(number, count=2), entry(number, "worker"), entry(number, "report", schedule={"cron": "* * * * *"})

    shop.deploy(*version(1))
    shop.apply(*version(2))
    shop.crash(WORKER)
    shop.fleet.advance(70, 5)
    assert shop.running == [1, 1, 1, 1]
    assert len(shop.jobs_that_ran(2)) == 2
    assert shop.fleet.get(SHOP).spec.jobs[0].env == {"VERSION": "2"}
    for type_ in ("Ready", "Stalled"):
        assert "are running generation 1, while generation 2 is wanted" in shop.fleet.condition(SHOP, type_)[1]
    alert, _ = first_alert_item(shop.fleet, SHOP)
    assert alert["reason"] == "RolloutFailed"
    assert "are running generation 1, while generation 2 is wanted" in alert["message"]


def cron(version, name):
    return entry(version, name, schedule={"cron": "* * * * *"})


def cron_jobs(shop):
    uid = shop.fleet.get(SHOP).uid
    with shop.fleet.store.read() as tx:
        jobs = list(resources.children(tx, uid))
    return sorted(job.spec.entry for job in jobs if job.ref.kind == "job" and job.spec.is_cron and not job.deleting)


def test_a_failed_release_neither_adds_nor_removes_cron_jobs_and_names_its_added_service(shop):
    shop.deploy(entry(1), cron(1, "bill"))
    shop.apply(entry(2), cron(2, "invoice"), entry(2, "worker"))
    shop.crash()
    shop.fleet.advance(70, 5)
    assert cron_jobs(shop) == ["bill"]
    assert shop.running == [1, 1, 2]
    message = shop.fleet.condition(SHOP)[1]
    assert "shop/primary/worker is still running the new version" in message
    assert "shop/primary/bill is no longer in the spec, but keeps running" in message
    assert "shop/primary/invoice will be added once the rollout is complete" in message
    shop.user.undo(SHOP)
    assert (cron_jobs(shop), shop.rollout.phase) == (["bill"], "idle")


@pytest.mark.parametrize(("web", "fields"), [(2, {}), (1, {}), (2, {"resiliencePolicy": {}})])
def test_cron_jobs_are_swapped_in_one_step_once_the_migration_has_completed(shop, web, fields):
    def release(step, web, name, code):
        migrate = entry(step, "migrate", {"onRuntimeFailure": "drop"}, runToCompletion=True)
        idle = entry(step, name, schedule={"cron": "0 0 1 1 *"})
        shop.apply(migrate, entry(web, after={"migrate": "completed"}), idle, **fields)
        shop.fleet.advance(10)
        waiting = cron_jobs(shop)
        for role in ("backup", "primary") if fields else ("primary",):
            shop.fleet.exit(f"job/shop/{role}/migrate", code)
        for _ in range(20):
            shop.fleet.advance(1)
            assert len(cron_jobs(shop)) == 1
        return waiting + cron_jobs(shop)

    assert release(1, 1, "bill", 0) == ["bill", "bill"]
    assert release(2, web, "invoice", 1) == ["bill", "bill"]
    assert release(3, web, "invoice", 0) == ["bill", "invoice"]
    assert shop.rollout.phase == "idle"


@pytest.mark.parametrize("way_out", ["fix", "promote", "undo"])
def test_a_failed_step_halts_the_rollout_although_no_service_is_waiting_for_it(shop, way_out):
    def release(version, code):
        migrate = entry(version, "migrate", {"onRuntimeFailure": "drop", "essential": False}, runToCompletion=True)
        shop.apply(migrate, entry(1, after={"migrate": "completed"}))
        finish(code)

    def finish(code):
        shop.fleet.advance(10)
        shop.fleet.exit("job/shop/primary/migrate", code)
        shop.fleet.advance(10)

    release(1, 0)
    release(2, 1)
    assert shop.fleet.condition(SHOP)[0] == "RolloutFailed"
    assert (shop.rollout.halt.job, shop.rollout.fallen_back, shop.running) == ("shop.primary.migrate", (), [1])
    if way_out == "fix":
        release(3, 0)
    elif way_out == "promote":
        shop.user.promote(SHOP)
    else:
        shop.user.undo(SHOP)
        finish(0)
    assert (shop.rollout.phase, shop.running) == ("idle", [1])


def test_cron_jobs_do_not_wait_if_nothing_else_has_changed(shop):
    shop.deploy(entry(1), cron(1, "bill"))
    shop.apply(entry(1), cron(1, "invoice"))
    assert (cron_jobs(shop), shop.rollout.phase) == (["invoice"], "idle")


@pytest.mark.parametrize("added", [["invoice"], []], ids=["renamed", "removed"])
@pytest.mark.parametrize("web", [1, 2], ids=["alone", "in a rollout"])
def test_a_removed_cron_job_finishes_its_run_before_any_is_added(shop, added, web):
    bill = "job/shop/primary/bill"
    shop.deploy(entry(1), cron(7, "bill"))
    shop.fleet.wait(lambda: shop.fleet.get(bill).status.phase == "running", 70)
    shop.apply(entry(web), *(cron(7, name) for name in added))
    shop.fleet.advance(150, 5)
    assert (cron_jobs(shop), shop.running, shop.rollout.phase) == (["bill"], [7, web], "idle")
    assert "until the run has ended, or you end it with `rmctl stop " in shop.fleet.condition(SHOP)[1]
    shop.fleet.exit(bill, 0)
    shop.fleet.advance(1)
    assert (cron_jobs(shop), shop.fleet.condition(SHOP)[0]) == (added, "AllRunning")
    assert sum(start.spec.entry == "bill" for start in shop.starts) == 1


def test_stopping_a_removed_cron_job_ends_the_wait_for_its_run(shop):
    bill = "job/shop/primary/bill"
    shop.deploy(entry(1), cron(7, "bill"))
    shop.fleet.wait(lambda: shop.fleet.get(bill).status.phase == "running", 70)
    shop.apply(entry(1), cron(7, "invoice"))
    shop.fleet.advance(5)
    assert cron_jobs(shop) == ["bill"]
    shop.fleet.apply(bill, {"active": False, "restartedAt": rfc3339(shop.fleet.clock.time)})
    shop.fleet.advance(5)
    assert (cron_jobs(shop), shop.running) == (["invoice"], [1])


def test_a_lone_job_that_crashes_once_keeps_the_version_and_then_its_cron_job_gets_it(shop):
    report = {"name": "report", "schedule": {"cron": "0 0 1 1 *"}}
    shop.deploy(entry(1), entry(1, **report))
    shop.apply(entry(2), entry(2, **report))
    shop.crash(times=1)
    assert "another failure will make it fall back" in shop.fleet.condition(SHOP, "Stalled")[1]
    shop.fleet.advance(10)
    assert (shop.rollout.phase, shop.running) == ("idle", [2])
    assert shop.fleet.get("job/shop/primary/report").spec.env == {"VERSION": "2"}


def test_a_job_that_is_stopped_for_missing_its_grace_period_gets_no_second_one(shop):
    shop.deploy(entry(1))
    shop.apply(entry(2))
    shop.fleet.wait(lambda: shop.running == [2], 30)
    status = shop.fleet.get(WEB).status
    shop.fleet.agents[status.node].report(status.instance_id, state="exited", signal=15, cause="probeFailed")
    shop.fleet.advance(30)
    assert sorted(start.spec.env["VERSION"] for start in shop.starts) == ["1", "1", "2"]


def test_no_fallback_is_promised_to_a_job_with_data(shop):
    def worker(version):
        return entry(version, "worker", image=f"app:{version}", container={"volumes": {"/data": "uploads"}})

    shop.deploy(entry(1), worker(1))
    shop.apply(entry(2), worker(2))
    shop.crash("job/shop/primary/worker", times=1)
    message = shop.fleet.condition(SHOP, "Stalled")[1]
    assert "worker will not fall back" in message
    assert "another failure" not in message


@pytest.mark.parametrize(
    ("remedy", "running", "starts"), [("old file", [1, 1], 0), ("undo", [1, 1], 0), ("fix", [3, 3], 2)]
)
def test_after_a_fallback_only_a_fix_restarts_jobs(shop, remedy, running, starts):
    shop.deploy(entry(1, count=2))
    shop.apply(entry(2, count=2))
    shop.crash()
    before = len(shop.starts)
    shop.apply(entry(2, count=2))
    assert shop.rollout.halt is not None
    if remedy == "undo":
        shop.user.undo(SHOP)
    else:
        shop.apply(entry(running[0], count=2))
    shop.fleet.wait(lambda: not shop.rollout.is_active, 30)
    assert (shop.running, len(shop.starts) - before) == (running, starts)


def test_a_change_to_another_entry_retries_a_lone_job_since_it_may_be_the_fix(shop):
    shop.deploy(entry(1), entry(1, "worker"))
    shop.apply(entry(2), entry(1, "worker"))
    shop.crash()
    shop.deploy(entry(2), entry(3, "worker"))
    assert shop.running == [2, 3]


def test_after_a_promotion_the_version_does_not_fall_back_again(shop):
    shop.deploy(entry(1))
    shop.apply(entry(2))
    shop.crash()
    shop.user.promote(SHOP)
    shop.crash()
    assert shop.running == [2]


@pytest.mark.parametrize(
    ("old", "new", "bundle", "running"),
    [
        ({"image": "db:1", "container": DATA}, {"image": "db:2", "container": DATA}, {}, [2]),
        ({"image": "volume:1"}, {"image": "volume:2"}, {}, [2]),
        ({"image": "db:1", "container": DATA}, {"image": "db:1", "container": DATA}, {}, [1]),
        ({"image": "app:1"}, {"image": "app:2"}, {}, [1]),
        ({}, {}, {"update": {"onFailure": "halt"}}, [2]),
        ({}, {"requirements": {"afterRestartLimit": "retry"}}, {}, [2]),
    ],
    ids=["volume", "image's volume", "only settings", "no data", "declined", "waiting for its feed"],
)
def test_which_crashing_jobs_fall_back(shop, old, new, bundle, running):
    shop.fleet.image_volumes = {"volume:1": ("/data",), "volume:2": ("/data",)}
    shop.deploy(entry(1, **old), **bundle)
    shop.apply(entry(2, **new), **bundle)
    shop.crash()
    assert (shop.rollout.phase, shop.running) == ("stopped", running)


def test_a_revert_to_a_proven_version_is_not_blamed_for_an_outage(shop):
    shop.deploy(entry(1))
    shop.fleet.advance(70, 5)
    shop.deploy(entry(2))
    shop.apply(entry(1))
    shop.crash()
    assert shop.running == [1]


def test_nothing_falls_back_to_a_version_that_is_marked_as_failed(shop):
    shop.deploy(entry(1))
    shop.deploy(entry(2))
    shop.crash()
    shop.apply(entry(3))
    shop.crash()
    assert shop.running == [3]


@pytest.mark.parametrize(("essential", "running"), [(False, [1]), (True, [])], ids=["dropped", "broken"])
def test_a_fallback_starts_neither_a_dropped_job_nor_one_of_a_broken_bundle(shop, essential, running):
    once = {"onRuntimeFailure": "drop", "essential": essential}
    shop.deploy(entry(1), entry(1, "worker", once))
    shop.apply(entry(2), entry(2, "worker", once))
    shop.fleet.exit(WEB, 1)
    shop.fleet.wait(lambda: shop.fleet.get(WEB).status.phase == "running", 30)
    shop.fleet.exit(WORKER, 1)
    shop.crash(times=1)
    assert shop.running == running
    assert shop.fleet.get(WORKER).spec.env == {"VERSION": "2"}


def test_nothing_falls_back_to_a_spec_whose_secret_is_gone(shop):
    shop.fleet.secrets["default", "db", "password"] = "old"
    shop.fleet.write(lambda tx: secrets.put(tx, "default", "db", "password", "digest"))
    shop.deploy(entry(1, secretEnv={"PASSWORD": {"secret": "db", "key": "password"}}))
    shop.apply(entry(2))
    shop.fleet.write(lambda tx: secrets.remove(tx, "default", "db", "password"))
    shop.crash()
    assert (shop.rollout.fallen_back, shop.running) == ((), [2])


def test_once_a_step_has_completed_only_the_failing_entry_falls_back(shop):
    def deploy(number):
        after = {"after": {"migrate": "completed"}}
        shop.apply(entry(number, "migrate"), entry(number, **after), entry(number, "worker", **after))
        shop.fleet.exit("job/shop/primary/migrate", 0)

    deploy(1)
    shop.fleet.advance(1)
    deploy(2)
    shop.crash(WORKER)
    assert shop.running == [2, 1]


def test_a_job_falls_back_together_with_the_one_that_it_starts_after(shop):
    shop.deploy(entry(1), entry(1, "worker", after={"web": "ready"}))
    shop.apply(entry(2), entry(2, "worker", after={"web": "ready"}))
    shop.crash(WORKER)
    assert shop.running == [1, 1]


def test_a_fallback_waits_for_a_protected_job(shop):
    shop.deploy(entry(1), entry(1, "worker"))
    shop.apply(entry(2), entry(2, "worker"))
    protect(shop.fleet, WEB, 30)
    shop.crash(WORKER)
    assert shop.running == [2, 1]
    assert "web is falling back to generation 1" in shop.fleet.condition(SHOP)[1]
    shop.fleet.advance(30, 5)
    assert shop.running == [1, 1]


def test_a_fallback_uses_the_migration_strategy(shop):
    shop.deploy(entry(1, migrationStrategy="overlap"), entry(1, "worker"))
    shop.apply(entry(2, migrationStrategy="overlap"), entry(2, "worker"))
    shop.crash(WORKER, times=1)
    shop.fleet.becomes_ready = False
    shop.crash(WORKER, times=1)
    assert sorted(shop.running[:2]) == [1, 2]


def test_a_rollout_that_halted_before_the_upgrade_does_not_fall_back(shop):
    def as_stored_before(tx):
        bundle = resources.get(tx, ref_of(SHOP))
        rollout = updated(bundle.status.rollout, may_fall_back=False)
        resources.replace_status(tx, bundle, updated(bundle.status, rollout=rollout))

    shop.deploy(entry(1, count=2))
    shop.apply(entry(2, count=2))
    shop.crash(times=1)
    shop.fleet.write(as_stored_before)
    shop.crash(times=1)
    assert shop.running == [2, 1]


def test_a_changed_template_falls_back_to_its_own_generation(shop):
    shop.user.apply("template/web", {"command": ["serve"], "env": {"VERSION": "1"}})
    shop.deploy({"jobName": "web", "requirements": SMALL})
    shop.user.apply("template/web", {"command": ["serve"], "env": {"VERSION": "2"}})
    shop.crash()
    assert shop.running == [1]
    assert "is running generation 1 of template/web, while generation 2 is wanted" in shop.fleet.condition(SHOP)[1]


def test_a_node_service_falls_back(shop):
    def apply(version):
        job = {"command": ["ship"], "env": {"VERSION": version}, "requirements": SMALL}
        shop.user.apply(SERVICE, {"pool": "local", "job": job})

    shop.user.enable_node_services()
    apply("1")
    assert shop.fleet.condition(SERVICE)[0] == "AllRunning"
    apply("2")
    shop.crash("job/logs/primary/a")
    assert shop.running == [1, 1]
    assert "a is running generation 1, while generation 2 is wanted" in shop.fleet.condition(SERVICE)[1]
    starts = len(shop.starts)
    shop.user.undo(SERVICE)
    assert (shop.fleet.condition(SERVICE)[0], len(shop.starts)) == ("AllRunning", starts)


@pytest.mark.parametrize("count", [1, 3])
def test_a_version_that_fails_its_requests_falls_back_until_it_is_promoted(site, count):
    site.start(count, {})
    site.release(1)
    assert site.finish() <= 10
    site.run(4)
    assert (site.outcome, site.versions) == (("stopped", "Worse"), [1] * count)
    site.user.promote(SHOP)
    site.finish()
    assert (site.outcome, site.versions) == (("idle", "Overruled"), [2] * count)


@pytest.mark.parametrize(("failing", "versions", "active"), [(1, [1, 1], "primary"), (0, [2, 2], "backup")])
def test_the_other_replica_keeps_the_old_version_until_the_verdict(site, failing, versions, active):
    site.fleet.join("b", 4)
    site.bundle |= {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}}
    site.start(1, {})
    primary = site.fleet.get(WEB).status.instance_id
    site.release(failing)
    site.finish()
    site.run(4)
    assert (site.versions, site.fleet.get(SHOP).status.active.role) == (versions, active)
    assert (site.fleet.get(WEB).status.instance_id == primary) == bool(failing)


def test_without_failover_the_first_job_of_the_primary_gets_the_verdict(site):
    site.fleet.join("b", 4)
    site.bundle |= {"resiliencePolicy": {"sameNode": "forbid"}}
    site.start(2, {})
    second = site.fleet.get(f"{WEB}-2").status.instance_id
    site.release(1)
    site.finish()
    site.run(10)
    assert (site.versions, site.fleet.get(f"{WEB}-2").status.instance_id) == ([1] * 4, second)


def test_a_halt_suggests_promote_if_it_holds_a_job_that_already_has_the_new_spec(shop):
    shop.deploy(entry(1, count=2))
    shop.apply(entry(2, count=2))
    shop.fleet.advance(2)
    pause(shop.fleet, f"{WEB}-2")
    shop.crash(times=1)
    pause(shop.fleet, f"{WEB}-2", paused=False)
    assert shop.fleet.get(f"{WEB}-2").status.deferred.halted
    assert "or continue anyway with `rmctl promote bundle/shop`" in shop.fleet.condition(SHOP, "Stalled")[1]
    shop.user.promote(SHOP)
    shop.fleet.wait(lambda: not shop.rollout.is_active, 30)
    assert shop.running == [2, 2]


@pytest.mark.parametrize(("restarted", "version"), [(SHOP, 2), (WEB, 1)])
def test_only_a_restart_of_the_bundle_retries_the_version_that_fell_back(shop, restarted, version):
    shop.deploy(entry(1))
    shop.apply(entry(2))
    shop.crash()
    shop.fleet.advance(2)
    assert shop.running == [1]
    before = len(shop.starts)
    shop.fleet.write(lambda tx: restart(tx, resources.get(tx, ref_of(restarted))))
    shop.fleet.advance(10)
    assert (shop.running, len(shop.starts) - before) == ([version], 1)


def restart(tx, resource):
    resources.replace(tx, resource, document=resource.document | {"restartedAt": rfc3339(int(tx.now) + 1)})
