"""A resource's runs of one workflow take effect in the order of its generations."""

from __future__ import annotations

import pytest

from rmctl import Spec, condition_false, condition_true, resource_manager
from rmctl.api.http.operations.workflow_runs import control_run, run_document
from rmctl.api.http.presenters.workflow_runs import resume_commands, rows
from rmctl.api.http.problems import Problem
from rmctl.resources.names import Ref
from rmctl.resources.status.health import health_of
from rmctl.store import resources, workflow_runs, workflow_steps
from rmctl.store.notifications import RunDue
from rmctl.store.store import notifications_of
from rmctl.testing import Trial


class SiteSpec(Spec):
    keys: list[str]
    workflow: str = "publish"
    is_silent: bool = False


@resource_manager("site", spec=SiteSpec)
def site(ctx, resource):
    runs = [ctx.workflows.ensure(key=key, workflow=resource.spec.workflow, input={}) for key in resource.spec.keys]
    if resource.spec.is_silent:
        return ctx.settled()
    for run in runs:
        if not run.succeeded:
            return ctx.settled(conditions=[condition_false("Ready", run.state.title(), run.error or "")])
    return ctx.settled(conditions=[condition_true("Ready", "Published")])


class Site:
    """The test is the scheduler."""

    def __init__(self, trial):
        self.trial = trial
        self.write = trial._store.write
        self.notified = []
        trial._store.subscribe(lambda all_: self.notified.extend(n.run_id for n in notifications_of(all_, RunDue)))

    def want(self, *keys, **spec):
        self.trial.clock.advance(1)
        self.trial.apply("s", {"keys": list(keys), **spec})
        self.trial.run()

    def run(self, key):
        return [run for run in self.trial.runs("s") if run.key == key][-1]

    def starts(self, key):
        run_id = self.run(key).run_id
        return self.write(lambda tx: workflow_runs.begin(tx, run_id)) is not None

    def stop_at(self, key, name="approval"):
        run = self.run(key)
        if name == "approval":
            self.write(lambda tx: workflow_steps.checkpoint(tx, run, name))
        else:
            self.write(lambda tx: workflow_steps.wait(tx, run, name))

    def control(self, verb, key):
        body = {"do": verb, "run": self.run(key).run_id, "value": True}
        self.write(lambda tx: control_run(tx, body, "test", "ana"))

    def health(self):
        return self.write(lambda tx: health_of(resources.get(tx, Ref("site", "s", "default"))))


@pytest.fixture
def s():
    with Trial(site) as trial:
        running = Site(trial)
        running.want("v1")
        assert running.starts("v1")
        yield running


@pytest.mark.parametrize("how", ["finish", "fail", "cancel", "checkpoint", "manual step"])
def test_a_later_run_starts_once_the_earlier_one_ends_or_waits_for_a_person(s, how):
    s.want("v2")
    assert not s.starts("v2")
    s.notified.clear()
    {
        "finish": lambda: s.trial.finish("s", "v1", {}),
        "fail": lambda: s.trial.fail("s", "v1", "broken"),
        "cancel": lambda: s.control("cancel", "v1"),
        "checkpoint": lambda: s.stop_at("v1"),
        "manual step": lambda: s.stop_at("v1", "push"),
    }[how]()
    assert s.notified == [s.run("v2").run_id]
    assert s.starts("v2")


def test_runs_and_why_name_the_earlier_run_and_the_way_out(s):
    s.want("v2")
    run, earlier = s.run("v2"), s.run("v1").run_id[:8]
    expected = (
        f"is waiting for run {earlier} of generation 1 to finish; "
        f"to start now, run `rmctl runs cancel {earlier} --reason WHY`"
    )
    assert s.write(lambda tx: run_document(tx, run))["error"] == expected
    assert s.write(lambda tx: rows(tx, run.uid, None))[-1][-1] == expected
    assert s.health().message == f"its run {expected}"


def test_three_generations_run_in_order(s):
    s.want("v2")
    s.want("v3")
    s.trial.finish("s", "v1", {})
    assert (s.starts("v3"), s.starts("v2")) == (False, True)


def test_runs_of_one_generation_or_of_another_workflow_are_not_held_back(s):
    s.want("v1", "a", "b")
    assert (s.starts("a"), s.starts("b")) == (True, True)
    s.want("c", workflow="notify")
    assert s.starts("c")


def test_a_run_that_the_new_generation_requests_last_releases_the_others(s):
    s.notified.clear()
    s.want("a", "v1")
    assert s.notified == [s.run("a").run_id] * 2
    assert s.starts("a")


@pytest.mark.parametrize("verb", ["resume", "fork"])
def test_an_earlier_run_cannot_continue_once_a_later_one_has_started(s, verb):
    if verb == "resume":
        s.stop_at("v1")
    else:
        s.trial.fail("s", "v1", "broken")
    s.want("v2")
    assert s.starts("v2")
    s.trial.finish("s", "v2", {})
    with pytest.raises(Problem, match=f"would overwrite the work of run {s.run('v2').run_id[:8]} of generation 2"):
        s.control(verb, "v1")
    run = s.run("v1")
    assert s.write(lambda tx: (resume_commands(tx, run.uid), workflow_runs.is_retriable(tx, run))) == ((), False)

    s.want("v1")  # a return to the earlier spec
    s.control(verb, "v1")
    assert s.starts("v1")


def test_a_run_that_is_resumed_in_time_goes_first(s):
    s.stop_at("v1")
    s.want("v2")
    s.control("resume", "v1")
    assert (s.starts("v2"), s.starts("v1")) == (False, True)


def test_a_run_that_was_withdrawn_before_it_started_never_starts_and_holds_nothing_back(s):
    s.want("v2")
    s.want("v1")
    s.trial.finish("s", "v1", {})
    assert not s.starts("v2")
    s.want("v4")
    assert s.starts("v4")


@pytest.mark.parametrize("is_silent", [False, True], ids=["reports Ready", "reports nothing"])
def test_a_run_that_is_held_back_for_15_minutes_is_a_problem_until_it_can_start(s, is_silent):
    s.want("v2", isSilent=is_silent)
    s.trial.run_for(890)
    assert not s.health().stalled
    s.trial.run_for(20)
    health = s.health()
    assert (health.reason, health.stalled, health.needs_attention(0)) == ("RunHeldBack", True, True)
    s.trial.finish("s", "v1", {})
    s.trial.run()
    assert (s.health().reason, s.health().stalled) == ("NotReported" if is_silent else "Pending", False)
