"""In a pool with `maxTimeSeconds`, every attempt of a personal job waits its turn."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import NO_ACCOUNT, Rejected
from rmctl.store import resources
from rmctl.store.capacity import ledger
from tests.fixtures.array_fleets import fleet_holding_tasks  # noqa: F401
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready

pytestmark = pytest.mark.slow
LIMITED = {"maxTimeSeconds": 600}
GANG = {"gang": True, "count": 2}
BEN, ANA, LATE = "user--ben/hog", "user--ana/next", "user--ana/late"
QUEUES = pytest.mark.parametrize("queue", [LIMITED, LIMITED | {"backfill": True}], ids=["plain", "backfill"])


class Lab(QueueStage):
    """Owner nodes with four GPUs each. A job takes a whole node unless it says otherwise."""

    def join(self, name, gpus=4):
        super().join(name, gpus)
        agent = self.fleet.agents[name]
        agent.inventory = replace(agent.inventory, drivers=tuple(map(Driver, ("owner", "batch", "control"))))
        self.fleet.reconnect(agent)

    def submit(self, name, gpus=4, *, others=(), **fields):
        project, _, plain = name.partition("/")
        bundle = a_gpu_bundle(gpus, **{"seconds": 600, **fields})
        bundle["jobs"] += others
        personal = {"labels": {"rmctl/personal": "true"}, "annotations": {"rmctl/user": project.removeprefix("user--")}}
        self.fleet.clock.time += 0.01
        self.fleet.write(lambda tx: resources.create(tx, Ref("bundle", plain, project), bundle, **personal))

    def patch(self, resource, **fields):
        def write(tx):
            stored = resources.get(tx, resource.ref)
            resources.replace(tx, stored, document=stored.document | fields)

        self.fleet.clock.time += 0.01
        self.fleet.write(write)

    def restart(self, name):
        self.patch(self.get("bundle", name), restartedAt=rfc3339(self.fleet.clock.time + 0.01))

    def rerun(self, name):
        self.patch(self.job(name), rerunAt=rfc3339(self.fleet.clock.time))

    def edit(self, name):
        bundle = self.get("bundle", name)
        self.patch(bundle, jobs=[entry | {"command": ["other"]} for entry in bundle.document["jobs"]])

    def holders(self):
        with self.fleet.store.read() as tx:
            jobs = [allocation.owner for allocation in ledger.list_allocations(tx)]
        return sorted({f"{job.project}/{job.name.partition('.')[0]}" for job in jobs})


def crash(lab):
    lab.finish(BEN, 1)


def restart(lab):
    lab.restart(BEN)
    for _ in range(lab.running(BEN)):
        lab.finish(BEN)


def edit(lab):
    lab.edit(BEN)
    for _ in range(lab.running(BEN)):
        lab.finish(BEN)


def stop_and_start(lab):
    for job in lab.jobs(BEN):
        lab.patch(job, active=False, restartedAt=rfc3339(lab.fleet.clock.time))
    for job in lab.jobs(BEN):
        lab.patch(job, active=True)


@QUEUES
@pytest.mark.parametrize("entry", [{}, GANG], ids=["job", "gang"])
@pytest.mark.parametrize("cause", [crash, restart, edit, stop_and_start])
def test_the_next_attempt_goes_to_the_back_of_the_queue(fleet, queue, entry, cause):
    lab = Lab(fleet, queue, nodes=entry.get("count", 1))
    for name in (BEN, ANA, LATE):
        lab.submit(name, **entry)
    cause(lab)
    assert lab.holders() == [ANA]
    fleet.advance(6, step=6)
    for successor in (LATE, BEN):
        lab.delete(lab.holders()[0])
        assert lab.holders() == [successor]
    assert lab.running(BEN) == entry.get("count", 1)


@pytest.mark.parametrize("entry", [{}, GANG], ids=["job", "gang"])
@pytest.mark.parametrize(("queue", "holders"), [(LIMITED, []), ({"backfill": True}, [BEN])])
def test_a_job_in_backoff_holds_nothing_if_the_pool_has_a_maximum(fleet, queue, holders, entry):
    lab = Lab(fleet, queue, nodes=2)
    lab.submit(BEN, **entry)
    crash(lab)
    assert (lab.job(BEN).status.phase, lab.holders()) == ("backoff", holders)
    fleet.advance(6, step=6)
    assert (lab.running(BEN), lab.job(BEN).status.restarts.last_hour) == (entry.get("count", 1), 1)


@pytest.mark.parametrize("entry", [{}, GANG, {"tasks": 1}], ids=["job", "gang", "array"])
def test_a_job_that_every_node_rejects_for_its_account_says_so(fleet, entry):
    lab = Lab(fleet, LIMITED, nodes=2)
    fleet.refusal = lambda agent, _: Rejected(f'{agent.name} has no account "ben" in group lab', NO_ACCOUNT)
    lab.submit(BEN, **entry)
    fleet.advance(18, step=3)
    reason, message = ready(lab.job(BEN))
    assert (reason, message.count("n1"), lab.holders()) == ("NoAccount", 1, [])
    assert re.search(r"in group lab\. The next try is at \S+Z\. Ask an admin to add the account", message)


def test_other_projects_still_restart_in_place(fleet):
    stage = QueueStage(fleet, LIMITED)
    for name in ("hog", "next"):
        stage.submit(name, 4, seconds=600)
    stage.finish("hog", 1)
    fleet.advance(6, step=6)
    assert stage.states("hog", "next") == ["n1", "Queued"]


def test_a_cron_run_does_not_inherit_the_capacity_of_the_run_that_it_replaces(fleet):
    lab = Lab(fleet, LIMITED)
    lab.submit(BEN, schedule={"cron": "* * * * *", "overlap": "replace"})
    fleet.advance(60, step=10)
    lab.submit(ANA)
    assert lab.holders() == [BEN]
    fleet.advance(60, step=10)
    assert lab.holders() == [ANA]


def test_an_evicted_job_goes_behind_the_waiting_jobs(fleet):
    lab = Lab(fleet, LIMITED, nodes=2)
    for name in (BEN, ANA, LATE):
        lab.submit(name, requeue=True)
    node = lab.job(BEN).status.node
    fleet.write(lambda tx: drains.request(tx, node, {"timeoutMs": 1000, "force": True, "whenEmpty": "keep"}))
    fleet.advance(3)
    lab.finish(ANA)
    assert (lab.holders(), lab.states(BEN)) == ([LATE], ["Queued"])


def test_a_job_on_a_lost_node_queues_but_keeps_its_instance_until_it_has_another_node(fleet):
    lab = Lab(fleet, LIMITED, nodes=2, disconnect={"silentSeconds": 20, "lostSeconds": 70})
    for name in (BEN, ANA, LATE):
        lab.submit(name, onDisconnect="replace")
    before = lab.job(BEN).status
    agent = fleet.agents[before.node]
    fleet.disconnect(before.node)
    fleet.advance(150, step=10)
    lab.finish(ANA)
    assert lab.states(BEN, LATE) == ["Queued", lab.job(ANA).status.last_exit.node]
    fleet.reconnect(agent)
    fleet.advance(1)
    assert (lab.states(BEN), lab.job(BEN).status.instance_id) == ([before.node], before.instance_id)


def test_a_colocated_job_does_not_restart_into_a_nomination(fleet):
    lab = Lab(fleet, LIMITED | {"backfill": True})
    [anchor] = a_gpu_bundle(1, seconds=300)["jobs"]
    lab.submit(BEN, 3, coLocateWith=["anchor"], others=[anchor | {"jobName": "anchor"}])
    lab.submit(ANA)
    status = next(job.status for job in lab.jobs(BEN) if job.spec.entry == "j")
    fleet.agents["n1"].report(status.instance_id, state="exited", code=1, cause="exited", ran_seconds=1.0)
    fleet.advance(8, step=2)
    assert {job.spec.entry: job.status.phase for job in lab.jobs(BEN)} == {"anchor": "running", "j": "pending"}


@pytest.mark.parametrize("entry", [{}, GANG, {"tasks": 1}], ids=["job", "gang", "array"])
def test_a_preempted_job_keeps_its_age(fleet, entry):
    lab = Lab(fleet, LIMITED | {"backfill": True}, nodes=entry.get("count", 1))
    lab.submit(BEN, preemptible=True, priority=-100, **entry)
    lab.submit(LATE, preemptible=True, priority=-100, **(GANG if entry is GANG else {}))
    submitted = lab.job(LATE).status.waiting_since
    fleet.advance(1)
    lab.submit(ANA, **(GANG if entry is GANG else {}))
    fleet.advance(2)
    assert lab.holders() == [ANA]
    assert lab.job(BEN).status.waiting_since < submitted


def test_an_update_preempts_nobody_for_an_attempt_that_would_have_to_queue(fleet):
    lab = Lab(fleet, LIMITED | {"backfill": True})
    lab.submit(BEN, 2, seconds=None)
    lab.submit(ANA, 2, preemptible=True, priority=-100)
    instances = [lab.job(name).status.instance_id for name in (BEN, ANA)]
    lab.patch(lab.get("bundle", BEN), jobs=a_gpu_bundle(4)["jobs"])
    fleet.advance(2)
    assert [lab.job(name).status.instance_id for name in (BEN, ANA)] == instances


@pytest.mark.parametrize(("code", "holder"), [(1, ANA), (0, BEN)], ids=["retry", "new task"])
def test_an_array_keeps_its_place_for_new_tasks_but_not_for_a_retry(fleet, code, holder):
    lab = Lab(fleet, LIMITED)
    lab.submit(BEN, tasks={"total": 2, "retries": 3})
    for name in (ANA, LATE):
        lab.submit(name)
    fleet.clock.time += 1
    fleet.finish(0, code)
    assert lab.holders() == [holder]
    if code:
        for name, successor in ((ANA, LATE), (LATE, BEN)):
            lab.finish(name)
            assert lab.holders() == [successor]
        assert dict(fleet.starts) == {0: 2}


def test_a_retry_keeps_its_slot_if_nobody_is_waiting(fleet):
    lab = Lab(fleet, LIMITED)
    lab.submit(BEN, tasks={"total": 1, "retries": 3})
    fleet.finish(0, 1)
    assert (dict(fleet.starts), len(fleet.agents["n1"].starts)) == ({0: 2}, 1)


@pytest.mark.parametrize("change", [Lab.edit, Lab.rerun])
def test_a_changed_array_goes_to_the_back_of_the_queue(fleet, change):
    lab = Lab(fleet, LIMITED)
    lab.submit(BEN, tasks=3)
    lab.submit(ANA)
    change(lab, BEN)
    if fleet.agents["n1"].slots:
        fleet.finish(0)
    assert lab.holders() == [ANA]
    lab.finish(ANA)
    assert lab.holders() == [BEN]


NO_SECRET = {"secretEnv": {"TOKEN": {"secret": "absent", "key": "token"}}}
PLACED_EARLY = {"after": {"absent/j": "completed"}}
NEVER_STARTS = {
    "secret": NO_SECRET,
    "gang without its secret": NO_SECRET | GANG,
    "array without its secret": NO_SECRET | {"tasks": 3},
    "after": PLACED_EARLY,
    "gang with after": PLACED_EARLY | GANG,
    "array without an address": {"tasks": 3, "env": {"PEER": "${job.absent/j.address}"}},
}


@QUEUES
@pytest.mark.parametrize("entry", NEVER_STARTS.values(), ids=NEVER_STARTS)
def test_an_attempt_that_does_not_start_within_its_time_limit_goes_to_the_back_of_the_queue(fleet, queue, entry):
    lab, shape = Lab(fleet, queue, nodes=entry.get("count", 1)), GANG if "gang" in entry else {}
    if "after" in entry:
        lab.submit("user--ben/client", 0, node="absent", env={"PEER": "${job.hog/j.address}"})
    lab.submit(BEN, seconds=120, **entry)
    for name in (ANA, LATE):
        lab.submit(name, **shape)
    fleet.advance(110, step=55)
    assert lab.holders() == [BEN]
    fleet.advance(15, step=5)
    for successor in (ANA, LATE):
        assert lab.holders() == [successor]
        lab.delete(successor)
    status = lab.job(BEN).status
    assert (lab.holders(), status.verdict, status.restarts.last_hour) == ([BEN], None, 0)


@pytest.mark.parametrize("entry", [{}, GANG, {"tasks": {"total": 1, "retries": 0}}], ids=["job", "gang", "array"])
def test_a_late_attempt_keeps_its_node_until_another_job_waits_and_still_runs_later(fleet, entry):
    lab = Lab(fleet, {"maxTimeSeconds": 7200}, nodes=entry.get("count", 1))
    lab.submit(BEN, seconds=7200, **NO_SECRET, **entry)
    fleet.advance(700, step=100)
    assert (lab.holders(), lab.job(BEN).status.attempt <= 1) == ([BEN], True)
    lab.submit(ANA, **(GANG if entry is GANG else {}))
    fleet.advance(35, step=5)
    assert lab.holders() == [ANA]
    fleet.secrets["user--ben", "absent", "token"] = "value"
    lab.delete(ANA)
    assert (lab.job(BEN).status.phase, lab.holders()) == ("running", [BEN])


@pytest.mark.parametrize("entry", [{}, GANG, {"tasks": 1}], ids=["job", "gang", "array"])
def test_an_attempt_that_has_started_is_never_late(fleet, entry):
    lab = Lab(fleet, {"maxTimeSeconds": 7200}, nodes=entry.get("count", 1))
    lab.submit(BEN, seconds=7200, **entry)
    lab.submit(ANA)
    fleet.advance(700, step=100)
    lab.patch(lab.get("bundle", BEN), priority=-1)
    assert (lab.job(BEN).status.phase, lab.holders()) == ("running", [BEN])


@pytest.mark.parametrize("entry", [{}, {"tasks": 1}], ids=["job", "array"])
def test_an_instance_that_its_agent_never_launches_is_stopped(fleet, monkeypatch, entry):
    lab = Lab(fleet, LIMITED)
    with monkeypatch.context() as stuck:
        report = fleet.agents["n1"].report
        stuck.setattr(fleet.agents["n1"], "report", lambda instance, **_: report(instance))
        lab.submit(BEN, seconds=120, **entry)
    lab.submit(ANA)
    fleet.advance(125, step=25)
    assert lab.holders() == [ANA]


def test_a_late_start_in_another_project_keeps_its_node(fleet):
    stage = QueueStage(fleet, LIMITED)
    stage.submit("hog", 4, seconds=120, **NO_SECRET)
    stage.submit("next", 4, seconds=120)
    fleet.advance(200, step=50)
    assert stage.states("next") == ["Queued"]
