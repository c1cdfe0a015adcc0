"""An instance on a lost node ends only by evidence, by a replacement, or at a stated deadline."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.api.http.operations.job_control import control_job
from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.controllers.providers.agent_commands import CheckProgram, StopJob
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.kinds.pool import Disconnect
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import NO_PROGRAM, Applied, Deferred
from rmctl.resources.version import VERSION
from rmctl.store import resources
from tests.support.array_fleet import ARRAY, array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.disruptions import alive, protect, variants, waits_for
from tests.support.elastic_fleet import DRIVERS, ref_of

pytestmark = pytest.mark.slow
JOB = "job/b/primary/j"
DROP = {"onRuntimeFailure": "drop"}
ONCE = {"runToCompletion": True, "requirements": DROP}
REPLACE = {"onDisconnect": "replace"}
NEW = {"env": {"V": "2"}}
YEARLY = {"schedule": {"cron": "0 3 1 7 *"}}


@pytest.fixture
def fleet(tmp_path, clouds):
    with array_fleet(tmp_path, clouds) as instance:
        instance.apply("pool/local", a_pool())
        instance.join("a")
        instance.hold_tasks()
        yield instance


def apply(fleet, name="b", **entry):
    fleet.apply(f"bundle/{name}", a_bundle(a_job_entry("j", **entry)))
    fleet.advance(1)


def start(fleet, **entry):
    apply(fleet, **entry)
    if "schedule" in entry:
        fleet.request(JOB, "restartedAt")
    assert phase(fleet) == "running"


def lose(fleet, node="a"):
    agent = fleet.agents[node]
    fleet.disconnect(node)
    fleet.advance(75, step=15)
    assert fleet.get(f"node/{node}").status.phase == "lost"
    return agent


def come_back(fleet, agent):
    fleet.reconnect(agent)
    fleet.advance(10, step=5)


def phase(fleet, name=JOB):
    return fleet.get(name).status.phase


def respond(agent, kind, response):
    execute = agent.execute
    agent.execute = lambda command: response(command) if isinstance(command, kind) else execute(command)


def declare_lost(fleet):
    annotations = {LOST_ANNOTATION: rfc3339(fleet.clock.time)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of("node/a")), annotations=annotations))


# Updates


@variants(
    ("entry", "change", "reason"),
    ({"node": "a"}, NEW, "Protected"),
    ({}, {"requirements": {"requiredCapacity": 64}}, "NoFit"),
    ({}, {"secretEnv": {"KEY": {"secret": "none", "key": "key"}}}, "NoSecret"),
    ({}, YEARLY | NEW, "Protected"),
    ({"runToCompletion": True}, NEW, "RunningToCompletion"),
    (ONCE, NEW, "RunningToCompletion"),
    (YEARLY, NEW, "RunningToCompletion"),
)
def test_a_waiting_update_still_waits_after_the_node_has_returned(fleet, entry, change, reason):
    start(fleet, **entry)
    protect(fleet, JOB)
    before = alive(fleet)
    apply(fleet, **entry | change)
    come_back(fleet, lose(fleet))
    assert alive(fleet) == before
    assert waits_for(fleet, JOB) == reason


def test_a_lost_instance_is_not_replaced_by_a_program_that_is_missing(fleet):
    start(fleet)
    fleet.join("b")
    for agent in list(fleet.agents.values()):
        agent.inventory = replace(agent.inventory, drivers=(Driver("process", VERSION), *DRIVERS[1:]))
        respond(agent, CheckProgram, lambda _: Deferred("missing: No such file", 30.0, code=NO_PROGRAM))
        fleet.reconnect(agent)
    apply(fleet, command=["missing"])
    come_back(fleet, lose(fleet))
    assert {each.spec.command[0] for agent in fleet.agents.values() for each in agent.starts} == {"sleep"}
    assert len(alive(fleet)) == 1


@pytest.mark.parametrize(("protected_seconds", "env"), [(40, NEW["env"]), (3600, {})])
@variants("is_late", False, True)
def test_an_update_that_fits_elsewhere_replaces_the_lost_instance_unless_it_is_protected(
    fleet, is_late, protected_seconds, env
):
    start(fleet)
    protect(fleet, JOB, protected_seconds)
    apply(fleet, **NEW)
    steps = [lambda: fleet.join("b"), lambda: lose(fleet)]
    for step in reversed(steps) if is_late else steps:
        step()
    fleet.advance(1)
    assert [each.spec.env for each in fleet.agents["b"].starts] == [env]


@variants("has_other_node", False, True)
def test_the_restart_delay_after_an_earlier_crash_ends_no_instance(fleet, has_other_node):
    start(fleet)
    fleet.exit(JOB, 1)
    fleet.advance(10, step=5)
    before = alive(fleet)
    if has_other_node:
        fleet.join("b")
    come_back(fleet, lose(fleet))
    assert (alive(fleet) != before) == has_other_node
    assert phase(fleet) == "running"


# Work that ends by itself


@variants("entry", ONCE, {"runToCompletion": True}, {"timeLimitSeconds": 9999, "requirements": DROP}, YEARLY | ONCE)
def test_a_run_is_adopted_and_its_real_exit_counts(fleet, entry):
    start(fleet, **entry)
    before = alive(fleet)
    come_back(fleet, lose(fleet))
    assert alive(fleet) == before
    agent = lose(fleet)
    agent.report(*before.values(), state="exited", code=0, cause="exited")
    come_back(fleet, agent)
    status = fleet.get(JOB).status
    assert (status.last_exit.cause, status.last_exit.code, status.verdict) == ("exited", 0, None)
    assert len(agent.starts) == 1


@variants(
    ("disconnect", "entry", "seconds"),
    ({}, {}, 1800),
    ({"giveUpSeconds": 300}, {}, 300),
    ({}, {"timeLimitSeconds": 200, "stopGraceSeconds": 30}, 1800),
)
def test_a_run_fails_for_good_at_the_deadline_that_it_states(fleet, disconnect, entry, seconds):
    fleet.apply("pool/local", {"disconnect": disconnect})
    start(fleet, **ONCE, **entry)
    deadline = fleet.clock.time + seconds
    agent = lose(fleet)
    assert fleet.condition(JOB) == (
        "NodeSilent",
        (
            f"is running on a, which is lost; waiting until {rfc3339(int(deadline))} for it to return. "
            "Restart its agent, or give up now with `rmctl node lost a`"
        ),
    )
    fleet.advance(deadline - 1 - fleet.clock.time, step=9999)
    assert phase(fleet) == "running"
    fleet.advance(2)
    assert phase(fleet) == "dropped"
    come_back(fleet, agent)
    assert (phase(fleet), fleet.get(JOB).status.last_exit.cause) == ("dropped", "nodeLost")
    assert alive(fleet) == {}


def test_only_a_longer_lost_timeout_moves_the_default_deadline():
    pools = ({}, {"lostSeconds": 30}, {"lostSeconds": 3600}, {"lostSeconds": 30, "giveUpSeconds": 90})
    assert [Disconnect.model_validate(each).give_up_after_seconds for each in pools] == [1800, 1800, 3600, 90]
    with pytest.raises(ValueError, match="must be at least lostSeconds"):
        Disconnect.model_validate({"giveUpSeconds": 59})


def test_a_server_that_was_down_at_the_deadline_lets_the_agent_reconnect(fleet):
    start(fleet, **ONCE)
    before, agent = alive(fleet), lose(fleet)
    fleet.clock.time += 3600
    fleet.restart_server()
    fleet.advance(10, step=5)
    come_back(fleet, agent)
    assert alive(fleet) == before


@variants("entry", ONCE, {"tasks": 1, "requirements": DROP})
@pytest.mark.parametrize("action", ["cancel", "node lost", "delete"])
def test_a_user_ends_the_wait_immediately(fleet, action, entry):
    start(fleet, **entry)
    lose(fleet)
    if action == "cancel":
        fleet.write(lambda tx: control_job(tx, ref_of(JOB), Control(action="cancel"), "ana"))
    elif action == "delete":
        fleet.delete("bundle/b")
    else:
        declare_lost(fleet)
    fleet.advance(2)
    assert [job.status.phase for job in fleet.list("job")] == ([] if action == "delete" else ["dropped"])


@variants("entry", {}, ONCE | {"requeue": True}, YEARLY | REPLACE, {"tasks": 1} | REPLACE)
def test_work_that_runs_again_is_replaced_once_the_node_is_lost(fleet, entry):
    start(fleet, **entry)
    fleet.join("b")
    lose(fleet)
    assert len(fleet.agents["b"].starts) == 1


@variants("requirements", DROP, {})
def test_no_cron_run_overlaps_one_on_a_lost_node_until_that_is_given_up(fleet, requirements):
    fleet.advance(601 - fleet.clock.time % 600, step=600)
    start(fleet, schedule={"cron": "*/10 * * * *"}, requirements=requirements)
    fleet.join("b")
    lose(fleet)
    fleet.advance(1500, step=250)
    assert (len(fleet.agents["b"].starts), fleet.get(JOB).status.schedule.run.skipped) == (0, 2)
    fleet.advance(1000, step=250)
    assert len(fleet.agents["b"].starts) == 1


@pytest.mark.parametrize(("overlap", "entry"), [("skip", REPLACE), ("replace", {})])
def test_a_cron_run_that_may_overlap_is_given_up_when_the_next_one_has_a_node(fleet, overlap, entry):
    fleet.advance(601 - fleet.clock.time % 600, step=600)
    start(fleet, schedule={"cron": "*/10 * * * *", "overlap": overlap}, requirements=DROP, **entry)
    fleet.join("b")
    lose(fleet)
    assert fleet.get(JOB).status.schedule.runs == ()
    fleet.advance(530, step=530)
    assert [(run.outcome, run.detail) for run in fleet.get(JOB).status.schedule.runs] == [("failed", "lost with a")]
    assert len(fleet.agents["b"].starts) == 1


@variants("requirements", DROP, {})
def test_a_cron_run_is_replaced_only_once_its_successor_fits(fleet, requirements):
    fleet.advance(601 - fleet.clock.time % 600, step=600)
    start(fleet, schedule={"cron": "*/10 * * * *", "overlap": "replace"}, requirements=requirements)
    lose(fleet)
    fleet.advance(530, step=530)
    assert fleet.get(JOB).status.schedule.runs == ()
    fleet.join("b")
    fleet.advance(30, step=30)
    assert len(fleet.get(JOB).status.schedule.runs) == 1
    assert len(fleet.agents["b"].starts) == 1


@variants("entry", {}, {"tasks": 1})
def test_a_success_within_the_time_limit_counts_after_that_limit(fleet, entry):
    start(fleet, timeLimitSeconds=40, requirements=DROP, **entry)
    agent = lose(fleet)
    fleet.advance(400, step=100)
    if entry:
        agent.run(*agent.slots.values(), 0)
    else:
        agent.report(*agent.instances, state="exited", code=0, cause="exited")
    come_back(fleet, agent)
    assert phase(fleet) == "completed"


@variants(
    ("requirements", "protected_seconds", "absent_seconds", "expected"),
    (DROP, 9999, 1700, "running"),
    (DROP, 9999, 1730, "dropped"),
    (DROP, 300, 400, "dropped"),
    (DROP, None, 1, "dropped"),
    ({"maxRestartsPerHour": 0}, 9999, 1700, "running"),
)
def test_a_service_without_restarts_is_awaited_while_it_is_protected(
    fleet, requirements, protected_seconds, absent_seconds, expected
):
    start(fleet, requirements=requirements)
    protect(fleet, JOB, protected_seconds)
    agent = lose(fleet)
    fleet.advance(absent_seconds, step=600)
    come_back(fleet, agent)
    assert phase(fleet) == expected
    assert len(agent.starts) == 1


@pytest.mark.parametrize("requirements", [DROP, {}])
def test_a_cron_run_that_fits_nowhere_else_outlasts_its_next_time(fleet, requirements):
    start(fleet, schedule={"cron": "* * * * *"}, requirements=requirements)
    before, agent = alive(fleet), lose(fleet)
    fleet.advance(60, step=30)
    come_back(fleet, agent)
    assert alive(fleet) == before


def test_a_gang_keeps_all_its_ranks_until_the_deadline(fleet):
    fleet.join("b")
    apply(fleet, count=2, gang=True, requirements=DROP | {"requiredCapacity": 2})
    before = alive(fleet)
    assert len(before) == 2
    come_back(fleet, lose(fleet))
    assert alive(fleet) == before
    lose(fleet)
    fleet.advance(1800, step=900)
    assert alive(fleet) == {}


@pytest.mark.parametrize("requirements", [DROP, {}])
def test_the_tasks_of_an_array_keep_their_results_and_processes(fleet, requirements):
    fleet.submit(2, requirements=requirements)
    agent = lose(fleet)
    agent.run(next(iter(agent.slots.values())), 0)
    come_back(fleet, agent)
    fleet.finish(1)
    assert fleet.starts == {0: 1, 1: 1}
    assert phase(fleet, ARRAY) == "completed"


@variants("capacity", "a new node", "a free slot")
def test_a_lost_task_runs_again_as_soon_as_there_is_capacity(fleet, capacity):
    fleet.submit(2, requirements={"requiredCapacity": 2}, **REPLACE)
    fleet.join("b")
    lose(fleet)
    if capacity == "a new node":
        fleet.join("c")
    else:
        fleet.finish(1)
    fleet.advance(1)
    assert fleet.starts == {0: 2, 1: 1}


def test_a_task_without_retries_fails_at_the_deadline(fleet):
    fleet.submit(1, requirements=DROP)
    fleet.join("b")
    deadline = rfc3339(int(fleet.clock.time + 1800))
    agent = lose(fleet)
    assert f"waiting until {deadline} for it to return" in fleet.condition(ARRAY)[1]
    fleet.advance(1730, step=1730)
    come_back(fleet, agent)
    assert fleet.results() == [("failed", 1, "Lost")]
    assert agent.slots == {}


# The node


@variants("exits", True, False)
def test_an_instance_that_was_given_up_gets_its_grace_before_its_capacity_is_reused(fleet, exits):
    start(fleet, **ONCE, stopGraceSeconds=100)
    agent, stops = lose(fleet), []
    declare_lost(fleet)
    apply(fleet, "next", requirements={"requiredCapacity": 2})
    respond(agent, StopJob, lambda stop: stops.append(stop) or Applied(stop.instance))
    fleet.reconnect(agent)
    fleet.advance(99, step=33)
    assert [stop.grace_seconds for stop in stops] == [None]
    assert len(agent.starts) == 1
    if exits:
        agent.report(stops[0].instance, state="exited", code=0, cause="stopped")
    fleet.advance(1 if exits else 30, step=10)
    assert len(agent.starts) == 2


def test_each_silent_node_gets_one_full_timeout_when_a_mass_failure_ends(fleet):
    fleet.join("b")
    fleet.join("c")
    agent = fleet.agents["c"]
    for node in "abc":
        fleet.disconnect(node)
    fleet.advance(90, step=15)
    fleet.reconnect(agent)
    fleet.advance(55, step=5)
    assert phase(fleet, "node/a") == "silent"
    fleet.advance(10, step=5)
    assert phase(fleet, "node/a") == "lost"


def test_a_flapping_node_does_not_renew_the_timeout_of_the_others(fleet):
    fleet.join("b")
    fleet.join("c")
    agent = fleet.agents["c"]
    fleet.disconnect("a")
    fleet.disconnect("b")
    for _ in range(2):
        fleet.disconnect("c")
        fleet.advance(90, step=15)
        assert phase(fleet, "node/a") == "silent"
        come_back(fleet, agent)
    assert phase(fleet, "node/a") == "lost"


def test_a_forced_drain_does_not_claim_to_have_stopped_a_job_on_a_silent_node(fleet):
    start(fleet)
    fleet.disconnect("a")
    fleet.advance(15, step=15)
    fleet.write(lambda tx: drains.request(tx, "a", {"force": True, "reason": "fire", "timeoutMs": 0}))
    assert [job.reason for job in fleet.get("drain/a").status.jobs] == [
        (
            "was told to stop while its node was not responding, and may run until the node returns; "
            "it will restart elsewhere without penalty"
        )
    ]


# What happens elsewhere meanwhile


def start_client(fleet):
    """The client is pinned to the node that will be lost."""
    fleet.join("b")
    apply(fleet, "db", node="b", requirements={"requiredHostPorts": ["5432/tcp"]})
    start(fleet, node="a", env={"DB": "${job.db/j.port}"})


def test_an_adopted_instance_restarts_for_an_address_that_has_changed(fleet):
    start_client(fleet)
    agent = lose(fleet)
    apply(fleet, "db", node="b", requirements={"requiredHostPorts": ["5433/tcp"]})
    come_back(fleet, agent)
    assert [each.spec.env["DB"] for each in agent.starts] == ["5432", "5433"]


def test_the_protection_of_a_lost_instance_holds_back_the_move_of_its_database(fleet):
    start_client(fleet)
    fleet.join("c")
    protect(fleet, JOB)
    lose(fleet)
    apply(fleet, "db", node="c", requirements={"requiredHostPorts": ["5432/tcp"]})
    assert waits_for(fleet, "job/db/primary/j") == "Protected"


def test_a_success_that_is_reported_after_the_deadline_still_completes_the_job(fleet):
    start(fleet, **ONCE)
    instance, agent = fleet.get(JOB).status.instance_id, lose(fleet)
    fleet.advance(1800, step=600)
    agent.report(instance, state="exited", code=0, cause="exited")
    come_back(fleet, agent)
    assert (phase(fleet), fleet.get(JOB).status.verdict) == ("completed", None)
    assert fleet.condition("bundle/b")[0] == "Completed"
