"""Progress reporting during a wait."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.cli.client.kinds import BUNDLE, JOB, NODE
from rmctl.cli.client.outages import Deadline
from rmctl.cli.client.targets import Target
from rmctl.cli.client.waiting import COMPLETED, READY, CreatedGoal, DeletedGoal, Goal, WaitTracker, goal_for, parse_goal
from rmctl.cli.client.watching import Topic, Update, WatchChange
from rmctl.cli.errors import Stalled, UsageError
from rmctl.cli.views.summary import summary_from_condition
from rmctl.cli.views.wire import name
from rmctl.resources.registry import define
from tests.support.cli_objects import a_bundle, a_job, an_object

NO_NODES = ("False", "NoFit", "is waiting for a node: the pool has no nodes")
EMPTY_POOL = {"reason": "NoNodes", "message": "any wording"}


def wait_after(goal: Goal, *changes: WatchChange) -> WaitTracker:
    """Return a wait for bundle/hello that has processed these changes."""
    wait = WaitTracker([Target(BUNDLE, "hello")], goal, "default")
    for change in changes:
        wait.observe(change)
    return wait


def job_change(*ready: str, **status: Any) -> WatchChange:
    return WatchChange(
        "LISTED", "job", summary_from_condition(a_job("hello/primary/web", (ready[0], ready[1], ready[2]), **status))
    )


def bundle_change(*ready: str) -> WatchChange:
    return WatchChange("LISTED", "bundle", summary_from_condition(a_bundle("hello", (ready[0], ready[1], ready[2]))))


def test_progress_for_a_bundle_includes_its_jobs_blockers(capsys: pytest.CaptureFixture[str]) -> None:
    waiting = bundle_change("False", "NoFit", "0 of 1 job running, 1 waiting")
    pending = job_change(*NO_NODES, blocker=EMPTY_POOL)
    wait_after(READY, waiting, pending, pending, job_change("False", "Starting", "is starting on n"), waiting)
    join = "rmctl node join NAME --pool local"
    assert capsys.readouterr().err.splitlines() == [
        "bundle/hello  NoFit: 0 of 1 job running, 1 waiting",
        f"job/hello/primary/web  NoFit: is waiting for a node: the pool has no nodes. Next: {join}",
    ]


def test_progress_for_a_deletion_includes_its_blocker(capsys: pytest.CaptureFixture[str]) -> None:
    cause = "is stopping on n-b, which is not responding; waiting for it to return, or for `rmctl node lost n-b`"
    stopping = job_change("False", "Deleting", "is being deleted: is stopping on n-b", node="n-b")
    blocked = job_change(
        "False", "Deleting", f"is being deleted: {cause}", blocker={"reason": "Deleting", "message": cause}
    )
    wait_after(DeletedGoal(), stopping, blocked)
    assert capsys.readouterr().err == f"job/hello/primary/web  Deleting: is being deleted: {cause}\n"


def test_a_server_that_reports_no_blocker_gets_no_hint(capsys: pytest.CaptureFixture[str]) -> None:
    wait_after(READY, job_change(*NO_NODES))
    assert capsys.readouterr().err == f"job/hello/primary/web  NoFit: {NO_NODES[2]}\n"


def test_waiting_for_completion_continues_while_the_bundle_is_running() -> None:
    running = bundle_change("True", "AllRunning", "1 of 1 job running")
    assert wait_after(COMPLETED, running).pending
    assert not wait_after(COMPLETED, running, bundle_change("True", "Completed", "job completed")).pending


@pytest.mark.parametrize("text", ["completed", "condition=Complete", "condition=complete", "condition=Completed"])
def test_every_spelling_of_completion_is_the_same_goal(text: str) -> None:
    assert goal_for(parse_goal(text), [Target(BUNDLE, "hello")]) == COMPLETED


def test_only_bundles_and_jobs_complete() -> None:
    with pytest.raises(UsageError, match="node/a: --for=completed applies only to bundles and jobs"):
        goal_for(COMPLETED, [Target(NODE, "a")])


def test_waiting_for_creation_continues_after_an_empty_list() -> None:
    wait = wait_after(CreatedGoal())
    wait.update(Update(Topic(BUNDLE), (), is_list=True, current={}))
    assert str(wait.timeout_error(2)) == "bundle/hello does not exist after 2s"
    created = bundle_change("False", "NoFit", "0 of 1 job running, 1 waiting")
    wait.observe(created)
    assert [name(document) for document in wait.reached] == ["hello"]


def test_a_bundles_jobs_are_watched_for_progress_only() -> None:
    (bundles, jobs) = wait_after(READY).topics()
    assert (bundles.kind.name, bundles.optional, jobs.kind.name, jobs.optional) == ("bundle", False, "job", True)
    assert jobs.query == {"labelSelector": "rmctl/bundle in (hello)"}


def test_a_deadline_counts_down() -> None:
    deadline = Deadline(600)
    first, second = deadline.remaining_seconds(), deadline.remaining_seconds()
    assert first is not None
    assert second is not None
    assert 0 < second <= first <= 600


def test_syncing_one_project_does_not_resolve_targets_in_another() -> None:
    wait = WaitTracker([Target(BUNDLE, "hello"), Target(BUNDLE, "channel", "shop")], DeletedGoal(), "default")
    wait.update(Update(Topic(BUNDLE, project="default"), (), is_list=True, current={}))
    assert [target.name for target in wait.pending.values()] == ["channel"]


def test_the_hint_for_a_limited_token_refers_to_an_administrator(capsys: pytest.CaptureFixture[str]) -> None:
    wait = wait_after(READY)
    wait.is_limited = True
    wait.observe(job_change(*NO_NODES, blocker=EMPTY_POOL))
    assert capsys.readouterr().err.endswith(
        "Next: ask a fleet administrator to run rmctl node join NAME --pool local\n"
    )


def test_waiting_for_a_job_to_complete_ends_if_its_bundle_is_broken() -> None:
    broken = job_change("False", "Broken", "will not be scheduled: bundle/hello is broken")
    wait = WaitTracker([Target(JOB, name(broken.document))], COMPLETED, "default")
    with pytest.raises(Stalled, match="job/hello/primary/web will not be scheduled: bundle/hello is broken"):
        wait.observe(broken)


def test_waiting_for_a_merge_outlasts_a_cancellation_which_may_be_temporary() -> None:
    define("pull-request")
    document = an_object(
        "pull-request", "site-12", ("False", "Cancelled", "is a draft"), metadata={"namespace": "default"}
    )
    cancelled = WatchChange("LISTED", "pull-request", summary_from_condition(document))
    targets = [Target(JOB._replace(name="pull-request"), "site-12")]
    WaitTracker(targets, DeletedGoal(), "default").observe(cancelled)
    wait = WaitTracker(targets, READY, "default")
    wait.observe(cancelled)
    assert list(wait.pending.values()) == targets


@pytest.mark.parametrize("reason", ["Starting", "StartDelayed", "StartFailed"])
def test_a_troubled_start_is_explained_during_the_wait_and_at_the_timeout(
    reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    starting = bundle_change("False", "Starting", "0 of 1 job running")
    troubled = job_change("False", "Starting", "is starting on n: why", blocker={"reason": reason, "message": "why"})
    wait = wait_after(READY, starting, troubled)
    assert capsys.readouterr().err.splitlines()[1:] == ["job/hello/primary/web  Starting: is starting on n: why"]
    timeout = "bundle/hello has not reached Ready after 2s: Starting, 0 of 1 job running"
    explained = f"{timeout}; job/hello/primary/web is starting on n: why"
    assert str(wait.timeout_error(2)) == explained
    wait.observe(job_change("False", "Starting", "is starting on n", phase="starting"))
    assert str(wait.timeout_error(2)) == (explained if reason == "Starting" else timeout), "only a rejection recurs"
    wait.observe(job_change("False", "Starting", "is running on n but is not ready yet", phase="running"))
    assert str(wait.timeout_error(2)) == timeout
