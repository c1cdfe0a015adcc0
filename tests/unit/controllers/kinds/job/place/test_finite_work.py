"""Finite work runs once, and a service comes back."""

from __future__ import annotations

import pytest

from rmctl.api.http.problems import Problem
from rmctl.controllers.fleet import drains, interruptions
from rmctl.resources.instants import rfc3339
from tests.support.api_user import ApiUser
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.disruptions import variants

BUNDLE, JOB, WEB = "bundle/b", "job/b/primary/j", "job/b/primary/web"
SMALL = {"requiredCapacity": 0.1}
PROBE = {"readiness": {"exec": ["true"]}}
PORT = {"requiredHostPorts": ["8080/tcp"]}
YEARLY = {"schedule": {"cron": "0 3 1 7 *"}}
LIMITED = {"timeLimitSeconds": 9999}
DROP = {"onRuntimeFailure": "drop"}
END = {"endDateTime": rfc3339(10**9)}
COMPOSE = {"image": "app:1", "stopGraceSeconds": 10, "requirements": {"essential": False}}


@pytest.fixture
def fleet(tmp_path, clouds):
    with array_fleet(tmp_path, clouds) as instance:
        instance.apply("pool/local", a_pool())
        instance.join("a")
        instance.hold_tasks()
        yield instance


def entry(name="j", requirements=(), **fields):
    return a_job_entry(name, requirements=SMALL | dict(requirements), **fields)


def start(fleet, *others, bundle=(), **fields):
    fleet.apply(BUNDLE, a_bundle(entry(**fields), *others, **dict(bundle)))
    fleet.advance(1)
    if "schedule" in fields:
        fleet.request(JOB, "restartedAt")
    assert phase(fleet) == "running"


def await_from(fleet, bundle):
    """Start a plain job that a job of this bundle awaits."""
    if bundle == "b":
        start(fleet, entry("web", after={"j": "completed"}))
    else:
        start(fleet)
        fleet.apply(f"bundle/{bundle}", a_bundle(entry("web", after={"b/j": "completed"})))


def silence(fleet, seconds):
    fleet.join("b")
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(135, step=15)
    fleet.advance(seconds - 135, step=300)
    assert fleet.get("node/a").status.phase == "lost"
    return agent


def started_on_b(fleet):
    agent = fleet.agents["b"]
    return sorted(start.spec.job_name for start in agent.starts)


def phase(fleet, name=JOB):
    return fleet.get(name).status.phase


def reach_time_limit(fleet):
    status = fleet.get(JOB).status
    fleet.agents[status.node].report(status.instance_id, state="exited", signal=15, cause="timeLimit")
    fleet.advance(1)
    assert fleet.get(JOB).status.verdict.reason == "TimeLimit"


# Lost nodes


@pytest.mark.parametrize("kind", ["cron", "task", "limited", "fenced", "fenced task", "awaited", "awaited elsewhere"])
def test_finite_work_runs_once_across_ten_silent_minutes(fleet, kind):
    fields = {"cron": YEARLY, "task": {"tasks": 1}, "limited": LIMITED}
    fields |= {"fenced": LIMITED | {"onDisconnect": "stop"}, "fenced task": {"tasks": 1, "onDisconnect": "stop"}}
    if kind in fields:
        start(fleet, **fields[kind])
    else:
        await_from(fleet, "b" if kind == "awaited" else "other")
    agent = silence(fleet, 600)
    assert started_on_b(fleet) == []
    if "task" in kind:
        agent.run(*agent.slots.values(), 0)
    else:
        agent.report(*agent.instances, state="exited", code=0, cause="exited")
    fleet.reconnect(agent)
    fleet.advance(10, step=5)
    status = fleet.get(JOB).status
    if kind == "cron":
        assert [run.outcome for run in status.schedule.runs] == ["succeeded"]
    else:
        assert status.phase == "completed"
    assert "j" not in started_on_b(fleet)


@pytest.mark.parametrize(
    "fields",
    [
        PROBE,
        END,
        LIMITED | {"requeue": True},
        LIMITED | {"preemptible": True},
        YEARLY | {"onDisconnect": "replace"},
        {"tasks": {"total": 1, "retries": 1}},
    ],
)
def test_a_service_and_work_that_may_be_repeated_are_replaced_once_the_node_is_lost(fleet, fields):
    start(fleet, **fields)
    silence(fleet, 135)
    assert started_on_b(fleet) == ["j"]


@pytest.mark.parametrize(
    ("goal", "fields", "bundle", "expected"),
    [("ended", {}, {}, ["j"]), ("completed", END, {}, ["j"]), ("completed", {}, END, [])],
    ids=["awaited as ended", "channel with a follower", "step of a channel"],
)
def test_only_a_job_whose_exit_is_awaited_is_a_step(fleet, goal, fields, bundle, expected):
    start(fleet, entry("web", after={"j": goal}), bundle=bundle, **fields)
    silence(fleet, 135)
    assert started_on_b(fleet) == expected


@variants("fields", LIMITED, {"tasks": 1})
def test_a_longer_lost_seconds_does_not_shorten_the_wait_after_which_the_work_is_retried(fleet, fields):
    fleet.apply("pool/local", {"disconnect": {"lostSeconds": 120}})
    start(fleet, **fields)
    silence(fleet, 1780)
    assert started_on_b(fleet) == []
    fleet.advance(45, step=15)
    assert started_on_b(fleet) == ["j"]


@pytest.mark.parametrize("shares", ["node", "network"])
def test_a_service_does_not_wait_for_the_finite_work_beside_it(fleet, shares):
    if shares == "node":
        start(fleet, entry("web", coLocateWith=["j"]), **LIMITED)
    else:
        start(fleet, entry("web", image="app:1"), bundle={"network": "private"}, image="app:1", **LIMITED)
    silence(fleet, 200)
    assert (phase(fleet, WEB), fleet.get(WEB).status.node) == ("running", "b")


def force_drain(fleet):
    fleet.write(lambda tx: drains.request(tx, "a", {"force": True, "reason": "x", "timeoutMs": 0}))


def return_with_success(fleet, agent, instance):
    if agent.slots:
        agent.run(*agent.slots.values(), 0)
    else:
        agent.report(instance, state="exited", code=0, cause="exited")
    fleet.reconnect(agent)
    fleet.advance(20, step=5)


def has_succeeded(fleet):
    status = fleet.get(JOB).status
    if status.schedule is not None:
        return [run.outcome for run in status.schedule.runs] == ["succeeded"]
    return status.phase == "completed"


WORK = {"cron": YEARLY, "task": {"tasks": 1}, "limited": LIMITED, "drop": LIMITED | {"requirements": DROP}}


@pytest.mark.parametrize("silent_seconds", [0, 30], ids=["silence unnoticed", "known to be silent"])
@pytest.mark.parametrize("kind", WORK)
def test_an_eviction_that_is_not_delivered_does_not_repeat_finite_work(fleet, kind, silent_seconds):
    start(fleet, **WORK[kind])
    fleet.join("b")
    agent, instance = fleet.agents["a"], fleet.get(JOB).status.instance_id
    fleet.disconnect("a")
    fleet.advance(silent_seconds, step=15)
    force_drain(fleet)
    fleet.advance(300, step=30)
    assert (phase(fleet, "node/a"), started_on_b(fleet)) == ("lost", [])
    return_with_success(fleet, agent, instance)
    assert has_succeeded(fleet)
    assert (started_on_b(fleet), phase(fleet, "drain/a")) == ([], "done")


@pytest.mark.parametrize("silent_seconds", [0, 30], ids=["silence unnoticed", "known to be silent"])
@pytest.mark.parametrize("end", ["deadline", "return"])
def test_evicted_work_without_an_outcome_runs_again(fleet, end, silent_seconds):
    start(fleet, **LIMITED)
    fleet.join("b")
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(silent_seconds, step=15)
    force_drain(fleet)
    fleet.advance(120, step=30)
    if silent_seconds:
        assert [job.status for job in fleet.get("drain/a").status.jobs] == ["stuck"]
    if end == "return":
        fleet.reconnect(agent)
    fleet.advance(1800 if end == "deadline" else 30, step=300)
    assert started_on_b(fleet) == ["j"]


@pytest.mark.parametrize("kind", ["task", "limited"])
def test_a_spot_notice_for_a_silent_node_does_not_discard_a_success(fleet, kind):
    start(fleet, **WORK[kind])
    fleet.join("b")
    agent, instance = fleet.agents["a"], fleet.get(JOB).status.instance_id
    fleet.disconnect("a")
    fleet.advance(20, step=10)
    notice = {"kind": "spot-interruption", "deadline": rfc3339(fleet.clock.time + 20)}
    fleet.write(lambda tx: interruptions.record(tx, "a", notice))
    fleet.advance(15, step=5)
    return_with_success(fleet, agent, instance)
    assert (phase(fleet), started_on_b(fleet)) == ("completed", [])


@pytest.mark.parametrize("requirements", [DROP, {}], ids=["drop", "restart"])
def test_a_migration_whose_peers_have_left_completes_when_its_node_returns(fleet, requirements):
    def apply(version):
        step = entry(image=f"app:{version}", requirements=requirements)
        web = entry("web", image=f"app:{version}", after={"j": "completed"})
        fleet.apply(BUNDLE, a_bundle(entry("db", image="db:1"), step, web, network="private"))
        fleet.advance(5)

    apply(1)
    fleet.exit(JOB, 0)
    fleet.advance(30, step=10)
    apply(2)
    instance = fleet.get(JOB).status.instance_id
    agent = silence(fleet, 200)
    assert started_on_b(fleet) == ["db", "web"]
    return_with_success(fleet, agent, instance)
    fleet.advance(60, step=10)
    assert (phase(fleet), started_on_b(fleet)) == ("completed", ["db", "web", "web"])
    assert fleet.condition(BUNDLE)[0] == "AllRunning"


# Moves


@variants("bundle", "b", "other")
def test_a_drain_lets_an_awaited_step_finish(fleet, bundle):
    await_from(fleet, bundle)
    fleet.join("b")
    fleet.write(lambda tx: drains.request(tx, "a", {}))
    fleet.advance(60, step=10)
    assert started_on_b(fleet) == []
    fleet.exit(JOB, 0)
    fleet.advance(5)
    assert (started_on_b(fleet), fleet.get("drain/a").status.phase) == (["web"], "done")


def test_a_request_to_move_an_awaited_step_is_refused(fleet):
    await_from(fleet, "other")
    fleet.join("b")
    with pytest.raises(Problem, match="has not completed yet, and a move would interrupt it"):
        ApiUser(fleet).apply("migration/m", {"job": "b/primary/j"})


# Failed siblings


def test_failed_finite_work_stalls_its_bundle_but_holds_back_no_service(fleet):
    others = (entry("web"), entry("next", after={"j": "completed"}), entry("run", runToCompletion=True))
    start(fleet, *others, **LIMITED)
    reach_time_limit(fleet)
    for name in ("web", "run"):
        fleet.exit(f"job/b/primary/{name}", 1)
    fleet.advance(10)
    assert phase(fleet, WEB) == "running"
    assert fleet.get("job/b/primary/next").status.verdict.reason == "DependencyFailed"
    assert fleet.condition("job/b/primary/run")[0] == "Broken"
    assert (fleet.get(BUNDLE).status.state, fleet.condition(BUNDLE, "Stalled")[0]) == ("live", "TimeLimit")
    assert fleet.condition(BUNDLE)[0] == "JobDropped"


@pytest.mark.parametrize("bundle", ["b", "other"])
def test_a_failed_step_holds_back_no_service_through_its_dependent(fleet, bundle):
    step = entry(requirements={"onRuntimeFailure": "drop"})
    others = (entry("web"), entry("api", after={"b/j" if bundle == "other" else "j": "completed"}))
    fleet.apply(BUNDLE, a_bundle(step, *(others if bundle == "b" else ())))
    if bundle == "other":
        fleet.apply("bundle/other", a_bundle(*others))
    fleet.advance(1)
    fleet.exit(JOB, 1)
    fleet.exit(web := f"job/{bundle}/primary/web", 1)
    fleet.advance(10)
    assert (phase(fleet, f"job/{bundle}/primary/api"), phase(fleet, web)) == ("dropped", "running")


def test_finite_work_that_states_essential_breaks_its_bundle(fleet):
    start(fleet, entry("web"), requirements={"essential": True}, **LIMITED)
    reach_time_limit(fleet)
    fleet.exit(WEB, 1)
    fleet.advance(10)
    assert (fleet.condition(WEB)[0], fleet.get(BUNDLE).status.state) == ("Broken", "broken")


# Exit code 0


@pytest.mark.parametrize(
    ("fields", "bundle", "expected"),
    [
        (PROBE, {}, "Running"),
        (PROBE | {"requirements": PORT}, {}, "Running"),
        (PROBE | {"image": "app:1"}, {"network": "private"}, "Running"),
        ({}, {}, "Completed"),
        (PROBE | {"restartOn": "failure"}, {}, "Completed"),
        (PROBE | {"restartOn": "failure", "requirements": PORT}, {}, "Exited"),
        (PROBE | {"requirements": {"onRuntimeFailure": "drop"}}, {}, "Completed"),
        (PROBE | LIMITED, {}, "Completed"),
        (PROBE | COMPOSE, {"network": "private"}, "Completed"),
    ],
)
def test_exit_0_restarts_only_a_job_that_serves(fleet, fields, bundle, expected):
    start(fleet, bundle=bundle, **fields)
    fleet.exit(JOB, 0)
    fleet.advance(10)
    assert fleet.condition(JOB)[0] == expected


def test_an_awaited_step_completes_although_it_has_a_probe_and_a_port(fleet):
    start(fleet, entry("web", after={"j": "completed"}), requirements=PORT, **PROBE)
    fleet.exit(JOB, 0)
    fleet.advance(10)
    assert (fleet.condition(JOB)[0], phase(fleet, WEB)) == ("Completed", "running")
