"""Disruption permits: a job takes one before it is disrupted, and holds it until it is ready again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.disruption import is_serving
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.job import Deferral
from rmctl.resources.names import Ref
from tests.support.job_stage import START, Stage, begun, stage

OLD, NEW = "u-1.1.1", "u-1.1.2"
PEER = "ch.primary.web-2"
CHANGES = {
    "update": {"command": ["other"]},
    "reload": {"files": {"a": {"digest": "2", "bytes": 1}}},
    "addresses": {"peers": {"db": [{"job": "ch/primary/db", "address": "new"}]}},
}


def service(*nodes: str, **spec) -> Stage:
    return stage(
        *nodes,
        command=["run", "${job.db.address}"],
        reloadSignal="HUP",
        files={"a": {"digest": "1", "bytes": 1}},
        peers={"db": [{"job": "ch/primary/db", "address": "old"}]},
        **spec,
    ).up()


def disturbed(on: Stage) -> bool:
    return any(key.startswith(("stop/1/1", "files/1/1/")) for key in on.effects)


def permit(on: Stage) -> str | None:
    return on.job.status.disruption and on.job.status.disruption.cause


def waits(on: Stage) -> str | None:
    return on.job.status.deferred and on.job.status.deferred.reason


def drain(on: Stage, node: str, *, force: bool = False) -> Stage:
    spec = DrainSpec(node=node, force=force, reason="maintenance")
    status = DrainStatus(phase="migrating", started=on.now, ends_at=on.now + 90, force=force)
    on.drains[node] = Drain(Ref("drain", node), "d-1", 1, 1, spec, status, {})
    on.fleet.put_node(replace(on.fleet.node(node), no_schedule=("draining",)))
    return on


@pytest.mark.parametrize("cause", CHANGES)
def test_every_change_waits_for_the_permit_of_a_peer(cause):
    on = service().peer(PEER, permit="move")
    on.spec(**CHANGES[cause]).settle()
    assert (disturbed(on), permit(on), waits(on), is_serving(on.job)) == (False, None, "Busy", True)
    assert on.said()[:2] == ("False", "Busy")
    on.peer(PEER).run()
    assert (disturbed(on), permit(on)) == (True, cause)


@pytest.mark.parametrize("cause", CHANGES)
def test_run_to_completion_job_is_not_disrupted_by_changes(cause):
    on = service(runToCompletion=True)
    on.spec(**CHANGES[cause]).settle()
    assert (disturbed(on), waits(on), on.said()[0]) == (False, "RunningToCompletion", "True")


def test_a_run_to_completion_job_gets_its_update_after_the_run():
    on = service(runToCompletion=True).spec(command=["other"])
    on.run()
    on.ended(code=0)
    assert (on.job.status.last_exit.code, on.effects["start/2/1"].request["spec"]["command"]) == (0, ["other"])


def test_a_cron_run_that_ends_with_an_update_waiting_is_not_repeated():
    on = stage(schedule={"cron": "0 3 * * *"})
    on.run()
    on.spec(restartedAt=rfc3339(on.now)).run()
    begun(on).spec(command=["other"]).run()
    on.ended(code=0)
    assert (on.job.status.phase, [run.outcome for run in on.job.status.schedule.runs]) == ("scheduled", ["succeeded"])


@pytest.mark.parametrize(("end", "held"), [("ready", False), ("exited", False), ("running", True)])
def test_the_permit_ends_when_the_new_instance_is_ready_or_has_failed(end, held):
    on = service().spec(command=["other"])
    on.run()
    on.told("exited", OLD, code=0).run()
    assert permit(on) == "update"
    on.answer("start/2/1", "applied").told(end, code=1).run()
    assert (permit(on) is not None) == held


def test_a_permit_expires():
    on = service().spec(command=["other"])
    assert on.run().requeue_after == 600
    on.after(600).run()
    assert permit(on) is None


def test_a_reload_holds_its_permit_until_the_probe_could_have_failed():
    on = service(readiness={"exec": ["true"], "periodSeconds": 3, "failures": 2}).spec(**CHANGES["reload"])
    on.run()
    assert on.answer("files/1/1/2", "applied").run().requeue_after == 7
    assert permit(on) == "reload"
    on.after(7).run()
    assert (permit(on), on.said()[0]) == (None, "True")


def test_new_addresses_in_a_file_need_no_permit():
    lists = {"a": {"digest": "1", "bytes": 1, "fill": True}}
    on = stage(reloadSignal="HUP", files=lists, peers={"db": [{"job": "ch/primary/db", "address": "old"}]}).up()
    on.peer(PEER, ready=False, permit="reload").spec(**CHANGES["addresses"]).run()
    assert (on.effects["files/1/1/2"].kind, permit(on)) == ("WriteFiles", None)


def test_releasing_a_permit_enqueues_one_of_each_set_of_equivalent_waiters():
    on = service().spec(command=["other"])
    on.run()
    busy = Deferral(cause="update", reason="Busy", message="")
    on.peer(PEER, deferred=busy).peer("ch.primary.web-3", deferred=busy).peer("ch.backup.web", deferred=busy)
    on.told("exited", OLD, code=0).run()
    assert on.run().wake == ()
    enqueued = on.answer("start/2/1", "applied").told("ready").run().wake
    assert [ref.name for ref in enqueued] == [PEER, "ch.backup.web"]


@pytest.mark.parametrize(("of_owner", "reason"), [(True, "LastReady"), (False, None)])
def test_only_a_single_job_restart_may_disrupt_the_last_ready_job(of_owner, reason):
    on = service().peer(PEER, ready=False)
    on.owner_restarted_at = START if of_owner else None
    on.spec(restartedAt=rfc3339(START)).run()
    assert (waits(on), disturbed(on)) == (reason, reason is None)


def test_stop_now_ends_a_run_to_completion_job_and_warns_that_none_is_left():
    on = service(runToCompletion=True).peer(PEER, ready=False)
    on.spec(active=False, restartedAt=rfc3339(START)).run()
    warnings = [event.message for event in on.events if event.type == "LastReadyDisrupted"]
    assert (disturbed(on), permit(on)) == (True, "stop")
    assert warnings == ["ch/primary/web is being stopped, and no other job of its entry is ready"]


def test_a_forced_drain_stops_waiting_for_permits_in_the_last_third_of_its_timeout():
    on = drain(service().peer(PEER, permit="move"), "node-a", force=True).migrate(force=True, reason="r")
    on.run()
    on.answer("prepare/1/2", "applied").told("prepared", NEW).after(59).run()
    assert (waits(on), on.run().requeue_after) == ("Busy", 1)
    on.after(1).run()
    assert (disturbed(on), on.job.status.disruption.exempt) == (True, True)


def test_job_that_is_drained_and_updated_restarts_once_on_another_node():
    on = drain(service(), "node-a").migrate().spec(command=["other"])
    on.run()
    on.told("exited", OLD, code=0).settle()
    starts = [(key, effect.target) for key, effect in on.effects.items() if key.startswith(("start", "prepare"))]
    assert starts == [("start/1/1", "node-a"), ("start/2/1", "node-b")]


def test_an_address_restart_does_not_release_the_target_of_a_move_that_is_waiting():
    on = service().migrate(strategy="overlap")
    on.state("node-b", machine="m5.large of aws").run()
    on.spec(**CHANGES["addresses"]).run()
    on.run()
    assert (disturbed(on), on.job.status.move.phase, list(on.allocations)) == (True, "preparing", [OLD, NEW])
    on.told("exited", OLD, code=0).run()
    assert (on.job.status.move.reason, NEW in on.allocations) == ("the old instance ended first", False)


def test_a_job_that_has_not_started_leaves_a_drained_node_immediately():
    on = stage()
    on.run()
    drain(on, on.job.status.node).settle()
    assert (on.effects["start/1/1"].code, on.effects["start/1/2"].target) == ("cancelled", "node-b")


def test_a_job_that_releases_an_unstarted_claim_uses_up_the_attempt():
    """The attempt names a launched node, so the next launch would otherwise get the drained node's name."""
    on = stage(peers={"db": []})
    on.settle()
    drain(on, "node-a").settle()
    assert (on.job.status.node, on.job.status.instance_id) == ("node-b", NEW)


@pytest.mark.parametrize(
    ("force", "labels", "evicted"), [(False, {}, False), (True, {DRAIN_LABEL: "d-1"}, False), (True, {}, True)]
)
def test_only_an_operators_forced_migration_evicts_a_run_to_completion_job(force, labels, evicted):
    on = service(runToCompletion=True).migrate(force=force, reason="r")
    on.migrations[0] = replace(on.migrations[0], labels=labels)
    on.run()
    assert (on.job.status.move.phase, disturbed(on)) == ("aborted", evicted)


@pytest.mark.parametrize("cause", ["engineRestarted", "nodeShutdown"])
def test_a_run_to_completion_job_with_drop_is_never_repeated(cause):
    on = service(runToCompletion=True, requirements={"onRuntimeFailure": "drop"}).ended(code=0, cause=cause)
    assert (on.job.status.phase, "start/1/2" in on.effects) == ("dropped", False)


def test_a_successful_run_binds_its_volume_even_if_it_was_never_ready():
    on = stage(image="app", container={"volumes": {"/data": "data"}})
    on.node("node-a", labels={"rmctl/driver.container": ("1", "system")})
    on.run()
    on.answer("start/1/1", "applied").ended(code=0)
    assert on.job.status.data_node == "node-a"


def test_an_update_that_fits_nowhere_leaves_the_old_instance_running():
    on = service().spec(requirements={"requiredCapacity": 10, "onRuntimeFailure": "avoidSpare"})
    on.settle()
    assert (disturbed(on), waits(on), is_serving(on.job)) == (False, "NoFit", True)
    on.node("node-c", vcpu=16).run()
    assert disturbed(on)


def test_an_update_waits_for_its_secret():
    on = service().spec(command=["other"])
    on.missing_secret = "secret s has no key k"
    on.run()
    assert (disturbed(on), waits(on)) == (False, "NoSecret")


@pytest.mark.parametrize(("fingerprint", "stops"), [("older", True), (None, False)])
def test_an_update_may_take_the_port_of_an_entry_that_is_being_updated_too(fingerprint, stops):
    needs = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "requiredHostPorts": ["81/tcp"]}
    on = service("node-a").sibling("ch.primary.db", on="node-a", requirements=needs)
    on.peer("ch.primary.db", **({"run_fingerprint": fingerprint} if fingerprint else {}))
    on.spec(requirements=needs).run()
    assert disturbed(on) == stops


@pytest.fixture
def replacing() -> Stage:
    on = service(migrationStrategy="overlap").peer(PEER, ready=False).spec(command=["other"])
    on.run()
    return on


def test_an_update_with_overlap_stops_the_old_instance_once_the_new_one_is_ready(replacing):
    on, start = replacing, replacing.effects["start/1/2"]
    assert (start.target, start.request["spec"]["command"]) == ("node-b", ["other"])
    assert (disturbed(on), permit(on), waits(on), is_serving(on.job), on.slots) == (
        False,
        "update",
        "Replacing",
        True,
        {},
    )
    on.answer("start/1/2", "applied").told("ready", NEW).run()
    assert (disturbed(on), permit(on), waits(on), on.said()[0]) == (True, None, None, "True")
    on.told("exited", OLD, code=0).settle()
    assert (on.job.status.move, list(on.allocations), on.job.status.restarts.moved) == (None, [NEW], 0)


def test_an_update_with_overlap_that_fails_leaves_the_old_instance_and_is_not_repeated(replacing):
    on = replacing
    on.answer("start/1/2", "applied").told("exited", NEW, code=3, ran_seconds=2).settle()
    on.after(3600).settle()
    assert (disturbed(on), permit(on), list(on.allocations), is_serving(on.job)) == (False, None, [OLD], True)
    assert on.said("Stalled") == ("True", "ReplacementFailed", "the new instance ended: exit 3")
    on.spec(command=["fixed"]).run()
    assert on.effects["start/1/3"].request["spec"]["command"] == ["fixed"]


def test_an_undo_during_an_update_with_overlap_stops_only_the_new_instance(replacing):
    on = replacing.answer("start/1/2", "applied").told("running", NEW)
    on.spec(command=["run", "${job.db.address}"]).run()
    assert (disturbed(on), "stop/1/2" in on.effects, permit(on), on.said()[0]) == (False, True, None, "True")


def test_an_update_with_overlap_stops_first_if_no_other_node_fits():
    on = service("node-a", migrationStrategy="overlap").spec(command=["other"])
    on.run()
    assert (disturbed(on), on.job.status.move) == (True, None)
