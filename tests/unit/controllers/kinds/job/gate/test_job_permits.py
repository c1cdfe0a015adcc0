"""Disruption permits: a job takes one before it is disrupted, and holds it until it is ready again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.job import Deferral
from rmctl.resources.names import Ref
from tests.support.job_stage import START, JobStage, complete_start, stage

OLD, NEW = "u-1.1.1", "u-1.1.2"
PEER = "ch.primary.web-2"
CHANGES = {
    "update": {"command": ["other"]},
    "reload": {"files": {"a": {"digest": "2", "bytes": 1}}},
    "addresses": {"peers": {"db": [{"job": "ch/primary/db", "address": "new"}]}},
}


def service(*nodes: str, **spec) -> JobStage:
    return stage(
        *nodes,
        command=["run", "${job.db.address}"],
        reloadSignal="HUP",
        files={"a": {"digest": "1", "bytes": 1}},
        peers={"db": [{"job": "ch/primary/db", "address": "old"}]},
        **spec,
    ).up()


def disturbed(env: JobStage) -> bool:
    return any(key.startswith(("stop/1/1", "files/1/1/")) for key in env.effects)


def permit(env: JobStage) -> str | None:
    return env.job.status.disruption and env.job.status.disruption.cause


def waits(env: JobStage) -> str | None:
    return env.job.status.deferred and env.job.status.deferred.reason


def drain(env: JobStage, node: str, *, force: bool = False) -> JobStage:
    spec = DrainSpec(node=node, force=force, reason="maintenance")
    status = DrainStatus(phase="migrating", started=env.now, ends_at=env.now + 90, force=force)
    env.drains[node] = Drain(Ref("drain", node), "d-1", 1, 1, spec, status, {})
    env.fleet.put_node(replace(env.fleet.node(node), no_schedule=("draining",)))
    return env


@pytest.mark.parametrize("cause", CHANGES)
def test_every_change_waits_for_the_permit_of_a_peer(cause):
    env = service().peer(PEER, permit="move")
    env.spec(**CHANGES[cause]).settle()
    assert (disturbed(env), permit(env), waits(env), is_serving(env.job)) == (False, None, "Busy", True)
    assert env.condition_tuple()[:2] == ("False", "Busy")
    env.peer(PEER).run()
    assert (disturbed(env), permit(env)) == (True, cause)


@pytest.mark.parametrize("cause", CHANGES)
def test_run_to_completion_job_is_not_disrupted_by_changes(cause):
    env = service(runToCompletion=True)
    env.spec(**CHANGES[cause]).settle()
    assert (disturbed(env), waits(env), env.condition_tuple()[0]) == (False, "RunningToCompletion", "True")


def test_a_run_to_completion_job_gets_its_update_after_the_run():
    env = service(runToCompletion=True).spec(command=["other"])
    env.run()
    env.ended(code=0)
    assert (env.job.status.last_exit.code, env.effects["start/2/1"].request["spec"]["command"]) == (0, ["other"])


def test_a_cron_run_that_ends_with_an_update_waiting_is_not_repeated():
    env = stage(schedule={"cron": "0 3 * * *"})
    env.run()
    env.spec(restartedAt=rfc3339(env.now)).run()
    complete_start(env).spec(command=["other"]).run()
    env.ended(code=0)
    assert (env.job.status.phase, [run.outcome for run in env.job.status.schedule.runs]) == ("scheduled", ["succeeded"])


@pytest.mark.parametrize(("end", "held"), [("ready", False), ("exited", False), ("running", True)])
def test_the_permit_ends_when_the_new_instance_is_ready_or_has_failed(end, held):
    env = service().spec(command=["other"])
    env.run()
    env.report("exited", OLD, code=0).run()
    assert permit(env) == "update"
    env.respond("start/2/1", "applied").report(end, code=1).run()
    assert (permit(env) is not None) == held


def test_a_permit_expires():
    env = service().spec(command=["other"])
    assert env.run().requeue_after == 600
    env.after(600).run()
    assert permit(env) is None


def test_a_reload_holds_its_permit_until_the_probe_could_have_failed():
    env = service(readiness={"exec": ["true"], "periodSeconds": 3, "failures": 2}).spec(**CHANGES["reload"])
    env.run()
    assert env.respond("files/1/1/2", "applied").run().requeue_after == 7
    assert permit(env) == "reload"
    env.after(7).run()
    assert (permit(env), env.condition_tuple()[0]) == (None, "True")


def test_new_addresses_in_a_file_need_no_permit():
    lists = {"a": {"digest": "1", "bytes": 1, "fill": True}}
    env = stage(reloadSignal="HUP", files=lists, peers={"db": [{"job": "ch/primary/db", "address": "old"}]}).up()
    env.peer(PEER, ready=False, permit="reload").spec(**CHANGES["addresses"]).run()
    assert (env.effects["files/1/1/2"].kind, permit(env)) == ("WriteFiles", None)


def test_releasing_a_permit_enqueues_one_of_each_set_of_equivalent_waiters():
    env = service().spec(command=["other"])
    env.run()
    busy = Deferral(cause="update", reason="Busy", message="")
    env.peer(PEER, deferred=busy).peer("ch.primary.web-3", deferred=busy).peer("ch.backup.web", deferred=busy)
    env.report("exited", OLD, code=0).run()
    assert env.run().enqueue == ()
    enqueued = env.respond("start/2/1", "applied").report("ready").run().enqueue
    assert [ref.name for ref in enqueued] == [PEER, "ch.backup.web"]


@pytest.mark.parametrize(("of_owner", "reason"), [(True, "LastReady"), (False, None)])
def test_only_a_single_job_restart_may_disrupt_the_last_ready_job(of_owner, reason):
    env = service().peer(PEER, ready=False)
    env.owner_restarted_at = START if of_owner else None
    env.spec(restartedAt=rfc3339(START)).run()
    assert (waits(env), disturbed(env)) == (reason, reason is None)


def test_stop_now_ends_a_run_to_completion_job_and_warns_that_none_is_left():
    env = service(runToCompletion=True).peer(PEER, ready=False)
    env.spec(active=False, restartedAt=rfc3339(START)).run()
    warnings = [event.message for event in env.events if event.type == "LastReadyDisrupted"]
    assert (disturbed(env), permit(env)) == (True, "stop")
    assert warnings == ["ch/primary/web is being stopped, and no other job in its entry is ready"]


def test_a_forced_drain_ends_the_wait_of_a_job_that_became_ready_during_its_move():
    env = stage("node-a", "node-b", migrationStrategy="overlap").up().report("ready", ready=False).migrate()
    env.run()
    env.report("ready", "u-1.1.1", ready=True).peer(permit="update")
    drain(env, "node-a", force=True).respond("start/1/2", "applied").report("ready", "u-1.1.2").run()
    assert (env.job.status.move.phase, waits(env)) == ("startingTarget", "Busy")
    env.after(61).run()
    assert env.job.status.move.phase == "stoppingSource"


def test_a_forced_drain_stops_waiting_for_permits_in_the_last_third_of_its_timeout():
    env = drain(service().peer(PEER, permit="move"), "node-a", force=True).migrate(force=True, reason="r")
    env.run()
    env.respond("prepare/1/2", "applied").report("prepared", NEW).after(59).run()
    assert (waits(env), env.run().requeue_after) == ("Busy", 1)
    env.after(1).run()
    assert (disturbed(env), env.job.status.disruption.exempt) == (True, True)


def test_job_that_is_drained_and_updated_restarts_once_on_another_node():
    env = drain(service(), "node-a").migrate().spec(command=["other"])
    env.run()
    env.report("exited", OLD, code=0).settle()
    starts = [(key, effect.target) for key, effect in env.effects.items() if key.startswith(("start", "prepare"))]
    assert starts == [("start/1/1", "node-a"), ("start/2/1", "node-b")]


def test_an_address_restart_does_not_release_the_target_of_a_move_that_is_waiting():
    env = service().migrate(strategy="overlap")
    env.state("node-b", machine="m5.large of aws").run()
    env.spec(**CHANGES["addresses"]).run()
    env.run()
    assert (disturbed(env), env.job.status.move.phase, list(env.allocations)) == (True, "preparing", [OLD, NEW])
    env.report("exited", OLD, code=0).run()
    assert (env.job.status.move.reason, NEW in env.allocations) == ("the old instance ended first", False)


def test_a_job_that_has_not_started_leaves_a_drained_node_immediately():
    env = stage()
    env.run()
    drain(env, env.job.status.node).settle()
    assert (env.effects["start/1/1"].code, env.effects["start/1/2"].target) == ("cancelled", "node-b")


def test_a_job_that_releases_an_unstarted_claim_uses_up_the_attempt():
    """The attempt names a launched node, so the next launch would otherwise get the drained node's name."""
    env = stage(peers={"db": []})
    env.settle()
    drain(env, "node-a").settle()
    assert (env.job.status.node, env.job.status.instance_id) == ("node-b", NEW)


@pytest.mark.parametrize(
    ("force", "labels", "evicted"), [(False, {}, False), (True, {DRAIN_LABEL: "d-1"}, False), (True, {}, True)]
)
def test_only_an_operators_forced_migration_evicts_a_run_to_completion_job(force, labels, evicted):
    env = service(runToCompletion=True).migrate(force=force, reason="r")
    env.migrations[0] = replace(env.migrations[0], labels=labels)
    env.run()
    assert (env.job.status.move.phase, disturbed(env)) == ("aborted", evicted)


@pytest.mark.parametrize("cause", ["engineRestarted", "nodeShutdown"])
def test_a_run_to_completion_job_with_drop_is_never_repeated(cause):
    env = service(runToCompletion=True, requirements={"onRuntimeFailure": "drop"}).ended(code=0, cause=cause)
    assert (env.job.status.phase, "start/1/2" in env.effects) == ("dropped", False)


def test_a_successful_run_binds_its_volume_even_if_it_was_never_ready():
    env = stage(image="app", container={"volumes": {"/data": "data"}})
    env.node("node-a", labels={"rmctl/driver.container": ("1", "system")})
    env.run()
    env.respond("start/1/1", "applied").ended(code=0)
    assert env.job.status.data_node == "node-a"


def test_an_update_that_fits_nowhere_leaves_the_old_instance_running():
    env = service().spec(requirements={"requiredCapacity": 10, "onRuntimeFailure": "avoidSpare"})
    env.settle()
    assert (disturbed(env), waits(env), is_serving(env.job)) == (False, "NoFit", True)
    env.node("node-c", vcpu=16).run()
    assert disturbed(env)


def test_an_update_waits_for_its_secret():
    env = service().spec(command=["other"])
    env.missing_secret = "secret s has no key k"
    env.run()
    assert (disturbed(env), waits(env)) == (False, "NoSecret")


PREPARED = {"observed_generation": 1, "deferred": Deferral(cause="update", reason="Busy", message="")}


@pytest.mark.parametrize(
    ("status", "reason"),
    [({"run_fingerprint": "older", **PREPARED}, None), ({"run_fingerprint": "older"}, "Busy"), ({}, "NoFit")],
)
def test_an_update_may_take_the_port_of_an_entry_whose_own_update_is_prepared(status, reason):
    needs = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "requiredHostPorts": ["81/tcp"]}
    env = service("node-a").sibling("ch.primary.db", on="node-a", requirements=needs)
    env.peer("ch.primary.db", **status)
    env.spec(requirements=needs).run()
    assert (disturbed(env), waits(env)) == (reason is None, reason)


@pytest.fixture
def replacing() -> JobStage:
    env = service(migrationStrategy="overlap").peer(PEER, ready=False).spec(command=["other"])
    env.run()
    return env


def test_an_update_with_overlap_stops_the_old_instance_once_the_new_one_is_ready(replacing):
    env, start = replacing, replacing.effects["start/1/2"]
    assert (start.target, start.request["spec"]["command"]) == ("node-b", ["other"])
    assert (disturbed(env), permit(env), waits(env), is_serving(env.job), env.slots) == (
        False,
        "update",
        "Replacing",
        True,
        {},
    )
    env.respond("start/1/2", "applied").report("ready", NEW).run()
    assert (disturbed(env), permit(env), waits(env), env.condition_tuple()[0]) == (True, None, None, "True")
    env.report("exited", OLD, code=0).settle()
    assert (env.job.status.move, list(env.allocations), env.job.status.restarts.moved) == (None, [NEW], 0)


def test_an_update_with_overlap_that_fails_leaves_the_old_instance_and_is_not_repeated(replacing):
    env = replacing
    env.respond("start/1/2", "applied").report("exited", NEW, code=3, ran_seconds=2).settle()
    env.after(3600).settle()
    assert (disturbed(env), permit(env), list(env.allocations), is_serving(env.job)) == (False, None, [OLD], True)
    assert env.condition_tuple("Stalled") == ("True", "ReplacementFailed", "the new instance ended: exit 3")
    env.spec(command=["fixed"]).run()
    assert env.effects["start/1/3"].request["spec"]["command"] == ["fixed"]


def test_an_undo_during_an_update_with_overlap_stops_only_the_new_instance(replacing):
    env = replacing.respond("start/1/2", "applied").report("running", NEW)
    env.spec(command=["run", "${job.db.address}"]).run()
    assert (disturbed(env), "stop/1/2" in env.effects, permit(env), env.condition_tuple()[0]) == (
        False,
        True,
        None,
        "True",
    )


def test_an_update_with_overlap_stops_first_if_no_other_node_fits():
    env = service("node-a", migrationStrategy="overlap").spec(command=["other"])
    env.run()
    assert (disturbed(env), env.job.status.move) == (True, None)
