"""Preemption of jobs that opt in: which jobs are evicted, who gets their capacity, and what each side reports."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.store import events
from tests.fixtures.array_fleets import fleet_holding_tasks, queue_stage_factory  # noqa: F401
from tests.support.array_fleet import ArrayFleet, SlotAgent
from tests.support.elastic_fleet import FIXED, a_tier
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready

pytestmark = pytest.mark.slow

BACKFILL = {"backfill": True}
SPOT = {"preemptible": True, "priority": -100, "warning": {"signal": "USR1", "seconds": 20}}
GANG = {"gang": True, "count": 2}


def limited(**limits: float) -> dict:
    return {**BACKFILL, "projects": {"*": {"limits": limits}}}


@pytest.fixture
def stops(monkeypatch) -> list[StopJob]:
    """The stop commands so far. Jobs take their time: they stop only when `obey` is called."""
    received, execute = [], SlotAgent.execute

    def stop_slowly(agent, command):
        if isinstance(command, StopJob):
            received.append(command)
            agent.report(command.instance, state="stopping")
            command = type("Ignored", (), {"instance": command.instance})()
        return execute(agent, command)

    monkeypatch.setattr(SlotAgent, "execute", stop_slowly)
    return received


def obey(fleet: ArrayFleet, *commands: StopJob) -> None:
    for command in commands:
        agent = next(agent for agent in fleet.agents.values() if command.instance in agent.instances)
        agent.report(command.instance, state="exited", signal=15, cause="stopped")
    fleet.advance(1)


def fill(stage: QueueStage, names: str, gpus: int = 1, **fields) -> None:
    for name in names:
        stage.submit(name, gpus, **{**SPOT, **fields})


def messages(stage: QueueStage, name: str) -> list[str]:
    with stage.fleet.store.read() as tx:
        found = [event.message for event in events.list_for(tx, stage.job(name).ref)]
    return [message for message in found if "preempt" in message]


def test_a_job_displaces_only_the_newest_which_reruns_after_it(pool, fleet, stops):
    stage = pool(BACKFILL)
    fill(stage, "abcd")
    stage.submit("ben")
    fleet.advance(100, step=20)
    assert stage.states(*"abcd", "ben") == ["n1", "n1", "n1", "Stopping", "Queued"]
    assert stage.why("ben") == "is queued: 1 of 1; 1 gpu on n1 is held for it; preempting d/primary/j."
    obey(fleet, *stops)
    assert stage.states(*"abcd", "ben") == ["n1", "n1", "n1", "Queued", "n1"]
    assert stage.why("d").endswith("; its last attempt was preempted for ben/primary/j.")
    stage.finish("ben")
    status = stage.job("d").status
    assert (status.phase, status.attempt, status.restarts.last_hour, len(stops)) == ("running", 2, 0, 1)
    assert stops[0].warn_seconds == 20
    assert messages(stage, "ben") == ["is queued; preempting d/primary/j"]
    assert messages(stage, "d") == ["was preempted for ben/primary/j"]


@pytest.mark.parametrize(
    ("queue", "running", "arriving"),
    [
        (BACKFILL, {"priority": -100}, {}),
        (BACKFILL, SPOT, SPOT),
        (BACKFILL, {**SPOT, "priority": 5}, {"priority": 5}),
        ({}, SPOT, {}),
    ],
    ids=["did not opt in", "equal priority", "raised priority", "no backfill"],
)
def test_nothing_is_preempted(pool, queue, running, arriving):
    stage = pool(queue)
    stage.submit("running", 4, **running)
    stage.submit("arriving", **arriving)
    assert stage.states("running", "arriving") == ["n1", "Queued"]


def test_nothing_is_preempted_until_the_job_would_then_fit(pool):
    stage = pool(BACKFILL)
    stage.submit("firm")
    fill(stage, "abc")
    stage.submit("large", 4)
    assert [stage.job(name).status.attempt for name in "abc"] == [1, 1, 1]
    stage.finish("firm")
    assert stage.states(*"abc", "large") == ["Queued", "Queued", "Queued", "n1"]


def test_a_job_that_its_limit_holds_back_preempts_nothing(pool):
    stage = pool(limited(gpu=1))
    stage.submit("first")
    fill(stage, "abc")
    stage.submit("second")
    assert stage.states(*"abc", "second") == ["n1", "n1", "n1", "Queued"]


def test_one_old_job_is_preempted_instead_of_several_new_ones(pool):
    stage = pool(BACKFILL, nodes=2)
    stage.submit("old", 4, node="n1", **SPOT)
    fill(stage, "abcd")
    stage.submit("large", 3)
    assert stage.states("old", *"abcd", "large") == ["Queued", "n2", "n2", "n2", "n2", "n1"]


def test_the_lowest_priority_goes_first(pool):
    stage = pool(BACKFILL, gpus=2)
    fill(stage, "a", priority=-200)
    fill(stage, "b")
    stage.submit("ben")
    assert stage.states("a", "b", "ben") == ["Queued", "n1", "n1"]


def test_capacity_is_held_while_victims_stop_one_by_one_and_the_server_restarts(pool, fleet, stops):
    stage = pool(BACKFILL)
    fill(stage, "abcd")
    stage.submit("pair", 2)
    obey(fleet, stops[0])
    fleet.restart_server()
    fleet.advance(40, step=10)
    assert sorted(stage.states(*"abcd")) == ["Queued", "Stopping", "n1", "n1"]
    obey(fleet, stops[1])
    assert (stage.states(*"abcd", "pair"), len(stops)) == (["n1", "n1", "Queued", "Queued", "n1"], 2)
    stage.submit("next")
    assert stage.states("a", "b") == ["n1", "Stopping"]


def test_alike_jobs_preempt_concurrently_and_share_a_large_victim(pool, fleet, stops):
    stage = pool(BACKFILL, gpus=6)
    fill(stage, "abc", 2)
    for name in "xyz":
        stage.submit(name)
    assert stage.states(*"abc") == ["n1", "Stopping", "Stopping"]
    obey(fleet, *stops)
    assert stage.states(*"abcxyz") == ["n1", "Queued", "Queued", "n1", "n1", "n1"]


def test_a_victim_keeps_its_place_in_the_queue(pool, fleet):
    stage = pool(BACKFILL, gpus=1)
    fill(stage, "ab")
    stage.submit("ben")
    stage.finish("ben")
    assert stage.states("a", "b") == ["n1", "Queued"]


def test_a_victim_restarts_if_the_job_it_stopped_for_is_deleted(pool, fleet, stops):
    stage = pool(BACKFILL, gpus=1)
    fill(stage, "a")
    stage.submit("ben")
    stage.delete("ben")
    obey(fleet, *stops)
    assert (stage.states("a"), stage.job("a").status.preemption.preempted_for) == (["n1"], None)


def test_a_gang_is_preempted_whole_and_reruns_whole(pool, fleet, stops):
    stage = pool(BACKFILL, nodes=2)
    stage.submit("gang", 4, runToCompletion=True, **GANG, **SPOT)
    stage.submit("ben")
    assert [stop.warn_seconds for stop in stops] == [20, 20]
    obey(fleet, *stops)
    assert (stage.running("gang"), stage.running("ben")) == (0, 1)
    stage.finish("ben")
    assert [(job.status.phase, job.status.attempt) for job in stage.jobs("gang")] == [("running", 2)] * 2


def test_a_gang_preempts_on_several_nodes(pool):
    stage = pool(BACKFILL, nodes=2)
    fill(stage, "ab", 4)
    stage.submit("gang", 3, **GANG)
    assert (stage.states("a", "b"), stage.running("gang")) == (["Queued", "Queued"], 2)


def test_an_array_loses_only_the_slots_that_are_needed_and_their_tasks_rerun(pool, fleet):
    stage = pool(BACKFILL)
    stage.submit("sweep", tasks={"total": 4}, **SPOT)
    stage.submit("ben", 2)
    assert (stage.states("ben"), stage.job("sweep").status.tasks.slots) == (["n1"], 2)
    stage.finish("ben")
    assert (dict(fleet.starts), stage.job("sweep").status.tasks.failed) == ({0: 1, 1: 1, 2: 2, 3: 2}, 0)
    assert messages(stage, "sweep") == ["had 2 slots preempted for ben/primary/j"]


def test_an_array_preempts_for_as_many_slots_as_it_can_use(pool, fleet, stops):
    stage = pool(BACKFILL)
    fill(stage, "abcd")
    stage.submit("sweep", tasks={"total": 3})
    obey(fleet, *stops)
    assert ready(stage.job("sweep"))[1] == "is running its tasks; preempting b/primary/j, c/primary/j"
    obey(fleet, *stops[1:])
    assert (stage.states(*"abcd"), len(fleet.started)) == (["n1", "Queued", "Queued", "Queued"], 3)
    assert stage.job("sweep").status.queue is None


def test_an_array_takes_every_preemptible_slot_that_there_is(pool, fleet):
    stage = pool(BACKFILL, gpus=5)
    stage.submit("firm")
    stage.submit("spot", tasks={"total": 9}, **SPOT)
    stage.submit("sweep", tasks={"total": 9})
    fleet.advance(3)
    assert [stage.job(name).status.tasks.slots for name in ("spot", "sweep")] == [0, 4]


def test_other_projects_jobs_are_not_named(pool, fleet, stops):
    stage = pool(BACKFILL)
    stage.submit("other/secret", 4, **SPOT)
    stage.submit("ben")
    assert messages(stage, "ben") == ["is queued; preempting a job in another project"]
    assert messages(stage, "other/secret") == ["was preempted for a job in another project"]


def test_preemptible_jobs_neither_obey_nor_use_up_a_limit(pool):
    stage = pool(limited(gpu=1), gpus=5)
    fill(stage, "a")
    stage.submit("first")
    stage.submit("second")
    fill(stage, "b", 2)
    fill(stage, "c", priority=-99)
    assert stage.states("a", "first", "second", "b", "c") == ["n1", "n1", "Queued", "n1", "Queued"]
    assert stage.why("second") == "is queued: 1 of 2; project default is using 1 of its 1 gpu."


def test_without_backfill_limits_apply_to_preemptible_jobs(pool):
    stage = pool({**limited(gpu=1), "backfill": False})
    fill(stage, "ab")
    assert stage.states("a", "b") == ["n1", "Queued"]


def test_a_job_cannot_keep_what_it_got_beyond_its_limit_by_raising_its_priority(pool):
    stage = pool(limited(gpu=1))
    fill(stage, "a", 4)
    fill(stage, "a", 4, priority=0)
    stage.submit("other/ben")
    assert stage.states("other/ben") == ["n1"]


def test_a_victim_whose_priority_was_raised_returns_to_the_queue_and_is_not_preempted_again(pool, fleet, stops):
    stage = pool(limited(gpu=4))
    fill(stage, "a", 4)
    fill(stage, "a", 4, priority=5)
    stage.submit("other/ben")
    obey(fleet, *stops)
    assert len(stops) == 1


def test_an_exempt_array_whose_priority_was_raised_preempts_nothing(pool, fleet, stops):
    stage = pool(limited(gpu=9))
    stage.submit("other/ben", 2, preemptible=True, priority=0)
    stage.submit("sweep", tasks={"total": 9}, **SPOT)
    stage.submit("sweep", tasks={"total": 9}, **{**SPOT, "priority": 5})
    assert (stops, stage.job("sweep").status.tasks.slots) == ([], 2)


@pytest.mark.parametrize("fields", [{}, {"tasks": {"total": 3}}], ids=["jobs", "array"])
def test_beyond_its_limit_a_preemptible_job_launches_nothing(pool, fleet, fields):
    stage = pool(limited(vcpu=2), nodes=0, tiers=[FIXED, a_tier()])
    stage.submit("a", 0, requirements={"requiredCapacity": 2}, count=3, **fields, **SPOT)
    stage.submit("b", 0, requirements={"requiredCapacity": 2}, **SPOT)
    assert len(fleet.list("node")) == 1
    assert "beyond the vcpu limit of project default, it launches no instance and takes no spare" in stage.why("b")


def test_beyond_its_limit_a_preemptible_job_takes_no_spare(pool, fleet):
    stage = pool(limited(gpu=4), nodes=2)
    shape = {"instanceType": "m5.large", "region": "eu-central-1"}
    fleet.apply("spare-pool/local", {"pool": "local", "shape": shape, "targetCount": 1})
    fleet.apply("node/n2", {"spare": {}})
    fill(stage, "ab", 4)
    assert (stage.states("a", "b"), fleet.get("node/n2").is_spare) == (["n1", "Queued"], True)


@pytest.mark.parametrize("seed", [0, 7])
def test_whatever_is_preempted_makes_room_for_a_job_of_higher_priority(pool, fleet, stops, seed):
    """Each arrival or completion is left to settle, with victims stopping in a random order."""
    stage, random, priorities = pool(BACKFILL, nodes=2), Random(seed), {}

    def running() -> dict[str, str]:
        return {job.status.instance_id: job.spec.bundle for job in fleet.list("job") if job.status.phase == "running"}

    for name in "abcdefghijkl":
        before = running()
        if (
            singles := sorted(name for name in before.values() if len(stage.jobs(name)) == 1)
        ) and random.random() < 0.2:
            stage.finish(random.choice(singles))
        else:
            priorities[name] = random.choice((-200, -100, -100, 0, 5))
            fields = random.choice(({}, {}, GANG))
            stage.submit(
                name, random.randint(1, 3), priority=priorities[name], preemptible=priorities[name] < 0, **fields
            )
        victims, seen = set(), dict(before)
        while stops:
            seen |= running()
            stop = stops.pop(random.randrange(len(stops)))
            victims.add(next(job.spec.bundle for job in fleet.list("job") if stop.instance.startswith(job.uid)))
            obey(fleet, stop)
        started = {name for instance, name in (seen | running()).items() if instance not in before}
        assert all(priorities[victim] < min(0, max(map(priorities.get, started))) for victim in victims)


def test_a_plan_names_the_victims(pool):
    stage = pool(BACKFILL)
    fill(stage, "ab", 2)
    (preview,) = stage.plan(ben=a_gpu_bundle())
    assert (preview.node, preview.warnings, stage.states("b")) == ("n1", ("would preempt b/primary/j",), ["n1"])


@pytest.mark.parametrize(("fields", "is_explained"), [(SPOT, True), ({}, False)])
def test_why_says_that_preemptible_jobs_of_the_same_priority_keep_their_capacity(pool, fields, is_explained):
    stage = pool(BACKFILL, nodes=1)
    stage.submit("a", 4, **fields)
    fill(stage, "bc")
    note = "; preemptible jobs yield only to a priority above -100"
    assert [note in stage.why(name) for name in "bc"] == [is_explained] * 2
