"""A wall clock that is wrong for a while does no lasting harm."""

from __future__ import annotations

import pytest
from sqlalchemy import select

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.retention import CHORES
from rmctl.controllers.runtime.housekeeping import Housekeeping, Retention
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339, timestamp
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.store import clock_jumps, resources
from rmctl.store.auth import api_tokens
from rmctl.store.db import meta
from rmctl.store.db.tables import pool_usage
from rmctl.store.maintenance import retention
from rmctl.store.server_problems import describe_gap
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.alert_stage import AlertStage
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.shop_volume import WEEK, copies, run, shop_with_data

pytestmark = pytest.mark.slow
JOB, BUNDLE = "job/a/primary/run", "bundle/a"
EVERY_MINUTE = {"cron": "* * * * *"}
"""The clock begins at 1000, so the first run is due at 1020."""


def jump(fleet, seconds):
    fleet.clock.jump(seconds)
    fleet.manager.silence_detector.enqueue_silent_nodes()  # its check notices a jump within a second
    fleet.advance(6, step=3)


def submit(fleet, ends_in=None, **entry):
    end = {} if ends_in is None else {"endDateTime": rfc3339(fleet.clock.time + ends_in)}
    fleet.apply(BUNDLE, a_bundle(a_job_entry("run", **entry), **end))


def alive(fleet):
    return [row.id for row in fleet.agents["a"].instances.values() if row.alive]


def server_problems(fleet):
    with fleet.store.read() as tx:
        problems = FleetReader(tx, fleet.manager.fleet, 0.0).problems(None)
    return [problem.reason for problem in problems if problem.ref.kind == "server"]


def follow_runs(fleet, seconds, step=20):
    """Let every run succeed, and return the scheduled times of all runs so far."""
    for _ in range(seconds // step):
        fleet.advance(step, step=step)
        if alive(fleet):
            fleet.exit(JOB, 0)
    return [timestamp(start.run_time) for start in fleet.agents["a"].starts]


@pytest.mark.parametrize("jumps", [(7200, -7200), (3000, 4200, -7200), (7200, -1000, -6200), (7200, -7195)])
def test_a_service_resumes_once_the_jump_that_ended_it_is_undone(fleet, jumps):
    submit(fleet, 5400)
    for seconds in jumps[:-1]:
        jump(fleet, seconds)
    assert alive(fleet) == []
    jump(fleet, jumps[-1])
    assert (fleet.condition(BUNDLE)[0], len(alive(fleet))) == ("AllRunning", 1)
    fleet.advance(5400, step=2700)
    assert alive(fleet) == []
    jump(fleet, -600)
    assert alive(fleet) == [], "this time, it has really reached its end"


@pytest.mark.parametrize("entry", [{"runToCompletion": True}, {"timeLimitSeconds": 90_000}])
def test_a_finite_job_never_resumes(fleet, entry):
    submit(fleet, 5400, **entry)
    jump(fleet, 7200)
    jump(fleet, -7200)
    assert alive(fleet) == []
    assert "the server's clock has since been set back" in fleet.condition(JOB)[1]


def test_a_service_stays_ended_if_this_server_has_not_seen_both_jumps(fleet):
    submit(fleet, 5400)
    jump(fleet, 7200)
    fleet.restart_server()
    jump(fleet, -7200)
    assert alive(fleet) == []


@pytest.mark.parametrize("jumps", [(-600,), (7200, -7800), (-600, 7200, -7200)])
def test_a_service_that_no_jump_has_ended_stays_ended(fleet, jumps):
    submit(fleet, 20)
    fleet.advance(30, step=10)
    for seconds in jumps:
        jump(fleet, seconds)
    assert len(fleet.agents["a"].starts) == 1


@pytest.mark.parametrize("ends_in", [None, 5400])
def test_a_cron_job_continues_after_the_clock_is_corrected(fleet, ends_in):
    submit(fleet, ends_in, schedule=EVERY_MINUTE)
    follow_runs(fleet, 40)
    jump(fleet, 7200)
    follow_runs(fleet, 20)
    jump(fleet, -7200)
    assert follow_runs(fleet, 80)[-2:] == [1080, 1140]


@pytest.mark.parametrize("restarts", [False, True])
def test_no_scheduled_time_runs_twice(fleet, restarts):
    submit(fleet, schedule=EVERY_MINUTE)
    follow_runs(fleet, 40)
    jump(fleet, 300)
    assert follow_runs(fleet, 60) == [1020, 1320, 1380]
    fleet.clock.jump(-420)
    if restarts:
        fleet.restart_server()
    fleet.manager.silence_detector.enqueue_silent_nodes()
    assert follow_runs(fleet, 480)[3:] == [1080, 1140, 1200, 1260, 1440]


def test_a_run_that_a_jump_has_missed_happens_at_its_time(fleet):
    submit(fleet, schedule={"cron": "20 0 * * *", "startWithinSeconds": 60})
    jump(fleet, 7200)
    jump(fleet, -7200)
    assert follow_runs(fleet, 240) == [1200]


def test_a_schedule_resource_continues_after_the_clock_is_corrected(fleet):
    ref = ref_of(BUNDLE)._replace(kind="schedule")
    fleet.write(lambda tx: resources.create(tx, ref, {**EVERY_MINUTE, "wakes": [{"kind": "bundle", "key": "a"}]}))
    jump(fleet, 7200)
    jump(fleet, -7200)
    assert fleet.list("schedule")[0].status.next_run_at == 1020


@pytest.mark.parametrize(
    ("holder", "seconds", "then"),
    [(BUNDLE, 600, ""), (JOB, 600, "restart"), (BUNDLE, 600, "correct"), (BUNDLE, 5400, "")],
)
def test_a_protection_lasts_its_time_or_for_the_hour_after_a_jump(fleet, holder, seconds, then):
    submit(fleet)
    protection = {PROTECTED_UNTIL: rfc3339(fleet.clock.time + seconds)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(holder)), annotations=protection))
    submit(fleet, env={"VERSION": "2"})
    jump(fleet, 7200)
    if then == "restart":
        fleet.restart_server()
    elif then == "correct":
        jump(fleet, -7200)
    fleet.advance(min(seconds, HOUR) - 20, step=900)
    assert len(fleet.agents["a"].starts) == 1
    fleet.advance(30, step=10)
    assert len(fleet.agents["a"].starts) == 2


@pytest.mark.parametrize(
    ("jumps", "reasons"), [((61,), ["ClockChanged"]), ((7200, -7200), ["ClockChanged"]), ((59,), []), ((-600,), [])]
)
def test_a_forward_jump_of_more_than_a_minute_is_a_problem_for_an_hour(fleet, jumps, reasons):
    for seconds in jumps:
        jump(fleet, seconds)
    fleet.advance(HOUR - 30, step=HOUR)
    assert server_problems(fleet) == reasons
    fleet.advance(40, step=40)
    assert server_problems(fleet) == []


def test_a_jump_is_not_reported_again_when_the_corrected_clock_reaches_its_time(fleet):
    jump(fleet, 7200)
    fleet.clock.jump(-7200)
    fleet.restart_server()
    fleet.advance(7300, step=3650)
    assert server_problems(fleet) == []


def test_a_retired_copy_outlives_the_hour_after_a_jump(fleet):
    shop_with_data(fleet, persistent=False)
    run(fleet, "reset")
    jump(fleet, 2 * WEEK)
    fleet.advance(HOUR - 30, step=HOUR)
    assert ("a", "retired") in copies(fleet)
    fleet.advance(40, step=20)
    assert ("a", "retired") not in copies(fleet)


def test_housekeeping_deletes_nothing_for_its_age_in_the_hour_after_a_jump(fleet):
    fleet.apply(BUNDLE, a_bundle(a_job_entry("run", runToCompletion=True), deleteAfterSeconds=86_400))
    fleet.exit(JOB, 0)
    fleet.advance(2)
    housekeeping = Housekeeping(fleet.store, fleet.clock, Retention(), CHORES, epoch=fleet.manager.reconciler.epoch)
    fleet.clock.jump(WEEK)
    housekeeping.run_due()
    fleet.advance(HOUR + 10, step=HOUR)
    assert fleet.get(BUNDLE) is not None
    assert fleet.store.write(retention.swept_at) is None
    housekeeping.run_due()
    fleet.advance(2)
    assert fleet.get(BUNDLE) is None


def test_an_alert_is_not_silent_for_the_length_of_a_jump():
    stage = AlertStage().after(7200)
    stage.run()
    stage.problem("site")
    assert len(stage.after(-7200).run()) == 1


def start_housekeeping(fleet):
    fleet.retention = Retention()
    fleet.restart_server()
    fleet.manager.housekeeping.run_due()


@pytest.mark.parametrize("has_mark", [True, False], ids=["own database", "restored or upgraded"])
def test_a_start_with_a_wrong_clock_deletes_nothing_for_its_age_for_an_hour(fleet, has_mark):
    shop_with_data(fleet, persistent=False)
    run(fleet, "reset")
    fleet.apply(BUNDLE, a_bundle(a_job_entry("run", runToCompletion=True), deleteAfterSeconds=86_400))
    fleet.exit(JOB, 0)
    fleet.write(lambda tx: api_tokens.issue(tx, "secret", "user", "ci", "viewer", ttl=WEEK))
    start_housekeeping(fleet)
    if not has_mark:
        fleet.write(lambda tx: meta.remove(tx, clock_jumps.LAST_SEEN))

    def remaining():
        fleet.manager.housekeeping.run_due()
        fleet.advance(4, step=2)
        with fleet.store.read() as tx:
            old = {
                "copy": ("a", "retired") in copies(fleet),
                "bundle": fleet.get(BUNDLE),
                "token": api_tokens.list_with_expired(tx),
                "usage": tx.execute(select(pool_usage).where(pool_usage.c.at < WEEK)).first(),
            }
        return {name for name, exists in old.items() if exists}

    fleet.clock.jump(52 * WEEK)
    start_housekeeping(fleet)
    fleet.advance(HOUR - 30, step=HOUR)
    assert remaining() == {"copy", "bundle", "token", "usage"}
    assert server_problems(fleet) == [], "it may just have been down"
    assert "or its clock is ahead" in fleet.store.write(describe_gap)
    fleet.advance(40, step=20)
    assert remaining() == set()


def test_an_ordinary_restart_postpones_nothing(fleet):
    start_housekeeping(fleet)
    fleet.advance(HOUR, step=HOUR)
    fleet.manager.housekeeping.run_due()
    fleet.clock.jump(120)
    start_housekeeping(fleet)
    assert fleet.store.write(clock_jumps.find_in_doubt) is None


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("ends_in", "correction", "instances"), [(5400, 0, 1), (20, 0, 0), (20, -600, 0)])
def test_a_service_resumes_only_if_a_start_with_a_wrong_clock_has_ended_it(
    fleet, restarts, ends_in, correction, instances
):
    submit(fleet, ends_in)
    start_housekeeping(fleet)
    fleet.advance(30, step=10)
    fleet.clock.jump(52 * WEEK)
    start_housekeeping(fleet)
    fleet.advance(6, step=3)
    assert alive(fleet) == []
    fleet.clock.jump(correction - 52 * WEEK)
    if restarts:
        start_housekeeping(fleet)
    jump(fleet, 0)
    assert len(alive(fleet)) == instances
