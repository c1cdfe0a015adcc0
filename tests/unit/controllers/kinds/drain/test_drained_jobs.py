"""The state that a drain records for each job that leaves its node."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.drain.jobs import ObservedJob, departed_job
from tests.support.drain_views import a_drain, a_job, a_move, a_view, decide, here, job_states


def test_a_job_that_is_starting_on_its_target_counts_as_migrated() -> None:
    """The state is recorded only once, so it must not say "without a migration"."""
    job = a_job(node="b")
    move = a_move(job, "startingTarget", source_node="a", target_node="b")
    drained = departed_job(ObservedJob(job.ref, job, on_node=False, migrations=(move,)), "a", None)
    assert (drained.status, drained.reason, drained.migration_id) == ("migrated", "is running on b", move.name)


def test_a_job_that_left_after_an_aborted_migration_counts_as_moved() -> None:
    job = a_job(node="b")
    move = a_move(job, "aborted", source_node="a", target_node="b")
    assert departed_job(ObservedJob(job.ref, job, on_node=False, migrations=(move,)), "a", None).status == "moved"


@pytest.mark.req("F269")
def test_a_drain_records_a_distinct_state_for_each_outcome() -> None:
    left = a_job("a", node="b")
    moved = a_move(left, "done", source_node="a", target_node="b")
    jobs = (
        ObservedJob(left.ref, left, on_node=False, migrations=(moved,)),
        ObservedJob(a_job("b").ref, a_job("b", node="b"), on_node=False),
        here(a_job("c")),
        here(a_job("d", requirements={"requiredCapacity": 9, "onRuntimeFailure": "avoidSpare"})),
        here(a_job("e", active=False)),
    )
    states = [state for _, state, _ in job_states(decide(a_drain(), a_view(*jobs)))]
    assert states == ["migrated", "moved", "migrating", "stuck", "terminated"]
