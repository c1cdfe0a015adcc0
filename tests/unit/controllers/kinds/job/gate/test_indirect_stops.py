"""Stops that reach a job by way of something else: a silent node, a volume, a switch or a sibling's update."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.providers.agent_commands import CheckProgram, StopJob
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.resources.records.effect import Applied, Deferred
from rmctl.store import resources
from tests.fixtures.traffic_fleets import traffic_fleet_with_backup_secret  # noqa: F401
from tests.support.disrupted_shop import (
    DB,
    FAILOVER,
    PG,
    SHOP,
    WEB,
    apply,
    check_programs,
    drain,
    operate,
    process,
    shop,
)
from tests.support.disruptions import (
    BACKUP,
    HOURLY,
    active_role,
    alive,
    pause,
    protect,
    silence,
    skip_to_the_hour,
    variants,
    waits_for,
)
from tests.support.elastic_fleet import ref_of
from tests.support.shop_bundle import service, set_active
from tests.support.traffic_fleet import IP, TRAFFIC_DRIVERS

pytestmark = pytest.mark.slow


# A silent node


def test_a_silent_node_lets_no_waiting_change_through(fleet):
    fleet.set_up(1)
    check_programs(fleet)
    handover = {"migrationStrategy": "handover", "onDisconnect": "hold"}
    changes = {
        "updated": ({}, {"env": {"V": "2"}}),
        "moved": ({}, {}),
        "handover": (handover, {"env": {"V": "2"}}),
        "cron": ({}, {"schedule": {"cron": "0 3 1 1 *"}, "env": {"V": "2"}}),
        "idle": ({}, {}),
        "program": ({}, {"command": ["missing"]}),
        "large": ({}, {"vcpu": 64}),
        "secret": ({}, {"secretEnv": {"KEY": {"secret": "absent", "key": "k"}}}),
        "overlap": ({"migrationStrategy": "overlap"}, {"command": ["crashes"]}),
    }
    for name, (fields, _) in changes.items():
        apply(fleet, process("j", **fields), name=name)
    fleet.ranks["b"] = fleet.ranks["a"]
    fleet.join("b", 4, TRAFFIC_DRIVERS)
    check_programs(fleet)
    for name in ("updated", "moved", "handover", "cron", "idle"):
        protect(fleet, f"bundle/{name}")
    before, fleet.becomes_ready = alive(fleet), False
    for name, (fields, change) in changes.items():
        apply(fleet, process("j", **fields, **change), name=name)
    labels = {JOB_UID_LABEL: fleet.get("job/moved/primary/j").uid}
    fleet.write(
        lambda tx: resources.create(tx, ref_of("migration/0000000a"), {"job": "moved/primary/j"}, labels=labels)
    )
    (replacement,) = fleet.agents["b"].instances
    fleet.agents["b"].report(replacement, state="exited", code=1, cause="exited")
    fleet.advance(6, step=2)
    waits = {name: waits_for(fleet, f"job/{name}/primary/j") for name in changes}
    assert list(waits.values()) == [*["Protected"] * 4, None, "NoProgram", "NoFit", "NoSecret", "ReplacementFailed"]

    silence(fleet, "a")
    assert fleet.get("job/large/primary/j").status.deferred.message == (
        "a, which runs large/primary/j, is not responding and must return or be declared lost"
    )
    fleet.unheard.clear()
    fleet.advance(6, step=2)
    assert (alive(fleet), {name: waits_for(fleet, f"job/{name}/primary/j") for name in changes}) == (before, waits)


def test_a_service_that_gains_a_schedule_on_a_silent_node_stops_when_the_node_returns(fleet):
    fleet.set_up(1)
    apply(fleet, process("web"))
    silence(fleet, "a")
    apply(fleet, process("web", schedule={"cron": "0 3 1 1 *"}, env={"V": "2"}))
    assert (waits_for(fleet, WEB), len(alive(fleet))) == ("NodeSilent", 1)
    fleet.unheard.clear()
    fleet.advance(2)
    assert alive(fleet) == {}


# Backups


@variants("update", {}, {"strategy": "allAtOnce"})
def test_the_members_of_a_service_are_backed_up_one_at_a_time(fleet, update):
    fleet.set_up(3)
    apply(fleet, service("db", "own", count=3), update=update)
    for volume in fleet.list("volume"):
        fleet.apply(f"volume/{volume.name.replace('.', '/')}", {"backup": HOURLY})
    running = []
    fleet.copy_result = lambda *_: running.append(len(alive(fleet)))
    skip_to_the_hour(fleet)
    fleet.advance(20, step=2)
    assert (min(running), len(alive(fleet))) == (2, 3)
    assert [volume.status.last_backup is not None for volume in fleet.list("volume")] == [True] * 3


@pytest.mark.night
def test_a_backup_keeps_its_permit_for_as_long_as_it_takes(fleet):
    fleet.set_up(3)
    apply(fleet, service("db", "own", count=3), update={"readyTimeoutSeconds": 30})
    for volume in fleet.list("volume"):
        fleet.apply(f"volume/{volume.name.replace('.', '/')}", {"backup": HOURLY})
    is_reading = lambda request: getattr(request, "prepare_only", True) is False
    fleet.copy_result = lambda _, command: Deferred("busy", 1.0) if is_reading(command.request) else None
    skip_to_the_hour(fleet)
    fleet.advance(90, step=10)
    assert len(alive(fleet)) == 2
    fleet.copy_result, fleet.becomes_ready = lambda *_: None, False
    fleet.wait(lambda: len(alive(fleet)) == 3, 120)
    before = alive(fleet)
    fleet.advance(15, step=5)
    assert alive(fleet) == before


@pytest.mark.parametrize("action", ["backup", "move"])
def test_an_operation_stops_no_job_while_one_of_them_is_paused(fleet, action):
    fleet.set_up(2)
    apply(fleet, service("db", "pg_data"), service("web", "pg_data"), volumes=["pg_data"], persistentVolumes=True)
    fleet.apply(PG, {"backup": BACKUP})
    fleet.advance(10)
    before, (other,) = alive(fleet), {"a", "b"} - {fleet.get(DB).status.node}
    pause(fleet, DB)
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(PG), action, node=other if action == "move" else None))
    fleet.advance(30, step=5)
    assert alive(fleet) == before
    assert "shop/primary/db is paused: a look. Run `rmctl resume job/shop/primary/db`" in fleet.condition(PG)[1]
    pause(fleet, DB, paused=False)
    fleet.advance(30, step=5)
    assert (fleet.get(PG).status.operation, alive(fleet).keys()) == (None, before.keys())


def test_a_scheduled_backup_of_a_protected_job_waits_says_so_and_becomes_overdue(fleet):
    fleet.set_up(1)
    shop(fleet)
    fleet.apply(PG, {"backup": {**HOURLY, "maxAgeHours": 2}})
    protect(fleet, SHOP)
    before, until = alive(fleet), rfc3339(fleet.get(DB).status.protection.until)
    fleet.advance(3 * 3600, step=1800)
    wait = f"shop/primary/db is protected until {until}; run `rmctl protect bundle/shop --clear` to proceed now"
    assert (alive(fleet), fleet.get(PG).status.operation) == (before, None)
    assert fleet.condition(PG) == ("InUse", f"is on a, for 1 job; its backup is waiting: {wait}")
    assert fleet.condition(PG, "BackupOverdue") == (
        "BackupOverdue",
        f"has no backup yet, and should have one every 2h; it is waiting: {wait}",
    )
    protect(fleet, SHOP, None)
    fleet.advance(2)
    assert fleet.condition(PG, "BackupOverdue")[0] == "NotYet"


@pytest.mark.night
def test_a_scheduled_backup_that_meets_a_protection_midway_frees_the_volume_and_stays_due(fleet):
    fleet.set_up(1)
    shop(fleet)
    fleet.apply(PG, {"backup": HOURLY})
    before, fleet.copy_result = alive(fleet), lambda *_: Deferred("the repository is slow", 1.0)
    skip_to_the_hour(fleet)
    protect(fleet, DB, 60)
    fleet.copy_result = lambda *_: None
    fleet.advance(30, step=5)
    assert (alive(fleet), fleet.get(PG).status.operation, fleet.get(PG).status.finished) == (before, None, ())
    fleet.advance(40, step=5)
    assert fleet.get(PG).status.last_backup is not None


@pytest.mark.night
def test_a_backup_waits_for_a_run_to_complete(fleet):
    fleet.set_up(1)
    shop(fleet, db={"runToCompletion": True})
    fleet.apply(PG, {"backup": HOURLY})
    fleet.advance(3 * 3600, step=1800)
    fleet.exit(DB, 0)
    fleet.advance(2)
    assert (len(fleet.agents["a"].starts), fleet.get(PG).status.last_backup is not None) == (1, True)


@pytest.mark.night
def test_a_backup_by_hand_names_the_protection_that_it_waits_for_and_a_reset_the_one_it_overrides(fleet):
    fleet.set_up(1)
    shop(fleet)
    fleet.apply(PG, {"backup": BACKUP})
    protect(fleet, DB)
    protected = f"shop/primary/db is protected until {rfc3339(fleet.get(DB).status.protection.until)}"
    operate(fleet, "backup")
    assert fleet.condition(PG)[1].startswith(f"is waiting to be backed up: {protected}; run")
    fleet.write(lambda tx: volume_requests.abort(tx, ref_of(PG)))
    operate(fleet, "reset")
    assert fleet.get(PG).status.finished[0].warning == f"{protected}, but was stopped for the reset"


# Volume moves


def test_a_volume_move_is_called_off_if_a_job_that_it_has_yet_to_stop_becomes_protected(fleet):
    fleet.set_up(2)
    shop(fleet, service("web"), network="private")
    before = alive(fleet)
    is_last_pass = lambda request: getattr(request, "final", False)
    fleet.copy_result = lambda _, command: Deferred("busy", 1.0) if is_last_pass(command.request) else None
    operate(fleet, "move")
    assert list(alive(fleet)) == ["shop.primary.web"]
    protect(fleet, WEB)
    fleet.copy_result = lambda *_: None
    fleet.advance(10, step=2)
    assert "shop/primary/web is protected until" in fleet.get(PG).status.finished[0].error
    assert alive(fleet).keys() == before.keys()
    assert alive(fleet)["shop.primary.web"] == before["shop.primary.web"]


def test_a_volume_move_waits_for_a_protected_job_that_only_shares_the_node(fleet):
    fleet.set_up(2)
    shop(fleet, service("web"), network="private")
    protect(fleet, WEB)
    before = alive(fleet)
    operate(fleet, "move")
    assert alive(fleet) == before
    assert "shop/primary/web is protected until" in fleet.condition(PG)[1]
    protect(fleet, WEB, None)
    fleet.advance(10, step=2)
    assert (fleet.get(PG).status.finished[0].phase, len(set(alive(fleet).values()) - set(before.values()))) == (
        "done",
        2,
    )


def move_beside_a_starting_job(fleet, *, persistent=True):
    """Hold a move in its last pass, for which it passed the rules while the protected `web` was not ready."""
    fleet.set_up(2)
    apply(
        fleet,
        service("db", "pg_data"),
        service("web"),
        volumes=["pg_data"],
        persistentVolumes=persistent,
        network="private",
    )
    protect(fleet, WEB)
    fleet.becomes_ready = False
    fleet.exit(WEB, 1)
    fleet.wait(lambda: fleet.condition(WEB)[1].endswith("is not ready yet"), 30)
    fleet.becomes_ready = True
    is_last_pass = lambda request: getattr(request, "final", False)
    fleet.copy_result = lambda _, command: Deferred("busy", 1.0) if is_last_pass(command.request) else None
    operate(fleet, "move")
    assert fleet.get(PG).status.operation.phase == "copying"


@pytest.mark.parametrize("persistent", [True, False])
def test_a_volume_move_stops_a_job_that_shares_the_node_before_it_can_become_ready(fleet, persistent):
    move_beside_a_starting_job(fleet, persistent=persistent)
    assert alive(fleet) == {}
    fleet.copy_result = lambda *_: None
    fleet.advance(10, step=2)
    assert [(fleet.get(job).status.node, fleet.condition(job)[0]) for job in (DB, WEB)] == [("b", "Running")] * 2


def test_a_job_that_stopped_early_for_an_aborted_move_starts_again_despite_a_cordon(fleet):
    move_beside_a_starting_job(fleet)
    fleet.apply("node/a", {"cordoned": True})
    fleet.write(lambda tx: volume_requests.abort(tx, ref_of(PG)))
    fleet.advance(10, step=2)
    assert [(fleet.get(job).status.node, fleet.condition(job)[0]) for job in (DB, WEB)] == [("a", "Running")] * 2


@pytest.mark.parametrize(("action", "updated"), [("move", "web"), ("move", "db"), ("backup", "db")])
def test_a_volume_stops_no_job_whose_update_could_not_start(fleet, action, updated):
    def apply_shop(**fields):
        given = {updated: fields}
        shop(fleet, service("web", **given.get("web", {})), db=given.get("db"), network="private")

    fleet.set_up(2)
    fleet.apply(PG, {"backup": BACKUP})
    apply_shop()
    fleet.advance(5)
    apply_shop(secretEnv={"KEY": {"secret": "late", "key": "k"}})
    before = alive(fleet)
    operate(fleet, action)
    assert alive(fleet) == before
    assert f"shop/primary/{updated} has a pending update that must proceed" in fleet.condition(PG)[1]
    apply_shop()
    fleet.advance(20, step=2)
    assert (fleet.get(PG).status.finished[0].phase, fleet.get(DB).status.phase) == ("done", "running")


@pytest.mark.night
@pytest.mark.parametrize("spec", [{}, {"strategy": "overlap"}])
def test_a_drain_that_moves_volumes_switches_first(fleet, spec):
    fleet.set_up(3)
    shop(fleet, **FAILOVER)
    drain(fleet, DB, moveVolumes=True, **spec)
    fleet.advance(10, step=2)
    assert (active_role(fleet, SHOP), fleet.get(PG).status.finished[0].phase) == (("backup", "Planned"), "done")


@pytest.mark.night
def test_both_replicas_are_backed_up_with_one_planned_switch(fleet):
    fleet.set_up(2)
    shop(fleet, **FAILOVER)
    for role in ("primary", "backup"):
        fleet.apply(f"volume/shop/{role}/pg_data", {"backup": HOURLY})
    skip_to_the_hour(fleet)
    fleet.advance(20, step=1)
    assert [volume.status.last_backup is not None for volume in fleet.list("volume")] == [True, True]
    assert (fleet.get(SHOP).status.active.reason, fleet.get(SHOP).status.active.term <= 3) == ("Planned", True)


# Automatic restores


def lose_the_data(fleet):
    fleet.apply(PG, {"backup": {**BACKUP, "stop": False}, "restoreAfterSeconds": 30})
    operate(fleet, "backup")
    fleet.disconnect(fleet.get(PG).node)
    fleet.advance(300, step=20)


def test_a_stopped_bundle_is_restored_only_once_it_is_started(fleet):
    fleet.set_up(2)
    shop(fleet, db={"onDisconnect": "stop"})
    set_active(fleet, active=False)
    lose_the_data(fleet)
    assert (fleet.get(PG).status.state, fleet.condition(PG, "WritesLost")) == ("Lost", None)
    set_active(fleet, active=True)
    fleet.advance(5)
    assert (fleet.condition(PG, "WritesLost")[0], list(alive(fleet))) == ("Restored", ["shop.primary.db"])


def test_nothing_is_restored_while_an_unfenced_instance_may_be_writing(fleet):
    fleet.set_up(2)
    shop(fleet)
    shop(fleet, db={"onDisconnect": "stop"})
    lose_the_data(fleet)
    assert (fleet.get(PG).status.state, fleet.condition(PG, "WritesLost")) == ("Lost", None)


# Planned switches


@variants(("on_demotion", "changed"), ({"onDemotion": "restart"}, {}), ({}, {}), ({}, {"V": "2"}))
def test_a_planned_switch_waits_for_every_protected_job_of_the_replica(fleet, on_demotion, changed):
    fleet.set_up(2)
    apply(fleet, process("web"), process("db", **on_demotion), **FAILOVER)
    protect(fleet, DB)
    before = alive(fleet)["shop.primary.db"]
    apply(fleet, process("web", env={"V": "2"}), process("db", env=changed, **on_demotion), **FAILOVER)
    fleet.advance(5)
    assert (active_role(fleet, SHOP), alive(fleet)["shop.primary.db"]) == (("primary", "Initial"), before)
    assert fleet.get(WEB).status.deferred.message.startswith("shop/primary/db is protected until")
    protect(fleet, DB, None)
    fleet.advance(5)
    assert (active_role(fleet, SHOP), fleet.is_running()) == (("backup", "Planned"), True)


@variants("entry", {}, {"onDemotion": "restart"}, {"count": 2})
def test_a_drain_switches_although_the_job_has_nowhere_to_go(fleet, entry):
    fleet.set_up(2 * entry.get("count", 1))
    apply(fleet, process("web", vcpu=3, **entry), **FAILOVER)
    for job in (job for job in fleet.list("job") if job.spec.role == "primary"):
        drain(fleet, f"job/shop/primary/{job.spec.job_name}")
    fleet.advance(1)
    assert (active_role(fleet, SHOP), len(alive(fleet))) == (("backup", "Planned"), len(fleet.list("job")))


def test_a_drain_switches_only_when_the_protection_and_the_window_allow_it(fleet):
    fleet.set_up(2)
    skip_to_the_hour(fleet)
    fleet.apply("pool/local", {"disruption": {"windows": [{"cron": "2 * * * *", "durationSeconds": 600}]}})
    apply(fleet, process("web", vcpu=3), process("db"), **FAILOVER)
    drain(fleet, WEB)
    fleet.advance(100, step=10)
    assert active_role(fleet, SHOP) == ("primary", "Initial")
    protect(fleet, DB, 60)
    fleet.advance(50, step=10)
    assert active_role(fleet, SHOP) == ("primary", "Initial")
    fleet.advance(20, step=10)
    assert active_role(fleet, SHOP) == ("backup", "Planned")


@variants("is_interruption", True, False)
def test_an_interruption_or_a_forced_drain_switches_at_once_despite_a_protection(fleet, is_interruption):
    fleet.set_up(2)
    apply(fleet, process("web", vcpu=3), **FAILOVER)
    protect(fleet, SHOP)
    if is_interruption:
        node = fleet.get(WEB).status.node
        fleet.apply(f"interruption/{node}", {"node": node, "deadline": rfc3339(int(fleet.clock.time) + 60)})
    else:
        drain(fleet, WEB, force=True, reason="smoke")
    assert (active_role(fleet, SHOP), len(alive(fleet))) == (("backup", "Planned"), 2)


@variants(("forced", "term"), ((), 1), ((WEB,), 2), ((WEB, "job/shop/backup/web"), 1))
def test_a_drain_does_not_switch_to_a_standby_that_must_leave_as_soon(fleet, forced, term):
    fleet.set_up(2)
    apply(fleet, process("web", vcpu=3), **FAILOVER)
    for job in ("job/shop/backup/web", WEB):
        drain(fleet, job, **({"force": True, "reason": "smoke"} if job in forced else {}))
    fleet.advance(10, step=2)
    assert fleet.get(SHOP).status.active.term == term


def test_a_drain_and_an_update_do_not_switch_back_and_forth(fleet):
    fleet.set_up(2)
    check_programs(fleet)
    apply(fleet, process("web", vcpu=3), **FAILOVER)
    protect(fleet, WEB)
    apply(fleet, process("web", vcpu=3, env={"V": "2"}), **FAILOVER)
    fleet.advance(5)  # the backup's watch
    drain(fleet, "job/shop/backup/web")
    protect(fleet, WEB, None)
    fleet.advance(5)
    assert (fleet.get(SHOP).status.active.term, fleet.get(WEB).status.deferred) == (3, None)


def live_channel(fleet, **fields):
    apply(fleet, process("web", address="ingest", onDemotion="restart", **fields), **FAILOVER)


def test_the_address_stays_until_an_updated_job_is_stopped(fleet):
    fleet.set_up(2)
    check_programs(fleet)
    fleet.apply("address/ingest", {"ip": IP})
    live_channel(fleet)
    fleet.advance(2)
    old = fleet.get(WEB).status
    agent = fleet.agents[old.node]
    execute, delays, holders = agent.execute, [Deferred("slow", 3.0)], []

    def slow_after_the_switch(command):
        if isinstance(command, CheckProgram) and fleet.get(WEB).spec.is_standby and delays:
            return delays.pop()
        if isinstance(command, StopJob):
            holders.extend(node for node, rank in fleet.ranks.items() if rank.held)
        return execute(command)

    agent.execute = slow_after_the_switch
    live_channel(fleet, env={"V": "2"})
    fleet.advance(5)  # the backup's watch
    fleet.advance(8)
    assert (delays, holders, active_role(fleet, SHOP)) == ([], [old.node], ("backup", "Planned"))
    assert fleet.get("address/ingest").status.holders == (fleet.get("job/shop/backup/web").status.node,)


@pytest.mark.night
def test_the_address_leaves_a_demoted_job_whose_update_takes_too_long(fleet):
    fleet.set_up(2)
    check_programs(fleet)
    fleet.apply("address/ingest", {"ip": IP})
    live_channel(fleet)
    agent = fleet.agents[fleet.get(WEB).status.node]
    execute = agent.execute
    is_slow = lambda command: isinstance(command, CheckProgram) and fleet.get(WEB).spec.is_standby
    agent.execute = lambda command: Deferred("slow", 1.0) if is_slow(command) else execute(command)
    live_channel(fleet, env={"V": "2"})
    fleet.advance(5)  # the backup's watch
    fleet.advance(12)
    assert fleet.get("address/ingest").status.holders == (fleet.get("job/shop/backup/web").status.node,)


@variants("timeout_ms", 0, 60_000)
def test_a_forced_drain_warns_of_a_protected_job(fleet, timeout_ms):
    fleet.set_up(1)
    apply(fleet, process("db"), process("web"))
    protect(fleet, DB)
    until = rfc3339(fleet.get(DB).status.protection.until)
    preview = fleet.preview_drain("a", force=True, reason="fire", timeoutMs=timeout_ms)
    assert [job["warning"] for job in preview["jobs"]] == [
        f"is protected until {until}, but will be stopped anyway",
        "",
    ]


def test_an_eviction_does_not_speak_of_a_timeout(fleet):
    fleet.set_up(1)
    apply(fleet, process("db"))
    agent = fleet.agents["a"]
    execute = agent.execute
    agent.execute = lambda command: Applied("") if isinstance(command, StopJob) else execute(command)
    drain(fleet, DB, force=True, reason="fire", timeoutMs=0)
    assert (fleet.condition("drain/a")[1], [job.reason for job in fleet.get("drain/a").status.jobs]) == (
        "is evicting the remaining jobs on a",
        ["was evicted; it will restart elsewhere without penalty"],
    )


# Claims that a sibling holds


def claims(first, second, **fields):
    """Return the entries `db` and `web`, each with a port or a number of vCPUs."""
    entries = (("db", first, fields), ("web", second, {}))
    return [
        process(name, claim, **more) if isinstance(claim, str) else process(name, vcpu=claim, **more)
        for name, claim, more in entries
    ]


@variants("pair", ("8710/tcp", "8711/tcp"), (3, 1))
def test_an_update_waits_for_a_protected_sibling_that_holds_what_it_needs(fleet, pair):
    fleet.set_up(1)
    apply(fleet, *claims(*pair))
    protect(fleet, DB)
    before = alive(fleet)
    apply(fleet, *claims(*reversed(pair)))
    assert (alive(fleet), waits_for(fleet, WEB)) == (before, "Protected")
    protect(fleet, DB, None)
    fleet.advance(2)
    assert (fleet.is_running(), set(alive(fleet).values()) & set(before.values())) == (True, set())


@variants("problem", {"command": ["missing"]}, {"secretEnv": {"K": {"secret": "absent", "key": "k"}}})
@variants("order", 1, -1)
def test_an_update_waits_for_a_sibling_whose_own_update_cannot_start(fleet, problem, order):
    fleet.set_up(1)
    check_programs(fleet)
    apply(fleet, *claims("8710/tcp", "8711/tcp")[::order])
    before = alive(fleet)
    apply(fleet, *claims("8711/tcp", "8710/tcp", **problem)[::order])
    assert alive(fleet) == before
    apply(fleet, *claims("8711/tcp", "8710/tcp")[::order])
    fleet.advance(2)
    assert fleet.is_running()


def test_an_update_does_not_take_a_protected_job_along_to_the_node_that_has_its_program(fleet):
    fleet.set_up(1)
    check_programs(fleet)
    apply(fleet, process("db"), process("web", coLocateWith=["db"]))
    fleet.ranks["b"] = fleet.ranks["a"]
    fleet.join("b", 4, TRAFFIC_DRIVERS)
    protect(fleet, DB)
    before = alive(fleet)
    apply(fleet, process("db"), process("web", coLocateWith=["db"], command=["missing"]))
    fleet.advance(5)
    assert alive(fleet) == before


def test_a_backup_stops_no_job_whose_update_is_waiting_for_a_dependency(fleet):
    fleet.set_up(1)
    fleet.apply(PG, {"backup": BACKUP})
    shop(fleet)
    fleet.advance(5)
    shop(fleet, process("migrate", runToCompletion=True), db={"after": {"migrate": "completed"}, "env": {"V": "2"}})
    before = alive(fleet)
    assert fleet.get(DB).status.deferred.reason == "WaitingForJob"
    operate(fleet, "backup")
    assert alive(fleet) == before
    assert "shop/primary/db has a pending update" in fleet.condition(PG)[1]
