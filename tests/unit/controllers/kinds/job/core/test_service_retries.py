"""A service that sets no restart limit is tried again every five minutes after it has reached the default one."""

from __future__ import annotations

import pytest

from rmctl.resources.instants import rfc3339, utc_time
from rmctl.store import events, resources
from tests.fixtures.controller_fleets import four_cpu_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle
from tests.support.disruptions import pause
from tests.support.elastic_fleet import a_tier, ref_of

pytestmark = pytest.mark.slow
SHOP, WEB, DB = "bundle/shop", "job/shop/primary/web", "job/shop/primary/db"
RETRY_SECONDS = 300
NO_FALLBACK = {"onFailure": "halt"}


def service(name="web", **fields):
    return {"jobName": name, "command": ["serve"], **fields}


def deploy(fleet, *entries, seconds=60, **fields):
    fleet.apply(SHOP, a_bundle(*(entries or [service()]), **fields))
    fleet.advance(seconds, step=100)


def crash_until_marked(fleet, job=WEB):
    """From now on, new instances do not become ready."""
    fleet.becomes_ready = False
    fleet.exit(job, 1)
    while (status := fleet.get(job).status).verdict is None:
        fleet.advance(status.next_start_at - fleet.clock.time, step=100)
        fleet.exit(job, 1)


def await_try(fleet, job=WEB):
    fleet.advance(fleet.get(job).status.retry.at - fleet.clock.time, step=100)


def marks(fleet):
    """The conditions that alerts follow, each with the time at which it was set."""
    return {
        (name, each.type): (each.status, each.reason, each.last_transition_time)
        for name in (SHOP, WEB)
        for each in fleet.get(name).status.conditions
        if each.type != "Unschedulable"
    }


def warnings(fleet):
    with fleet.store.read() as tx:
        return [each for each in events.latest(tx, 1000, 1000) if each.severity == "Warning"]


def starts(fleet):
    return sum(len(agent.starts) for agent in fleet.agents.values())


@pytest.mark.parametrize(("count", "reason"), [(1, "Broken"), (2, "JobDropped")])
def test_a_service_stays_marked_until_a_try_is_ready(fleet, count, reason):
    deploy(fleet, service(count=count))
    crash_until_marked(fleet)
    next_try = f"will be tried again at {utc_time(fleet.clock.time + RETRY_SECONDS)}"
    assert [(fleet.condition(name)[0], next_try in fleet.condition(name)[1]) for name in (WEB, SHOP)] == [
        ("Dropped", True),
        (reason, True),
    ]
    marked, warned, started = marks(fleet), warnings(fleet), starts(fleet)
    assert marked[WEB, "Stalled"][:2] == ("True", "RestartCeiling")

    for tries in (1, 2):
        fleet.advance(RETRY_SECONDS - 1, step=100)
        assert starts(fleet) == started + tries - 1
        fleet.advance(1)
        assert (starts(fleet), marks(fleet)) == (started + tries, marked)
        fleet.exit(WEB, 1)
        assert (marks(fleet), warnings(fleet)) == (marked, warned)
        fleet.restart_server()

    fleet.becomes_ready = True
    await_try(fleet)
    assert (fleet.condition(WEB)[0], fleet.condition(SHOP)[0]) == ("Running", "AllRunning")
    assert (fleet.condition(WEB, "Stalled"), fleet.condition(SHOP, "Stalled")) == (None, None)
    fleet.exit(WEB, 1)
    assert fleet.condition(WEB)[0] == "Recovering"


def test_a_try_that_is_briefly_ready_like_the_one_before_clears_nothing(fleet):
    deploy(fleet)
    crash_until_marked(fleet)
    await_try(fleet)
    status, marked = fleet.get(WEB).status, marks(fleet)
    fleet.agents["n1"].report(status.instance_id, ready_at=fleet.clock.time)  # ready and dead within one report
    fleet.exit(WEB, 1)
    fleet.becomes_ready = True
    await_try(fleet)
    fleet.advance(2)
    fleet.exit(WEB, 1)
    assert marks(fleet) == marked
    await_try(fleet)
    fleet.advance(6)
    assert fleet.condition(SHOP)[0] == "AllRunning"


def test_the_dependency_may_be_in_the_broken_bundle(fleet):
    deploy(fleet, service(), service("db", requirements={"maxRestartsPerHour": 100}))
    crash_until_marked(fleet)
    fleet.becomes_ready = True
    fleet.exit(DB, 1)
    fleet.advance(5)
    assert (fleet.condition(DB)[0], fleet.condition(SHOP)[0]) == ("Running", "Broken")
    await_try(fleet)
    assert fleet.condition(SHOP)[0] == "AllRunning"


def test_a_try_is_placed_although_another_job_has_broken_the_bundle_for_good(fleet):
    deploy(fleet, service(), service("db", requirements={"onRuntimeFailure": "drop"}))
    crash_until_marked(fleet)
    fleet.exit(DB, 1)
    fleet.becomes_ready = True
    await_try(fleet)
    assert [fleet.condition(name)[0] for name in (WEB, DB, SHOP)] == ["Running", "Dropped", "Broken"]


def test_a_job_that_waits_for_the_service_fails_once_and_starts_after_it(fleet):
    deploy(fleet)
    crash_until_marked(fleet)
    fleet.apply("bundle/client", a_bundle(service("app", after={"shop/web": "ready"})))
    warned = warnings(fleet)
    await_try(fleet)
    fleet.exit(WEB, 1)
    assert (fleet.condition("job/client/primary/app")[0], warnings(fleet)) == ("Dropped", warned)
    fleet.becomes_ready = True
    await_try(fleet)
    assert fleet.is_running()


def test_a_try_waits_for_capacity_and_for_a_stopped_job(fleet):
    def set_active(active):
        def write(tx):
            job = resources.get(tx, ref_of(WEB))
            resources.replace(tx, job, document=job.document | {"active": active})

        fleet.write(write)

    deploy(fleet)
    crash_until_marked(fleet)
    fleet.becomes_ready = True
    fleet.apply("bundle/big", a_bundle(service("big", requirements={"requiredCapacity": 4})))
    set_active(False)
    await_try(fleet)
    assert "will not be restarted" in fleet.condition(WEB)[1]
    set_active(True)
    assert (fleet.condition(WEB)[0], "is waiting for a node" in fleet.condition(WEB)[1]) == ("Dropped", True)
    fleet.delete("bundle/big")
    assert fleet.is_running()


def test_a_restart_keeps_the_version_but_an_update_does_not(fleet):
    deploy(fleet)
    fleet.becomes_ready = False
    fleet.apply(SHOP, {"restartedAt": rfc3339(fleet.clock.time)})
    crash_until_marked(fleet)
    assert not fleet.get(WEB).status.retry.unproven
    deploy(fleet, service(env={"V": "2"}), update=NO_FALLBACK)
    crash_until_marked(fleet)
    assert fleet.get(WEB).status.retry.unproven


def test_an_undo_during_an_outage_keeps_the_retries(fleet):
    user = ApiUser(fleet)
    for version in "12":
        user.apply(SHOP, a_bundle(service(env={"V": version})))
        fleet.advance(70, step=100)
    fleet.becomes_ready = False
    fleet.exit(WEB, 1)
    user.undo(SHOP)
    crash_until_marked(fleet)
    assert not fleet.get(WEB).status.retry.unproven
    assert not [step for step in fleet.why(SHOP).steps if "undo" in step]
    fleet.becomes_ready = True
    await_try(fleet)
    assert fleet.condition(SHOP)[0] == "AllRunning"


def test_a_member_that_is_added_during_an_outage_is_retried(fleet):
    deploy(fleet, service(count=2))
    fleet.becomes_ready = False
    deploy(fleet, service(count=3), seconds=1)
    crash_until_marked(fleet, f"{WEB}-3")
    assert fleet.get(f"{WEB}-3").status.retry is not None


def silent_node(fleet, seconds=20, **report):
    agent = fleet.agents["n1"]
    fleet.disconnect("n1")
    fleet.advance(seconds, step=10)
    assert fleet.condition(WEB)[0] == "NodeSilent"
    if report:
        agent.report(fleet.get(WEB).status.instance_id, **report)
    fleet.agents["n1"] = agent
    fleet._connect(agent)
    fleet.advance(1)


def paused_job(fleet):
    pause(fleet, WEB)
    fleet.advance(21, step=100)
    pause(fleet, WEB, paused=False)


def exit_during_pause(fleet):
    pause(fleet, WEB)
    fleet.exit(WEB, 1)
    pause(fleet, WEB, paused=False)


def unready_after_silence(fleet):
    silent_node(fleet, ready=False)
    fleet.agents["n1"].report(fleet.get(WEB).status.instance_id, ready=True)


def exit_during_silence(fleet):
    silent_node(fleet, state="exited", code=1, cause="exited")


def update_after_silence(fleet):
    silent_node(fleet)
    deploy(fleet, service(env={"V": "2"}), seconds=1)


@pytest.mark.parametrize(
    ("seconds_before", "gap", "seconds_after", "is_proven"),
    [
        (20, silent_node, 20, True),
        (20, silent_node, 10, False),
        (20, paused_job, 20, True),
        (600, paused_job, 1, True),
        (600, exit_during_pause, 1, True),
        (45, exit_during_silence, 10, True),
        (20, unready_after_silence, 30, False),
        (20, update_after_silence, 30, False),
        (20, exit_during_silence, 30, False),
    ],
)
def test_only_known_unreadiness_interrupts_the_minute_of_proof(fleet, seconds_before, gap, seconds_after, is_proven):
    deploy(fleet, seconds=seconds_before)
    gap(fleet)
    fleet.advance(seconds_after, step=100)
    crash_until_marked(fleet)
    assert (fleet.get(WEB).status.retry is not None) == is_proven


def crash_without_capacity(fleet, version):
    deploy(fleet, service(env={"V": "1"}))
    deploy(fleet, service(env={"V": version}), seconds=1, update=NO_FALLBACK)
    crash_until_marked(fleet)
    fleet.apply("bundle/big", a_bundle(service("big", requirements={"requiredCapacity": 4})))
    fleet.apply("pool/local", {"tiers": [*fleet.get("pool/local").document["tiers"], a_tier()]})


@pytest.mark.parametrize(("version", "launches"), [("1", 1), ("2", 0)])
def test_only_a_try_of_a_proven_version_launches_an_instance(fleet, version, launches):
    crash_without_capacity(fleet, version)
    await_try(fleet)
    assert len(fleet.cloud.live_instances) == launches


@pytest.mark.parametrize(("version", "phase"), [("1", "running"), ("2", "pending")])
def test_only_a_try_of_a_proven_version_takes_a_hot_spare(fleet, version, phase):
    crash_without_capacity(fleet, version)
    fleet.apply(
        "spare-pool/local",
        {"pool": "local", "targetCount": 1, "shape": {"instanceType": "m5.large", "region": "eu-central-1"}},
    )
    fleet.advance(20, step=10)
    assert len(fleet.agents) == 2
    await_try(fleet)
    assert fleet.get(WEB).status.phase == phase


def with_pool(**fields):
    return lambda fleet: (fleet.apply("pool/local", fields), deploy(fleet))


def with_template(fleet):
    fleet.apply("template/web", {"requirements": {"maxRestartsPerHour": 6}})
    deploy(fleet, service(requirements={"requiredCapacity": 1}))


def awaited_as_ended(fleet):
    deploy(fleet)
    fleet.apply("bundle/report", a_bundle(service("mail", after={"shop/web": "ended"})))


FINAL = {
    "ready for less than a minute": lambda fleet: deploy(fleet, seconds=59),
    "its own limit": lambda fleet: deploy(fleet, service(requirements={"maxRestartsPerHour": 6})),
    "its own policy": lambda fleet: deploy(fleet, service(requirements={"onRuntimeFailure": "avoidSpare"})),
    "the template's limit": with_template,
    "the pool's limit": with_pool(maxRestartsPerHour=6),
    "the pool's policies": with_pool(failurePolicies={}),
    "runs to completion": lambda fleet: deploy(fleet, service(runToCompletion=True)),
    "single use": lambda fleet: deploy(fleet, service(singleUse=True, exclusive=True)),
    "deleted afterwards": lambda fleet: deploy(fleet, deleteAfterSeconds=3600),
    "awaited as ended": awaited_as_ended,
}


@pytest.mark.parametrize("case", FINAL)
def test_the_limit_is_final(fleet, case):
    FINAL[case](fleet)
    crash_until_marked(fleet)
    fleet.advance(RETRY_SECONDS, step=100)
    status = fleet.get(WEB).status
    assert (status.phase, status.retry, "will not be restarted" in fleet.condition(WEB)[1]) == ("dropped", None, True)


@pytest.mark.parametrize("change", ["the pool's limit", "awaited as ended"])
def test_a_later_reason_to_end_cancels_the_next_try(fleet, change):
    deploy(fleet)
    crash_until_marked(fleet)
    FINAL[change](fleet)
    fleet.advance(RETRY_SECONDS, step=100)
    assert (fleet.get(WEB).status.phase, fleet.get(WEB).status.retry) == ("dropped", None)


def test_no_try_follows_the_end_time(fleet):
    deploy(fleet, endDateTime=rfc3339(int(fleet.clock.time) + 400))
    crash_until_marked(fleet)
    await_try(fleet)
    status = fleet.get(WEB).status
    assert (status.phase, status.retry, "will not be restarted" in fleet.condition(WEB)[1]) == ("dropped", None, True)


@pytest.mark.parametrize(
    ("fields", "seconds", "cause"),
    [
        ({"requirements": {"maxRestartsPerHour": 1}}, 60, "its entry sets maxRestartsPerHour"),
        ({"requirements": {"onRuntimeFailure": "avoidSpare"}}, 60, "its entry sets onRuntimeFailure"),
        ({}, 5, "no version of it was ever ready for a minute"),
    ],
)
def test_why_says_what_makes_the_limit_final(fleet, fields, seconds, cause):
    deploy(fleet, service(**fields), seconds=seconds)
    crash_until_marked(fleet)
    (section,) = (section for section in fleet.why(WEB).sections if section.id == "final-limit")
    assert section.rows[0].startswith(f"final, because {cause}")
