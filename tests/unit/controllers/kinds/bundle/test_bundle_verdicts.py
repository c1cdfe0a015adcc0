"""What a bundle or node service says about its jobs, with the real store and controllers and scripted agents."""

from __future__ import annotations

import pytest

from rmctl.cli.client.kinds import BUNDLE as BUNDLE_KIND
from rmctl.cli.client.targets import Target
from rmctl.cli.client.waiting import READY, WaitTracker
from rmctl.cli.client.watching import WatchChange
from rmctl.cli.errors import Stalled
from rmctl.cli.views.summary import summary_from_condition
from rmctl.controllers.kinds.bundle.controller import BundleController
from rmctl.resources.conditions import find
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import NO_IMAGE, NO_PROGRAM, Rejected
from rmctl.resources.status.health import health_of
from rmctl.resources.wire import to_wire
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import elastic_fleet
from tests.support.job_controls import control
from tests.support.shop_bundle import DB, SHOP, declare_lost, deploy, running, service
from tests.support.shop_volume import BACKUP, PG, run, shop_with_data

JOB, BUNDLE = "job/a/primary/run", "bundle/a"
PG_REF = "volume/shop/primary/pg_data"


@pytest.fixture
def fleet(tmp_path, clouds):
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.secrets["default", "backups", "password"] = "hunter2"
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        yield fleet


@pytest.fixture
def verdicts(monkeypatch):
    """Every verdict that the bundle controller reaches: the Ready reason, and whether it is stalled."""
    seen, decide = [], BundleController.decide

    def recording(self, *arguments):
        decision = decide(self, *arguments)
        conditions = decision.status.conditions
        seen.append((find(conditions, "Ready").reason, find(conditions, "Stalled") is not None))
        return decision

    monkeypatch.setattr(BundleController, "decide", recording)
    return seen


def submit(fleet, name="a", bundle=(), **entry):
    fleet.apply(f"bundle/{name}", a_bundle(a_job_entry("run", **entry), **dict(bundle)))


def later(fleet, seconds):
    return rfc3339(int(fleet.clock.time) + seconds)


def verdict(fleet, name):
    health = health_of(fleet.get(name))
    return health.reason, health.nature


def wait_error(fleet):
    wait = WaitTracker([Target(BUNDLE_KIND, "shop")], READY, "default")
    with pytest.raises(Stalled) as stalled:
        wait.observe(WatchChange("LISTED", "bundle", summary_from_condition(to_wire(fleet.get(SHOP)))))
    return stalled.value.message


def test_a_bundle_whose_data_is_lost_is_stalled_until_the_volume_is_reset(fleet):
    shop_with_data(fleet)
    declare_lost(fleet, "a")
    cause = (
        f"is waiting for {PG_REF}, which is on a, which is lost: "
        "wait for it to return, or run `rmctl volume reset shop/primary/pg_data` to start empty"
    )
    assert fleet.condition(SHOP) == ("WaitingForVolume", f"0 of 1 job running, 1 waiting; db {cause}")
    assert wait_error(fleet) == f"{SHOP} is stalled (VolumeUnavailable): shop/primary/db: it {cause}"
    run(fleet, "reset")
    assert [verdict(fleet, name)[1] for name in (PG, DB, SHOP)] == ["healthy"] * 3


def test_a_bundle_whose_volume_does_not_exist_is_stalled_until_it_is_applied(fleet):
    deploy(fleet, service("db", "pg_data"), volumes=[{"name": "pg_data", "use": "nope"}])
    assert verdict(fleet, SHOP) == ("WaitingForVolume", "changing")  # the same apply may still create it
    fleet.advance(5, step=5)
    cause = "is waiting for volume/nope, which does not exist; apply it, or import its data"
    assert wait_error(fleet) == f"{SHOP} is stalled (VolumeUnavailable): shop/primary/db: it {cause}"
    fleet.apply("volume/nope", {})
    assert verdict(fleet, SHOP) == ("AllRunning", "healthy")


def test_a_volume_that_has_vanished_from_its_node_stalls_its_bundle(fleet):
    shop_with_data(fleet)
    fleet.agents["a"].copies.by_name.clear()
    fleet.agents["a"].report_copies()
    fleet.exit(DB, 1)
    fleet.advance(10, step=5)
    assert [verdict(fleet, name) for name in (DB, SHOP)] == [("WaitingForVolume", "needsOperator")] * 2
    assert f"{PG_REF}, which is missing from the container engine on a" in wait_error(fleet)


def test_a_move_of_its_volume_does_not_stall_a_bundle(fleet, verdicts):
    shop_with_data(fleet, service("web"))
    assert run(fleet, "move", node="b").phase == "done"
    assert (("WaitingForVolume", False) in verdicts, any(stalled for _, stalled in verdicts)) == (True, False)


def test_a_volume_that_will_restore_itself_does_not_stall_a_bundle(fleet, verdicts):
    shop_with_data(fleet, onDisconnect="stop")
    fleet.apply(PG, {"backup": BACKUP, "restoreAfterSeconds": 120})
    run(fleet, "backup")
    declare_lost(fleet, "a")
    assert verdict(fleet, SHOP) == ("WaitingForVolume", "changing")
    fleet.advance(150, step=15)
    assert (running(fleet), any(stalled for _, stalled in verdicts)) == ({"b": ["db"]}, False)


def queue_behind_a_service(fleet, code, occupant=(), **entry):
    """Node `a` is occupied, and node `b` rejects the job."""
    whole_node = {"requirements": {"requiredCapacity": 2}}
    fleet.apply("pool/local", {"queue": {"backfill": True}})
    submit(fleet, "q", **whole_node, **dict(occupant))
    fleet.join("b")
    fleet.refusal = lambda agent, _start: Rejected("missing", code) if agent.name == "b" else None
    submit(fleet, **whole_node, **entry)
    fleet.advance(10, step=2)


@pytest.mark.parametrize(("code", "entry"), [(NO_PROGRAM, {}), (NO_IMAGE, {"image": "app:1"})])
def test_the_queue_does_not_hide_that_the_free_nodes_reject_a_job(fleet, code, entry):
    queue_behind_a_service(fleet, code, **entry)
    assert [verdict(fleet, name) for name in (JOB, BUNDLE)] == [("NoFit", "blocked")] * 2
    message = "is waiting for a node: missing on b; it is queued for the others: 2 vCPU on a are held for it"
    assert fleet.condition(JOB)[1] == message
    fleet.delete("bundle/q")
    assert fleet.get(JOB).status.node == "a"


def test_a_rejected_job_with_an_expected_start_is_only_queued(fleet):
    queue_behind_a_service(fleet, NO_PROGRAM, {"timeLimitSeconds": 600})
    assert verdict(fleet, BUNDLE) == ("Queued", "waiting")
    assert fleet.condition(JOB)[1].endswith("; rejected: missing on b")


@pytest.mark.parametrize(
    ("reason", "fields"),
    [("Queued", {"requirements": {"requiredCapacity": 2}}), ("WaitingForJob", {"after": {"a/run": "completed"}})],
)
def test_a_waiting_job_does_not_hide_that_a_service_is_restarting(fleet, reason, fields):
    fleet.apply("pool/local", {"queue": {"backfill": True}})
    small = {"requirements": {"requiredCapacity": 0.25}}
    submit(fleet, runToCompletion=True, **small)
    fleet.apply(SHOP, a_bundle(a_job_entry("db", **small), a_job_entry("report", runToCompletion=True, **fields)))
    assert verdict(fleet, SHOP) == (reason, "waiting")
    fleet.becomes_ready = False
    fleet.apply(DB, {"restartedAt": later(fleet, 0)})
    assert verdict(fleet, SHOP)[1] == "changing"
    fleet.agents["a"].report(fleet.get(DB).status.instance_id, state="ready", ready_at=fleet.clock.time)
    fleet.advance(1)
    assert verdict(fleet, SHOP) == (reason, "waiting")


def expire(fleet):
    submit(fleet, bundle={"endDateTime": later(fleet, 5)})
    fleet.advance(10, step=5)


def cancel(fleet):
    submit(fleet, runToCompletion=True)
    control(fleet, "cancel")


def fail(fleet):
    submit(fleet, runToCompletion=True, requirements={"onRuntimeFailure": "drop"})
    fleet.exit(JOB, 1)


def complete(fleet):
    submit(fleet, runToCompletion=True)
    fleet.exit(JOB, 0)


@pytest.mark.parametrize(
    ("end", "change"),
    [
        (expire, lambda fleet: {"endDateTime": later(fleet, 600)}),
        (expire, lambda _: {"endDateTime": None}),
        (cancel, lambda fleet: {"restartedAt": later(fleet, 1)}),
        (fail, lambda _: {"deleteAfterSeconds": 600}),
        (complete, lambda _: {"jobs": [a_job_entry("run", runToCompletion=True, command=["other"])]}),
    ],
    ids=["later end", "no end", "cancelled", "failed", "other command"],
)
def test_a_new_generation_is_not_acknowledged_with_the_old_result(fleet, verdicts, end, change):
    end(fleet)
    fleet.advance(2)
    verdicts.clear()
    fleet.apply(BUNDLE, change(fleet))
    assert (set(verdicts) - {("Starting", False), ("RollingOut", False)}, fleet.get(JOB).status.phase) == (
        {("AllRunning", False)},
        "running",
    )


def test_an_extended_array_is_not_acknowledged_as_completed(tmp_path, clouds, verdicts):
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        fleet.submit(2)
        fleet.advance(2)
        assert verdicts[-1] == ("Completed", False)
        fleet.hold_tasks()
        verdicts.clear()
        fleet.submit(4)
        assert ("Completed", False) not in verdicts


def test_an_edit_that_runs_nothing_again_ends_with_the_old_result(fleet):
    complete(fleet)
    fleet.apply(BUNDLE, {"deleteAfterSeconds": 600})
    assert verdict(fleet, BUNDLE) == ("Completed", "ended")


def test_a_bundle_that_starts_later_is_waiting(fleet):
    submit(fleet, bundle={"startDateTime": later(fleet, 7200)})
    assert [verdict(fleet, name) for name in (JOB, BUNDLE)] == [("Scheduled", "waiting")] * 2
    assert fleet.condition(BUNDLE, "Available") is None


def test_a_node_service_reports_the_stall_of_a_job_until_its_spec_changes(fleet):
    name = "node-service/logs"
    fleet.apply(name, {"pool": "local", "job": {"command": ["missing"], "requirements": {"requiredCapacity": 0.1}}})
    fleet.advance(2)
    fleet.refusal = lambda _agent, start: Rejected("no", NO_PROGRAM) if start.spec.command == ("missing",) else None
    fleet.join("b")
    fleet.advance(10, step=2)
    assert (verdict(fleet, name), fleet.condition(name, "Stalled")[1].partition(". ")[0]) == (
        ("NoProgram", "needsOperator"),
        "b: no on b",
    )
    fleet.apply(name, {"job": {"command": ["present"], "requirements": {"requiredCapacity": 0.1}}})
    fleet.advance(8, step=2)
    assert verdict(fleet, name) == ("AllRunning", "healthy")


def test_a_node_service_whose_only_node_is_lost_is_not_healthy(fleet):
    name = "node-service/logs"
    fleet.apply(name, {"pool": "local", "job": {"command": ["run"], "requirements": {"requiredCapacity": 0.1}}})
    fleet.advance(4, step=2)
    fleet.disconnect("a")
    fleet.advance(70, step=5)
    ready = find(fleet.get(name).status.conditions, "Ready")
    assert (ready.status, ready.reason, ready.message, str(ready.cause.ref)) == (
        "False",
        "JobNotReady",
        "is not running, because its nodes are lost: a",
        "node/a",
    )
