"""Jobs with an `endDateTime`, with the real store and controllers and scripted agents."""

from __future__ import annotations

import pytest

from rmctl.api.http.problems import Problem
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.deadlines import check_restart
from rmctl.api.http.write_rules.extensions import check_extension
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.conditions import find
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.model import updated
from rmctl.resources.records.effect import Applied
from rmctl.resources.validation import parse
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit, ledger
from rmctl.store.maintenance import memory_audit
from tests.support.array_fleet import ARRAY, array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import DRIVERS, a_tier, ref_of
from tests.support.job_controls import control, intercept, starts, state

JOB, BUNDLE = "job/a/primary/run", "bundle/a"
DONE = ("completed", "Completed")
WHOLE_NODE = {"requiredCapacity": 2}


@pytest.fixture
def fleet(tmp_path, clouds):
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("n1", drivers=DRIVERS)
        fleet.hold_tasks()
        yield fleet
        assert memory_audit.verify(fleet.store.writer) == ()
        with fleet.store.read() as tx:
            assert [finding for finding in capacity_audit.audit(tx) if finding.kind in ("ledger", "over")] == []


def at(fleet, seconds):
    return rfc3339(int(fleet.clock.time) + seconds)


def submit(fleet, seconds=20, name="a", bundle=(), **entry):
    end = {} if seconds is None else {"endDateTime": at(fleet, seconds)}
    entry = a_job_entry("run", **{"requirements": {"requiredCapacity": 1}, **entry})
    fleet.apply(f"bundle/{name}", a_bundle(entry, **end, **dict(bundle)))


def move_end(fleet, seconds, bundle=BUNDLE):
    fleet.apply(bundle, {"endDateTime": None if seconds is None else at(fleet, seconds)})


def allocation_ends(fleet):
    with fleet.store.read() as tx:
        jobs = (each for each in ledger.list_allocations(tx) if each.owner.kind == "job")
        return [each.ends_at and each.ends_at - int(fleet.clock.time) for each in jobs]


def alerts(fleet):
    with fleet.store.read() as tx:
        return [str(problem.ref) for problem in fleet.manager.fleet.status_index.read(tx).alertable(None)]


def assert_ended(fleet, bundle=BUNDLE):
    alive = [row.id for agent in fleet.agents.values() for row in agent.instances.values() if row.alive]
    assert (fleet.condition(bundle)[0], alive, allocation_ends(fleet), alerts(fleet)) == ("Completed", [], [], [])


def test_a_protected_service_is_stopped_at_its_end_and_counts_as_completed(fleet):
    submit(fleet, restartOn="always", stopGraceSeconds=7, bundle={"deleteAfterSeconds": 60})
    protection = {PROTECTED_UNTIL: at(fleet, 3600)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(BUNDLE)), annotations=protection))
    submit(fleet, None, "next", after={"a/run": "completed"})
    assert allocation_ends(fleet) == [27]
    fleet.advance(19, step=19)
    stops = intercept(fleet, StopJob)
    assert state(fleet) == ("running", "Running")
    fleet.advance(1)
    assert fleet.condition(JOB) == ("Stopping", "is stopping on n1 because it has reached its endDateTime")
    assert fleet.condition(BUNDLE)[0] == "Stopping"
    assert (len(stops), fleet.condition(BUNDLE, "Available"), len(starts(fleet))) == (1, None, 1)
    fleet.agents["n1"].report(stops[0].instance, state="exited", signal=15, cause="stopped")
    fleet.advance(1)
    assert (state(fleet), state(fleet, "job/next/primary/run")[0]) == (DONE, "running")
    assert "completed: reached its endDateTime" in fleet.why(JOB).headline
    fleet.advance(301, step=301)
    assert fleet.get(BUNDLE).status.delete_at is not None
    assert alerts(fleet) == []


@pytest.mark.parametrize(("first", "second"), [(20, 40), (40, 20), (None, 20), (20, None)])
def test_moving_the_end_of_a_running_job_moves_its_allocation_without_a_restart(fleet, first, second):
    submit(fleet, first, stopGraceSeconds=0)
    move_end(fleet, second)
    assert allocation_ends(fleet) == [second]
    fleet.advance(30, step=10)
    assert (state(fleet)[0], len(starts(fleet))) == ("completed" if second == 20 else "running", 1)


@pytest.mark.parametrize("entry", [{}, {"gang": True, "count": 2}])
def test_only_a_later_end_runs_an_ended_job_again(fleet, entry):
    submit(fleet, **entry)
    size = len(starts(fleet))
    fleet.advance(21, step=7)
    assert_ended(fleet)
    fleet.request(BUNDLE, "restartedAt")
    with pytest.raises(Problem, match="it has reached its endDateTime"):
        control(fleet, "requeue")
    fleet.clock.time -= 10
    fleet.apply(BUNDLE, {"priority": 1})
    fleet.advance(15, step=5)
    assert_ended(fleet)
    assert [row.message for row in fleet.plan(a=fleet.get(BUNDLE).document)] == size * [
        "has reached its endDateTime; set a later one to run it again"
    ]
    assert len(starts(fleet)) == size
    move_end(fleet, 20)
    fleet.advance(2)
    assert (state(fleet), len(starts(fleet))) == (("running", "Running"), 2 * size)
    fleet.advance(20, step=10)
    assert_ended(fleet)


def test_a_job_that_exited_before_its_end_keeps_its_result(fleet):
    submit(fleet, restartOn="failure")
    submit(fleet, name="b", requirements={"requiredCapacity": 1, "onRuntimeFailure": "drop"})
    fleet.exit(JOB, 0)
    fleet.exit("job/b/primary/run", 3)
    fleet.advance(21, step=7)
    fleet.apply("bundle/b", {"priority": 1})
    move_end(fleet, 20)
    fleet.advance(2)
    assert (state(fleet), state(fleet, "job/b/primary/run")[0], len(starts(fleet))) == (DONE, "dropped", 2)
    assert fleet.get("bundle/b").status.state == "broken"


@pytest.mark.parametrize("situation", ["pending", "dormant", "waiting", "backoff", "server down", "cron"])
def test_a_job_ends_whatever_it_is_doing(fleet, situation):
    entries = {
        "pending": {"requirements": {"requiredCapacity": 64}},
        "dormant": {"startMode": "manual"},
        "waiting": {"after": {"other/run": "ready"}},
        "cron": {"schedule": {"cron": "* * * * *"}, "restartOn": "failure"},
    }
    submit(fleet, 70, bundle={"deleteAfterSeconds": 900}, **entries.get(situation, {}))
    fleet.advance(69.9, step=10)
    if situation == "backoff":
        fleet.exit(JOB, 1)
        assert state(fleet)[0] == "backoff"
    started = starts(fleet)
    if situation == "server down":
        fleet.clock.time += 100
        fleet.restart_server()
    fleet.advance(130, step=10)
    assert_ended(fleet)
    assert (starts(fleet), fleet.get(BUNDLE).status.delete_at is not None) == (started, True)


def test_a_cron_job_promises_no_run_after_its_end(fleet):
    submit(fleet, schedule={"cron": "0 0 29 2 *"}, restartOn="failure")
    assert fleet.condition(JOB) == ("Scheduled", "no more runs before its endDateTime")
    assert fleet.get(JOB).status.schedule.next_run_time is None


@pytest.mark.parametrize("strategy", ["stopThenStart", "overlap"])
def test_a_move_is_aborted_at_the_end(fleet, strategy):
    submit(fleet, 5, migrationStrategy=strategy)
    fleet.join("n2")
    stops = intercept(fleet, StopJob)
    labels = {"rmctl/job-uid": fleet.get(JOB).uid}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/m"), {"job": "a/primary/run"}, labels=labels))
    assert fleet.get(JOB).status.move.phase == "stoppingSource"
    fleet.advance(6)
    del fleet.agents["n1"].execute
    assert fleet.agents["n1"].execute(stops[0]) == Applied(stops[0].instance)
    fleet.advance(10, step=5)
    assert fleet.get("migration/m").status.outcome == "aborted"
    assert_ended(fleet)
    assert fleet.get(JOB).status.move is None


def test_the_end_causes_no_failover(fleet):
    fleet.join("n2")
    submit(fleet, 90, restartOn="always", bundle={"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}})
    fleet.advance(89)
    before = fleet.get(BUNDLE).status.active.term, find(fleet.get(BUNDLE).status.conditions, "NoStandby")
    fleet.advance(3)
    assert_ended(fleet)
    assert (fleet.get(BUNDLE).status.active.term, find(fleet.get(BUNDLE).status.conditions, "NoStandby")) == before


def test_a_job_that_a_halted_rollout_holds_back_follows_the_new_end(fleet):
    fleet.join("n2")
    submit(fleet, bundle={"resiliencePolicy": {}, "update": {"minReadySeconds": 10}})
    submit(fleet, command=["new"], bundle={"resiliencePolicy": {}})
    fleet.exit("job/a/backup/run", 1)
    assert fleet.get(BUNDLE).status.rollout.halt is not None
    move_end(fleet, 40)
    fleet.advance(30, step=5)
    assert (fleet.get(BUNDLE).status.held, state(fleet)[0]) == (("a/primary/run",), "running")
    fleet.advance(15, step=5)
    assert_ended(fleet)
    assert starts(fleet).count(("a.primary.run", 1)) == 1


def test_an_array_keeps_its_unfinished_tasks_for_a_later_end(fleet):
    fleet.submit(4, bundle={"endDateTime": at(fleet, 20)}, requirements={"requiredCapacity": 1})
    fleet.finish(0)
    fleet.advance(25, step=5)
    tasks = fleet.get(ARRAY).status.tasks
    assert (state(fleet, ARRAY), tasks.completed, tasks.failed, tasks.pending) == (DONE, 1, 0, 3)
    assert fleet.condition(ARRAY)[1].endswith("with 3 of 4 tasks unfinished")
    assert_ended(fleet, "bundle/lab")
    fleet.exit_code = lambda _task: 0
    move_end(fleet, 20, "bundle/lab")
    fleet.advance(3)
    assert (fleet.condition(ARRAY)[1], fleet.starts[0]) == ("completed: 4 tasks succeeded", 1)


def test_the_capacity_after_the_end_can_be_reserved(fleet):
    submit(fleet, requirements=WHOLE_NODE, stopGraceSeconds=5)
    fleet.apply(
        "reservation/r",
        {
            "pool": "local",
            "amounts": {"vcpuMilli": 2000},
            "start": at(fleet, 25),
            "durationSeconds": 600,
            "holder": "b",
        },
    )
    assert fleet.condition("reservation/r")[0] == "NotYet"
    later = parse(BundleSpec, {**fleet.get(BUNDLE).document, "endDateTime": at(fleet, 60)})
    with fleet.store.read() as tx, pytest.raises(Problem, match="a reservation begins on n1 before then"):
        check_extension(tx, Caller("ana", "member"), fleet.get(BUNDLE), later)
    move_end(fleet, 60)
    assert allocation_ends(fleet) == [25]
    fleet.advance(30, step=10)
    submit(fleet, None, "b")
    assert (state(fleet)[0], len(starts(fleet))) == ("running", 1)
    fleet.advance(35, step=5)
    assert (state(fleet), fleet.get("job/b/primary/run").status.reservation.name) == (DONE, "r")


def test_a_later_job_takes_over_the_capacity(fleet):
    submit(fleet, requirements=WHOLE_NODE)
    submit(fleet, 60, "b", {"startDateTime": at(fleet, 20)}, requirements=WHOLE_NODE)
    fleet.advance(21)
    assert (state(fleet), state(fleet, "job/b/primary/run")[0]) == (DONE, "running")


def test_backfill_relies_on_the_end(fleet):
    fleet.apply("pool/local", {"queue": {"backfill": True}})
    submit(fleet, 600)
    submit(fleet, None, "large", requirements=WHOLE_NODE)
    submit(fleet, 900, "long")
    submit(fleet, 300, "short")
    fleet.advance(2)
    assert [job for job, _ in starts(fleet)] == ["a.primary.run", "short.primary.run"]


@pytest.mark.parametrize("seconds", [2, 100])
def test_an_instance_that_was_launched_for_the_job_is_terminated(fleet, seconds):
    """The first end comes while the instance is booting."""
    fleet.apply("pool/cloud", a_pool(tiers=[a_tier()]))
    submit(fleet, seconds, bundle={"pool": "cloud"})
    fleet.advance(110, step=10)
    assert (state(fleet), len(starts(fleet))) == (DONE, int(seconds == 100))
    fleet.advance(1200, step=100)
    assert (len(fleet.cloud.instances), list(fleet.cloud.live_instances)) == (1, [])


def test_the_route_of_an_ended_job_raises_no_alert(fleet):
    ports = {"requiredCapacity": 1, "requiredHostPorts": ["8080/tcp"]}
    submit(fleet, routes=[{"host": "tv.example.com"}], requirements=ports)
    assert len(alerts(fleet)) == 1
    fleet.advance(21, step=7)
    assert_ended(fleet)


def test_an_ended_bundle_says_so_and_how_to_run_it_again(fleet):
    submit(fleet, 5, requirements={"requiredCapacity": 50})
    fleet.advance(6, step=3)
    assert fleet.condition(BUNDLE) == ("Completed", "job completed; endDateTime has passed, and 1 job never ran")
    assert "rmctl edit bundle/a   # to set a later endDateTime" in fleet.why(JOB).steps
    job, now = fleet.get(JOB), fleet.clock.time
    with pytest.raises(Problem, match="reached its endDateTime"):
        check_restart(job, updated(job.spec, restarted_at=now), now)
    check_restart(job, updated(job.spec, restarted_at=now, active=False), now)


def test_the_deletion_of_an_ended_bundle_follows_a_changed_delay(fleet):
    submit(fleet, 5, bundle={"deleteAfterSeconds": 60})
    fleet.advance(6)
    before = fleet.get(BUNDLE).status.delete_at
    fleet.apply(BUNDLE, {"deleteAfterSeconds": 600})
    assert fleet.get(BUNDLE).status.delete_at == before + 540


def test_a_drain_says_when_a_stuck_job_ends(fleet):
    end = at(fleet, 20)
    submit(fleet)
    fleet.apply("drain/n1", {"node": "n1"})
    assert fleet.get("drain/n1").status.jobs[0].reason.endswith(f"; its endDateTime is {end}")


def test_an_address_is_unused_once_a_job_that_never_ran_has_ended(fleet):
    fleet.apply("address/ingest", {"ip": "192.0.2.10"})
    submit(fleet, address="ingest", requirements={"requiredCapacity": 9})
    fleet.advance(25, step=5)
    assert fleet.condition("address/ingest") == ("Unused", "is not used, because bundle/a has reached its endDateTime")
