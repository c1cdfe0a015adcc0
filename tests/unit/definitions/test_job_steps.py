"""`ctx.job` on the real store and write path, with the test in place of the fleet."""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack

import pytest

from rmctl import Spec, StepFailed, resource_manager, workflow
from rmctl.api.http.operations.workflow_runs import run_document
from rmctl.api.http.owners.write_path import ApiWritePath
from rmctl.api.http.presenters import workflow_runs as run_rows
from rmctl.cli.server.settings import Blobs
from rmctl.cli.server.step_uploads import upload_directory
from rmctl.controllers.definitions.ipc.masking import SecretMask
from rmctl.controllers.definitions.sdk import outcomes
from rmctl.controllers.definitions.sdk.jobs import job_request
from rmctl.controllers.definitions.workflows import jobs
from rmctl.controllers.fleet.retention import delete_expired
from rmctl.resources import registry
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.resources.records.workflow_run import RunRequest, StepJob
from rmctl.store import job_steps, resources, workflow_runs, workflow_steps
from rmctl.store.auth.secrets import SecretFiles
from rmctl.testing import SEALER, Clock, Trial, _Workflows, check_replay
from tests.fixtures.controller_fleets import four_cpu_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle
from tests.support.elastic_fleet import ref_of

TRUE = {"command": ["true"]}


@resource_manager("task", spec=Spec)
def task(ctx, _):
    ctx.workflows.ensure(key="run", workflow="work", input={})
    ctx.prune("bundle")
    return ctx.settled()


@pytest.fixture
def start():
    def start(function):
        trial = stack.enter_context(Trial(task, project="team", workflows=[workflow("work")(function)]))
        trial.apply("t", {})
        trial.run()
        return trial

    with ExitStack() as stack:
        yield start


def outcome(trial):
    trial.run()
    run = trial.runs("t")[-1]
    return run.error or run.result or run.state


def fetching(ctx, _):
    return ctx.job("a", {"image": "tools"}, fetch="out").output.decode()


def test_the_bundle_is_in_the_owners_project(start):
    trial = start(fetching)
    metadata = trial.jobs("t")["a"].document["metadata"]
    assert (metadata["namespace"], metadata["user"]) == ("team", "task/t")
    assert outcome(trial) == "running"
    trial.finish_job("t", "a", b"42")
    assert outcome(trial) == "42"
    assert [child.spec["deleteAfterSeconds"] for child in trial.children("t").values()] == [86_400]


@pytest.mark.parametrize(
    ("entry", "options", "message"),
    [
        (["true"], {}, "entry: expected a dict, got list"),
        ({**TRUE, "colour": 1}, {}, "colour"),
        ({**TRUE, "schedule": {"cron": "* * * * *"}}, {}, "a step must end"),
        (TRUE, {"pool": "nope"}, '"nope"'),
        (TRUE, {"fetch": "../x"}, "fetch: expected the relative path"),
        ({**TRUE, "tasks": 2}, {"fetch": "x"}, "cannot be combined with entry.tasks"),
        (TRUE, {"send": "/nonexistent"}, 'send: "/nonexistent" is not a directory'),
    ],
)
def test_a_bad_request_submits_nothing(start, entry, options, message):
    trial = start(lambda ctx, _: ctx.job("a", entry, **options))
    assert message in outcome(trial)
    assert trial.children("t") == {}


def test_a_job_cannot_be_nested_in_a_step_that_would_run_again(start):
    assert 'outside step "outer"' in outcome(start(lambda ctx, _: ctx.step("outer", lambda: ctx.job("a", TRUE))))


def test_a_sent_directory_has_the_limit_of_a_blob(start, tmp_path):
    (tmp_path / "noise").write_bytes(os.urandom(2**20))
    assert "limit 1 MiB" in upload_directory(start(fetching)._store, Blobs(maxMiB=1), tmp_path, "team").message


def test_branches_advance_independently(start):
    async def run(ctx, _):
        async def branch(name):
            await ctx.step(f"before {name}", lambda: asyncio.to_thread(int))
            await ctx.job(f"{name}1", TRUE)
            await ctx.step(f"between {name}", lambda: asyncio.to_thread(int))
            await ctx.job(f"{name}2", TRUE)

        await asyncio.gather(branch("a"), branch("b"))

    trial = start(run)
    for running, ending in (("a1 b1", "b1"), ("a1 b2", "b2"), ("a1", "a1"), ("a2", "a2")):
        assert sorted(trial.jobs("t")) == running.split()
        trial.finish_job("t", ending)
        trial.run()
    assert outcome(trial) == "succeeded"
    assert len(trial.children("t")) == 4


def test_a_job_that_ends_during_an_execution_is_replayed_after_that_executions_steps(start):
    orders = []

    async def run(ctx, _):
        orders.append([])

        async def note(name, step):
            await step
            orders[-1].append(name)

        await ctx.job("first", TRUE)
        local = ctx.step("local", lambda: trial.finish_job("t", "job"))
        await asyncio.gather(note("job", ctx.job("job", TRUE)), note("local", local))

    trial = start(run)
    trial.finish_job("t", "first")
    assert outcome(trial) == "succeeded"
    assert orders == [[], ["local"], ["local", "job"]]


def test_a_failure_can_be_caught_in_every_replay(start):
    def run(ctx, _):
        try:
            return fetching(ctx, _)
        except StepFailed as error:
            ctx.job("b", TRUE)
            return str(error)

    trial = start(run)
    trial.fail_job("t", "a", "exit 3")
    trial.run()
    trial.finish_job("t", "b")
    assert outcome(trial) == 'step "a": exit 3'


async def three_jobs(ctx, _):
    await asyncio.gather(*(ctx.job(name, TRUE) for name in "abc"))


def test_a_failed_run_stops_its_other_jobs_and_a_fork_repeats_only_the_unfinished(start):
    trial = start(three_jobs)
    running = f"bundle/{trial.jobs('t')['c'].document['metadata']['name']}"
    trial.finish_job("t", "a")
    trial.fail_job("t", "b", "exit 3")
    assert "exit 3" in outcome(trial)
    assert trial.find(running) is None
    (failed,) = trial.runs("t")
    trial._store.write(lambda tx: workflow_runs.create_attempt(tx, failed, 2))
    trial.run()
    assert sorted(trial.jobs("t")) == ["b", "c"]


def test_the_next_attempt_of_an_interrupted_run_keeps_its_job(start):
    trial = start(fetching)
    before = trial.jobs("t")
    trial.interrupt("t", "run")
    trial.run_for(60)
    assert [run.state for run in trial.runs("t")] == ["interrupted", "running"]
    assert trial.jobs("t") == before


def test_a_run_has_a_limited_number_of_unfinished_jobs(start, monkeypatch):
    monkeypatch.setattr(jobs, "MAX_RUNNING_JOBS", 2)
    assert "at most 2 unfinished jobs" in outcome(start(three_jobs))


def test_an_entry_is_not_masked_but_refused_if_it_has_a_credential(start):
    trial = start(fetching)
    (run,) = trial.runs("t")
    mask = SecretMask(SEALER, ["postgres", "a-token-of-the-forge"])
    for name, image in (("fine", "postgres:17"), ("leak", "a-token-of-the-forge")):
        ask = {"step": "job", "name": name, **job_request({"image": image}, "default", None, None)}
        response = trial._workflows._ask(run, mask, ask)
    assert "contains a secret's value" in response["error"]
    assert trial.jobs("t")["fine"].spec["jobs"][0]["image"] == "postgres:17"


def test_a_finalizer_can_run_a_last_job():
    def reconcile(ctx, resource):
        is_done = resource.deleting and ctx.workflows.ensure(key="last", workflow="work", input={}).succeeded
        return ctx.settled(finalizers=[] if is_done else ["backup"])

    with Trial(resource_manager("task", spec=Spec)(reconcile), workflows=[workflow("work")(fetching)]) as trial:
        trial.apply("t", {})
        trial.run()
        trial.delete("t")
        trial.run()
        trial.finish_job("t", "a", b"")
        trial.run()
        assert trial.get("t") is None


def test_check_replay_takes_the_outputs():
    assert check_replay(workflow("work")(fetching), outputs={"a": b"42"}) == "42"
    with pytest.raises(AssertionError, match='cannot fetch "out"'):
        check_replay(workflow("work")(fetching))


def submit(fleet, **fields):
    """Return a step whose bundle the real controllers run."""
    entry = job_request({**TRUE, **fields}, "local", None, None)["entry"]
    bundle = ApiUser(fleet).apply("bundle/b", a_bundle(entry, deleteAfterSeconds=1)).resource
    run = fleet.store.write(lambda tx: workflow_runs.ensure(tx, bundle, RunRequest("run", "work", {})))
    fleet.store.write(lambda tx: job_steps.create(tx, run, "a", StepJob("b", bundle.uid, None)))
    fleet.advance(2)
    return fleet.store.write(job_steps.list_running)[0]


def verdict(fleet, step):
    fleet.advance(2)
    return fleet.store.write(lambda tx: jobs.find_verdict(tx, step))


def test_a_step_awaits_every_member_and_its_bundle_expires_only_after_the_outcome(fleet):
    step = submit(fleet, count=2)
    fleet.exit("job/b/primary/run", 0)
    assert verdict(fleet, step) is None
    fleet.exit("job/b/primary/run-2", 0)
    assert verdict(fleet, step).job.name == "b.primary.run"
    assert fleet.store.write(delete_expired) == []
    fleet.store.write(lambda tx: jobs.finish(tx, step, b""))
    assert len(fleet.store.write(delete_expired)) == 1


def test_a_failure_does_not_wait_for_a_member_that_will_never_be_placed(fleet):
    step = submit(fleet, count=2, requirements={"requiredCapacity": 3, "essential": True})
    fleet.exit("job/b/primary/run", 3)
    assert "exit 3" in verdict(fleet, step).message


def test_a_failure_is_stated_once(fleet):
    step = submit(fleet)
    fleet.exit("job/b/primary/run", 3)
    assert verdict(fleet, step).message.startswith("job/b/primary/run has failed and will not be restarted: ")


@pytest.mark.parametrize("is_lost", [True, False])
def test_a_step_can_tell_a_lost_node_from_its_jobs_own_failure(fleet, is_lost):
    step = submit(fleet)
    if is_lost:
        fleet.disconnect("n1")
        fleet.advance(2000, step=50)
    else:
        fleet.exit("job/b/primary/run", 3)
    failure = verdict(fleet, step)
    fleet.store.write(lambda tx: jobs.finish(tx, step, failure))
    stored = fleet.store.write(lambda tx: workflow_steps.find(tx, step.run_id, "a")).result
    assert outcomes.decode(stored).was_interrupted is is_lost


def test_a_job_that_is_stopped_at_its_end_time_has_not_succeeded(fleet):
    step = submit(fleet, endDateTime=rfc3339(fleet.clock.time + 3))
    assert isinstance(verdict(fleet, step), jobs.JobFailed)


def test_a_cancelled_run_leaves_its_job_while_it_is_protected(fleet):
    step = submit(fleet)
    bundle = fleet.get("bundle/b")
    fleet.write(lambda tx: resources.replace(tx, bundle, annotations={PROTECTED_UNTIL: rfc3339(tx.now + 30)}))
    fleet.write(lambda tx: workflow_runs.cancel(tx, workflow_runs.by_id(tx, step.run_id), "enough"))
    assert verdict(fleet, step) is None
    fleet.advance(30)
    assert verdict(fleet, step) == jobs.JobUnwanted()


@pytest.mark.parametrize("holder", ["bundle/b", "job/b/primary/run"])
def test_a_protection_holds_before_the_status_shows_it_and_even_after_the_verdict(fleet, holder):
    step = submit(fleet)
    fleet.write(lambda tx: workflow_runs.cancel(tx, workflow_runs.by_id(tx, step.run_id), "enough"))
    unwanted = verdict(fleet, step)
    protected = fleet.get(holder)
    fleet.store.write(lambda tx: resources.replace(tx, protected, annotations={PROTECTED_UNTIL: rfc3339(tx.now + 30)}))
    assert fleet.store.write(lambda tx: jobs.find_verdict(tx, step)) is None
    fleet.store.write(lambda tx: jobs.finish(tx, step, unwanted))
    assert not fleet.get("bundle/b").deleting
    assert list(fleet.store.write(job_steps.list_running)) == [step]


class Runs:
    """Executes the runs of `app/a` beside the real controllers. Each has the job steps `a` and `b`."""

    def __init__(self, fleet, directory):
        async def work(ctx, _):
            await asyncio.gather(*(ctx.job(name, TRUE, pool="local") for name in "ab"))

        files = SecretFiles(directory, str)
        submitter = jobs.JobSubmitter(ApiWritePath(fleet.store, files).create_child, None)
        self.fleet = fleet
        self.engine = _Workflows([workflow("work")(work)], fleet.store, Clock(), submitter)
        self.owner = fleet.store.write(lambda tx: resources.create(tx, Ref("app", "a", "default"), {}))

    def write(self, change, *arguments):
        result = self.fleet.store.write(lambda tx: change(tx, *arguments))
        self.advance(4)
        return result

    def advance(self, seconds, step=1):
        for _ in range(0, seconds, step):
            self.engine.execute_due()
            self.fleet.advance(step, step=step)

    def start(self, key):
        return self.write(workflow_runs.ensure, self.owner, RunRequest(key, "work", {}))

    def submitted(self, run):
        """Return the run's own bundles, by step."""
        steps = self.fleet.store.write(lambda tx: run_document(tx, run))["steps"]
        return {step["name"]: f"bundle/{step['bundle']}" for step in steps if "bundle" in step}

    def reason(self, failed=None):
        return self.fleet.store.write(lambda tx: run_rows.rows(tx, self.owner.uid, failed))[-1][-1]


@pytest.fixture
def runs(fleet, tmp_path):
    registry.define("app")
    return Runs(fleet, tmp_path)


@pytest.mark.parametrize("again", ["a fork", "a fork of a cancelled fork", "a new key"])
def test_a_step_waits_for_its_protected_job_of_an_ended_run(fleet, runs, again):
    first = runs.start("one")
    old = runs.submitted(first)["b"]
    protection = {PROTECTED_UNTIL: rfc3339(fleet.clock.time + 60)}
    runs.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(old)), annotations=protection))
    runs.write(workflow_runs.cancel, first, "enough")
    cancelled = runs.write(workflow_runs.by_id, first.run_id)
    left_behind = runs.reason(cancelled)
    run = runs.start("two") if again == "a new key" else runs.write(workflow_runs.create_attempt, cancelled, 2)
    if again == "a fork of a cancelled fork":
        runs.write(workflow_runs.cancel, run, "enough")
        run = runs.write(workflow_runs.create_attempt, runs.write(workflow_runs.by_id, run.run_id), 3)
    assert runs.submitted(run).keys() == {"a"}
    assert f"`rmctl protect {old} --clear`" in left_behind
    assert f"step b (and 1 more) is waiting for {old} of an earlier run to stop" in runs.reason()
    assert f"`rmctl protect {old} --clear`" in runs.reason()

    runs.advance(60, step=5)
    assert runs.submitted(run).keys() == {"a", "b"}
    assert fleet.get(old) is None


def test_a_fork_waits_for_the_old_jobs_until_their_silent_node_is_lost(fleet, runs):
    first = runs.start("one")
    fleet.disconnect("n1")
    fleet.join("n2", 4)
    runs.write(workflow_runs.cancel, first, "enough")
    fork = runs.write(workflow_runs.create_attempt, runs.write(workflow_runs.by_id, first.run_id), 2)
    assert runs.submitted(fork) == {}
    assert "stopping on n1; see `rmctl why job/" in runs.reason()
    runs.advance(60, step=5)
    assert runs.submitted(fork).keys() == {"a", "b"}


def test_two_active_runs_do_not_wait_for_each_other(runs):
    runs.start("one")
    assert runs.submitted(runs.start("two")).keys() == {"a", "b"}
