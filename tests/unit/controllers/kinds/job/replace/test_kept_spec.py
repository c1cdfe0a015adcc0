"""A service that restarts while its update is held starts with the spec that it was running."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.planning.survival import SurvivalCheck
from rmctl.controllers.providers.agent_commands import WriteFiles
from rmctl.resources.instants import rfc3339
from rmctl.store.specs import generations, texts
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disrupted_shop import check_programs
from tests.support.disruptions import BACKUP, alive, protect, waits_for
from tests.support.elastic_fleet import ref_of
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow
SHOP, WEB, PEER = "bundle/shop", "job/shop/primary/web", "job/shop/primary/web-2"
TOO_LARGE = {"requirements": {"requiredCapacity": 64}}
NO_SECRET = {"secretEnv": {"KEY": {"secret": "absent", "key": "key"}}}
DB_PORT = "${job.db/db.port}"


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(2)
        yield fleet


def deploy(fleet, version, env=(), requirements=(), **fields):
    requirements = {"requiredCapacity": 0.25, "essential": False, **dict(requirements)}
    entry = a_job_entry("web", env={"V": version, **dict(env)}, requirements=requirements, **fields)
    fleet.apply(SHOP, a_bundle(entry, persistentVolumes="container" in fields, update={"maxUnavailable": 2}))


def deploy_db(fleet, port):
    fleet.apply("bundle/db", a_bundle(a_job_entry("db", requirements={"requiredHostPorts": [f"{port}/tcp"]})))
    fleet.advance(4, step=2)


def halt(fleet, version="bad", **fields):
    """Both jobs get a version that crashes the first, so that the second is the last with the good one."""
    fleet.becomes_ready = False
    deploy(fleet, version, count=2, **fields)
    fleet.exit(WEB, 1)
    fleet.advance(12, step=4)
    fleet.becomes_ready = True
    assert waits_for(fleet, PEER) == "LastReady"


def starts(fleet, job=WEB):
    own = (start for agent in fleet.agents.values() for start in agent.starts if start.job == ref_of(job).name)
    return sorted(own, key=lambda start: [int(number) for number in start.instance.split(".")[1:]])


def versions(fleet, job=WEB):
    return [start.spec.env["V"] for start in starts(fleet, job)]


def count_kept(fleet, job=WEB):
    uid = fleet.get(job).uid
    with fleet.store.read() as tx:
        return len(generations.of(tx, uid))


def crash(fleet, job=WEB):
    fleet.exit(job, 1)
    fleet.advance(20, step=5)


def restart(fleet, job, **fields):
    fleet.advance(2, step=2)
    fleet.apply(job, {"restartedAt": rfc3339(int(fleet.clock.time)), **fields})


def stop_and_start(fleet, job):
    restart(fleet, job, active=False)
    assert ref_of(job).name not in alive(fleet)
    assert fleet.condition(job)[0] == "Dormant"
    fleet.apply(job, {"active": True})


def evict(fleet, job):
    node = fleet.get(job).status.node
    fleet.write(lambda tx: drains.request(tx, node, {"force": True, "reason": "fire", "timeoutMs": 0}))


def lose_node(fleet, job):
    fleet.unheard.add(fleet.get(job).status.node)
    fleet.advance(80, step=10)


@pytest.mark.parametrize("disrupt", [crash, restart, stop_and_start, evict, lose_node])
def test_no_restart_gives_a_halted_version_to_a_job_until_it_is_promoted(fleet, disrupt):
    deploy(fleet, "good", count=2)
    halt(fleet)
    disrupt(fleet, PEER)
    fleet.advance(10, step=5)
    assert versions(fleet, PEER) == ["good", "good"]
    assert fleet.get(PEER).status.kept_generation == 1

    crash(fleet)
    ApiUser(fleet).promote(SHOP)
    fleet.advance(10, step=5)
    assert versions(fleet, PEER) == ["good", "good", "bad"]
    assert count_kept(fleet, PEER) == 0


@pytest.mark.parametrize("has_crashed", [True, False])
def test_a_backup_restarts_the_last_ready_job_with_its_version(fleet, has_crashed):
    fields, volume = {"image": "app:1", "container": {"volumes": {"/d": "d"}}}, "volume/shop/primary/web-2/d"
    fleet.secrets["default", "backups", "password"] = "secret"
    deploy(fleet, "good", count=2, **fields)
    fleet.advance(20, step=10)
    fleet.apply(volume, {"backup": BACKUP})
    if has_crashed:
        halt(fleet, **fields)
    else:  # the rollout halts only at its timeout
        protect(fleet, PEER)
        deploy(fleet, "bad", count=2, **fields)
        fleet.set_ready(WEB, ready=False)
        protect(fleet, PEER, None)
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(volume), "backup"))
    fleet.advance(40, step=4)
    assert versions(fleet, PEER) == ["good", "good"]


def test_a_job_whose_reload_is_halted_restarts_with_its_old_files(fleet):
    deploy(fleet, "same", count=2, reloadSignal="HUP", files={"conf": "good"})
    halt(fleet, "same", reloadSignal="HUP", files={"conf": "bad"})
    crash(fleet, PEER)
    assert [start.files[0].text for start in starts(fleet, PEER)] == ["good", "good"]


@pytest.mark.parametrize("obstacle", [TOO_LARGE, NO_SECRET])
def test_crashes_do_not_apply_an_update_that_cannot_start_but_a_fix_gets_through(fleet, obstacle):
    deploy(fleet, "old")
    deploy(fleet, "blocked", **obstacle)
    fleet.becomes_ready = False
    crash(fleet)
    fleet.restart_server()
    crash(fleet)
    assert versions(fleet) == ["old"] * 3
    fleet.exit(WEB, 1)
    deploy(fleet, "fixed")
    assert versions(fleet)[3:] == ["fixed"]
    assert count_kept(fleet) == 0


@pytest.mark.parametrize(("disrupt", "job"), [(crash, WEB), (crash, PEER), (lose_node, WEB)])
def test_a_failure_does_not_apply_an_update_that_awaits_a_protection(fleet, disrupt, job):
    check_programs(fleet)
    deploy(fleet, "old", count=2)
    protect(fleet, SHOP)
    entry = a_job_entry("web", count=2, env={"V": "new"}, requirements={"requiredCapacity": 0.25, "essential": False})
    fleet.apply(SHOP, a_bundle(entry))  # one at a time, so the second job has not received it yet
    disrupt(fleet, job)
    fleet.advance(70, step=10)
    assert versions(fleet, job) == ["old", "old"]
    assert fleet.condition(SHOP)[0] == "Protected"
    protect(fleet, SHOP, None)
    fleet.advance(10, step=5)
    assert versions(fleet, job) == ["old", "old", "new"]


def test_a_crash_does_not_apply_a_reload_that_awaits_a_protection(fleet):
    deploy(fleet, "same", reloadSignal="HUP", files={"conf": "old"})
    protect(fleet, WEB)
    deploy(fleet, "same", reloadSignal="HUP", files={"conf": "new"})
    crash(fleet)
    crash(fleet)
    assert [start.files[0].text for start in starts(fleet)] == ["old"] * 3
    assert waits_for(fleet, WEB) == "Protected"


def test_a_protected_job_may_start_slowly_but_takes_the_update_if_that_fails_too(fleet):
    deploy(fleet, "old")
    protect(fleet, WEB)
    deploy(fleet, "new")
    fleet.becomes_ready = False
    crash(fleet)
    fleet.advance(100, step=20)
    assert versions(fleet) == ["old", "old"]
    crash(fleet)
    assert versions(fleet) == ["old", "old", "new"]


def test_a_protected_job_that_keeps_crashing_once_it_is_ready_takes_the_update(fleet):
    deploy(fleet, "old")
    protect(fleet, WEB)
    deploy(fleet, "new")
    for _ in range(5):
        fleet.exit(WEB, 1)
        fleet.advance(60, step=20)
    assert versions(fleet) == [*["old"] * 5, "new"]


def test_a_fix_that_is_applied_after_the_crash_passes_the_protection(fleet):
    deploy(fleet, "old")
    protect(fleet, WEB)
    deploy(fleet, "new")
    fleet.exit(WEB, 1)
    deploy(fleet, "fixed")
    assert versions(fleet) == ["old", "fixed"]


@pytest.mark.parametrize("env", [{"DB": DB_PORT}, {}], ids=["in both specs", "only in the kept spec"])
def test_a_job_whose_update_is_blocked_follows_a_changed_address(fleet, env):
    deploy_db(fleet, 5432)
    deploy(fleet, "old", {"DB": DB_PORT})
    deploy(fleet, "blocked", env, **TOO_LARGE)
    deploy_db(fleet, 5433)
    assert [start.spec.env for start in starts(fleet)] == [{"V": "old", "DB": "5432"}, {"V": "old", "DB": "5433"}]
    assert waits_for(fleet, WEB) == "NoFit"


def test_a_job_whose_update_is_blocked_reloads_its_old_files_with_a_changed_address(fleet):
    deploy_db(fleet, 5432)
    deploy(fleet, "old", reloadSignal="HUP", files={"conf": {"text": f"old {DB_PORT}", "fill": True}})
    agent, commands = fleet.agents[fleet.get(WEB).status.node], []
    execute = agent.execute
    agent.execute = lambda command: commands.append(command) or execute(command)
    deploy(fleet, "new", reloadSignal="HUP", files={"conf": {"text": f"new {DB_PORT}", "fill": True}}, **TOO_LARGE)
    deploy_db(fleet, 5433)
    assert [each.files[0].text for each in commands if isinstance(each, WriteFiles)] == ["old 5433"]
    assert versions(fleet) == ["old"]


def test_a_job_that_would_not_restart_takes_the_update(fleet):
    deploy(fleet, "old", requirements={"onRuntimeFailure": "drop"})
    deploy(fleet, "large", requirements={"onRuntimeFailure": "drop", "requiredCapacity": 64})
    fleet.exit(WEB, 1)
    assert waits_for(fleet, WEB) is None
    fleet.join("large", 65)
    fleet.advance(10, step=5)
    assert versions(fleet) == ["old", "large"]


def test_a_job_whose_old_secret_is_gone_takes_the_update(fleet):
    fleet.secrets["default", "old", "key"] = "value"
    deploy(fleet, "old", secretEnv={"KEY": {"secret": "old", "key": "key"}})
    deploy(fleet, "large", **TOO_LARGE)
    del fleet.secrets["default", "old", "key"]
    crash(fleet)
    assert versions(fleet) == ["old"]
    assert waits_for(fleet, WEB) is None
    uid = fleet.get(WEB).uid
    with fleet.store.read() as tx:
        assert generations.of(tx, uid) == ()


def test_the_kept_files_are_retained_until_the_update_is_undone(fleet):
    deploy(fleet, "old", files={"conf": "old"})
    deploy(fleet, "large", files={"conf": "new"}, **TOO_LARGE)
    fleet.advance(2 * texts.RETENTION_SECONDS, step=texts.RETENTION_SECONDS)
    fleet.write(lambda tx: texts.drop(tx, texts.unused(tx)))
    crash(fleet)
    assert [start.files[0].text for start in starts(fleet)] == ["old", "old"]
    ApiUser(fleet).undo(SHOP)
    assert count_kept(fleet) == 0
    assert versions(fleet) == ["old", "old"]


def test_why_offers_a_promotion_if_only_the_halted_version_fits(fleet):
    deploy(fleet, "good", count=2, node="a")
    halt(fleet, node="b")
    evict(fleet, PEER)
    fleet.advance(10, step=5)
    assert "rmctl promote bundle/shop" in str(fleet.why(PEER))
    ApiUser(fleet).promote(SHOP)
    assert versions(fleet, PEER) == ["good", "bad"]


@pytest.mark.parametrize("others", [(), (a_job_entry("added"),)], ids=["alone", "with another change"])
@pytest.mark.parametrize("failover", [{}, {"failover": {"afterSeconds": 30}}])
def test_removing_the_backup_on_which_a_version_has_crashed_is_no_fix(fleet, failover, others):
    user, replicas = ApiUser(fleet), {"resiliencePolicy": {}, **failover}
    user.apply(SHOP, a_bundle(a_job_entry("web", env={"V": "good"}), **replicas))
    fleet.becomes_ready = False
    user.apply(SHOP, a_bundle(a_job_entry("web", env={"V": "bad"}), **replicas))
    fleet.exit("job/shop/backup/web", 1)
    fleet.advance(2)
    user.apply(SHOP, a_bundle(a_job_entry("web", env={"V": "bad"}), *others))
    fleet.advance(10, step=5)
    assert versions(fleet) == ["good"]
    user.apply(SHOP, a_bundle(a_job_entry("web", env={"V": "fixed"})))
    assert versions(fleet) == ["good", "fixed"]


def test_scaling_away_the_job_on_which_a_version_has_crashed_is_no_fix(fleet):
    deploy(fleet, "good", count=2)
    protect(fleet, WEB)
    deploy(fleet, "bad", count=2)
    fleet.exit(PEER, 1)
    fleet.advance(2)
    deploy(fleet, "bad")
    protect(fleet, WEB, None)
    fleet.advance(10, step=5)
    assert versions(fleet) == ["good"]


def test_the_survival_check_places_the_kept_spec(fleet):
    deploy(fleet, "old")
    deploy(fleet, "large", **TOO_LARGE)
    copy, pool = fleet.manager.fleet.copy(), fleet.get("pool/local")
    with fleet.store.read() as tx:
        check = SurvivalCheck(FleetReader(tx, copy, 0.0), copy, pool)
        assert [check.test(case).down for case in check.cases()] == [0, 0]


def test_a_spec_is_kept_if_the_update_arrives_just_before_it_is_ready(fleet):
    fleet.becomes_ready = False
    deploy(fleet, "old")
    deploy(fleet, "large", **TOO_LARGE)
    crash(fleet)
    assert versions(fleet) == ["old", "old"]


def test_a_spec_that_has_worked_is_kept_if_the_update_arrives_during_a_backoff(fleet):
    deploy(fleet, "old")
    fleet.exit(WEB, 1)
    deploy(fleet, "large", **TOO_LARGE)
    fleet.advance(10, step=5)
    assert versions(fleet) == ["old", "old"]


def test_a_surplus_job_does_not_apply_the_update_that_it_was_waiting_for(fleet):
    deploy(fleet, "good", count=2)
    protect(fleet, SHOP)
    deploy(fleet, "new", count=2)
    deploy(fleet, "new")
    protect(fleet, WEB)
    protect(fleet, SHOP, None)
    assert versions(fleet, PEER) == ["good"]


@pytest.mark.parametrize(("disrupt", "protected_seconds"), [(lose_node, 30), (evict, 3600)])
def test_a_job_that_leaves_its_node_starts_only_once_if_its_update_can_start(fleet, disrupt, protected_seconds):
    check_programs(fleet)
    deploy(fleet, "old")
    protect(fleet, WEB, protected_seconds)
    deploy(fleet, "new")
    disrupt(fleet, WEB)
    fleet.advance(10, step=5)
    assert versions(fleet) == ["old", "new"]


def test_an_update_does_not_wait_for_the_superseded_update_of_a_removed_entry(fleet):
    def entry(name, port, **fields):
        requirements = {"requiredCapacity": 0.25, "requiredHostPorts": [f"{port}/tcp"]}
        return a_job_entry(name, node=min(fleet.agents), requirements=requirements, **fields)

    fleet.apply(SHOP, a_bundle(entry("web", 8001), entry("old", 8002)))
    fleet.advance(4)
    fleet.apply(SHOP, a_bundle(entry("web", 8001), entry("old", 8002, **NO_SECRET)))
    fleet.advance(2)
    fleet.apply(SHOP, a_bundle(entry("web", 8002)))
    fleet.advance(60, step=10)
    assert fleet.condition(SHOP)[0] == "AllRunning"
