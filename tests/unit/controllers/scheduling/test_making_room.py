"""Drains, migrations, updates and the check behind `survive` in a pool that preemptible work keeps full."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.survival import SurvivalCheck
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.resources.kinds.pool_improvement import IMPROVES_LABEL
from rmctl.resources.records.effect import Applied, Deferred
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.disruptions import alive, protect, variants, waits_for
from tests.support.elastic_fleet import elastic_fleet, ref_of
from tests.support.previews import read_fleet

pytestmark = pytest.mark.slow
WEB = "job/svc/primary/web"


@pytest.fixture
def fleet(tmp_path, clouds):
    """The service has node `a` to itself, and two scavengers fill each of `b` and `c`."""
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool(queue={"backfill": True}))
        fleet.join("a", 1)
        fleet.apply("bundle/svc", service(1))
        fleet.join("b")
        fleet.join("c")
        scavenger = a_job_entry("s", count=4, preemptible=True, requirements={"requiredCapacity": 1})
        fleet.apply("bundle/scav", a_bundle(scavenger))
        fleet.advance(1)
        assert len(alive(fleet)) == 5
        yield fleet


def service(vcpu, **fields):
    return a_bundle(a_job_entry("web", requirements={"requiredCapacity": vcpu}, **fields))


def migrate(fleet, labels=(), **spec):
    labels = {JOB_UID_LABEL: fleet.get(WEB).uid, **dict(labels)}
    document = {"job": "svc/primary/web", **spec}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/0000000a"), document, labels=labels))


def drain(fleet, **spec):
    fleet.write(lambda tx: drains.request(tx, "a", spec))


def stopped_scavengers(fleet):
    instances = (instance for agent in fleet.agents.values() for instance in agent.instances.values())
    return sum(instance.job.startswith("scav.") and instance.state != "ready" for instance in instances)


def delay_stops(fleet):
    """Have every stop take until the returned function is called."""
    stopping = []
    for agent in fleet.agents.values():

        def slowly(command, agent=agent, execute=agent.execute):
            if not isinstance(command, StopJob):
                return execute(command)
            agent.report(command.instance, state="stopping")
            stopping.append((agent, command.instance))
            return Applied(command.instance)

        agent.execute = slowly

    def finish():
        for agent, instance in [stopping.pop() for _ in list(stopping)]:
            agent.report(instance, state="exited", signal=15, cause="stopped")
        fleet.advance(3)

    return finish


CHANGES = {
    "drain": (drain, 1),
    "migration": (lambda fleet: migrate(fleet, targetNodeId="c"), 1),
    "update": (lambda fleet: fleet.apply("bundle/svc", service(1.5)), 2),
    "overlap": (lambda fleet: fleet.apply("bundle/svc", service(1.5, migrationStrategy="overlap")), 2),
}


@pytest.mark.parametrize(
    "change", ["drain", "update", *(pytest.param(name, marks=pytest.mark.night) for name in ("migration", "overlap"))]
)
def test_a_change_preempts_what_it_needs_once_and_keeps_its_instance_meanwhile(fleet, change):
    (begin, victims), finish_stops = CHANGES[change], delay_stops(fleet)
    before = fleet.get(WEB).status.instance_id
    begin(fleet)
    fleet.advance(100, step=10)
    assert (stopped_scavengers(fleet), fleet.agents["a"].instances[before].state) == (victims, "ready")
    status = fleet.get(WEB).status
    assert "preempting scav/primary/s" in (status.move.reason if status.move else status.deferred.message)
    finish_stops()
    finish_stops()
    status = fleet.get(WEB).status
    assert (status.phase, status.node != "a", status.queue, status.deferred) == ("running", True, None, None)
    assert stopped_scavengers(fleet) == victims
    assert all(nominee.ref != ref_of(WEB) for nominee in fleet.manager.fleet.backlog("local").nominees)


def test_a_restarted_server_knows_what_is_held_for_an_update_that_is_stopping(fleet):
    finish_stops = delay_stops(fleet)
    fleet.apply("bundle/svc", service(1.5))
    finish_stops()
    assert fleet.get(WEB).status.phase == "stopping"
    with fleet.store.read() as tx:
        nominees = read_fleet(fleet.store, tx).backlog("local").nominees
    assert ref_of(WEB) in [nominee.ref for nominee in nominees]


@variants("change", "update", "drain", "migration")
def test_nothing_is_preempted_until_the_gate_lets_the_change_proceed(fleet, change):
    begin, victims = CHANGES[change]
    protect(fleet, WEB, 20)
    begin(fleet)
    fleet.advance(15, step=5)
    assert stopped_scavengers(fleet) == 0
    fleet.advance(15, step=5)
    assert (stopped_scavengers(fleet), fleet.get(WEB).status.node != "a") == (victims, True)


def test_an_update_preempts_nothing_before_it_has_its_image(fleet):
    fleet.pull_result = Deferred("the registry is slow", 1.0)
    fleet.apply("bundle/svc", service(1.5, image="app:2"))
    fleet.advance(5)
    assert (stopped_scavengers(fleet), waits_for(fleet, WEB)) == (0, "Pulling")


@pytest.mark.night
@pytest.mark.parametrize("spec", [{"priority": -100}, {}])
def test_an_update_preempts_neither_equals_nor_protected_jobs(fleet, spec):
    if not spec:
        protect(fleet, "bundle/scav")
    fleet.apply("bundle/svc", {**service(1.5), **spec})
    fleet.advance(2)
    assert (stopped_scavengers(fleet), waits_for(fleet, WEB)) == (0, "NoFit")


def test_an_update_beyond_its_projects_limit_preempts_nothing(fleet):
    fleet.apply("pool/local", {"queue": {"backfill": True, "projects": {"default": {"limits": {"vcpu": 1}}}}})
    fleet.apply("bundle/svc", service(1.5))
    fleet.advance(2)
    assert (stopped_scavengers(fleet), waits_for(fleet, WEB)) == (0, "NoFit")


def test_an_undone_update_gives_the_capacity_back(fleet):
    finish_stops = delay_stops(fleet)
    fleet.apply("bundle/svc", service(1.5))
    fleet.apply("bundle/svc", service(1))
    finish_stops()
    assert (len(alive(fleet)), fleet.get(WEB).status.queue) == (5, None)


@pytest.mark.parametrize("is_drain", [True, False])
def test_the_planner_never_preempts(fleet, is_drain):
    if is_drain:
        drain(fleet, targets=[{"job": "svc/primary/web", "project": "default", "node": "b"}])
    else:
        migrate(fleet, {IMPROVES_LABEL: "local"}, targetNodeId="b")
    fleet.advance(5)
    assert (stopped_scavengers(fleet), fleet.get(WEB).status.node) == (0, "a")


def test_previews_name_the_victims(fleet):
    (moved,) = fleet.preview_drain("a")["jobs"]
    (updated,) = fleet.plan(svc=service(1.5))
    assert (moved["fits"], moved["target"] in ("b", "c"), updated.outcome) == (True, True, "restarts")
    assert moved["warning"].startswith("would preempt scav/primary/s")
    assert [warning.count("scav/primary/s") for warning in updated.warnings] == [2]
    assert stopped_scavengers(fleet) == 0


@pytest.mark.parametrize(("is_protected", "reason"), [(False, ""), (True, "NoRoom")])
def test_survival_counts_on_preemption_as_a_real_loss_does(fleet, is_protected, reason):
    if is_protected:
        protect(fleet, "bundle/scav")
    with fleet.store.read() as tx:
        copy = fleet.manager.fleet.copy()
        check = SurvivalCheck(FleetReader(tx, copy, 0.0), copy, fleet.get("pool/local"))
        (outcome,) = (check.test(case) for case in check.cases() if case.name == "node/a")
    assert (outcome.reason, outcome.needs_preview, outcome.is_harmless) == (reason, not is_protected, False)


@variants("change", "update", "drain", "migration", "new job")
def test_a_victim_is_preempted_as_soon_as_its_protection_ends(fleet, change):
    begin, victims = {**CHANGES, "new job": (lambda fleet: fleet.apply("bundle/new", service(1)), 1)}[change]
    protect(fleet, "bundle/scav", 20)
    begin(fleet)
    fleet.advance(18, step=6)
    assert stopped_scavengers(fleet) == 0
    fleet.advance(4)
    assert stopped_scavengers(fleet) == victims


def test_a_plan_names_the_victims_of_a_protected_job(fleet):
    protect(fleet, WEB)
    (updated,) = fleet.plan(svc=service(1.5))
    assert (updated.outcome, updated.would_fit, updated.waits_for) == ("restarts", (), "its protection to end")
    assert [warning.count("scav/primary/s") for warning in updated.warnings] == [2]


def test_a_queued_primary_goes_before_its_backup(fleet):
    fleet.apply("bundle/pair", service(1, preemptible=True) | {"resiliencePolicy": {"sameNode": "allow"}})
    backlog = fleet.manager.fleet.backlog("local")
    primary, backup = (fleet.get(f"job/pair/{role}/web") for role in ("primary", "backup"))
    assert backlog.order(primary, fleet.clock.time) < backlog.order(backup, fleet.clock.time)
