"""Jobs on reclaimed instances restart without backoff, and the loss does not count as a failure."""

from __future__ import annotations

import pytest

from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.move_slot import MoveSlot
from tests.support.job_stage import Stage, begun, crash, stage


def reclaim(on: Stage) -> JobStatus:
    """Reclaim the job's node, and return the job's status right after the loss. The node then returns empty."""
    node, instance = on.job.status.node, on.instance_id
    assert node is not None
    on.interrupted = frozenset({node})
    on.state(node, silent=True, lost=True).run()
    status = on.job.status
    on.state(node, silent=False, lost=False).told("exited", instance, code=None)
    on.interrupted = frozenset()
    begun(on)
    return status


def counts(status: JobStatus) -> tuple[int, int, int, int]:
    restarts = status.restarts
    return restarts.last_hour, restarts.failed, restarts.lost, restarts.reclaimed


@pytest.mark.req("F149", "F290", "F291", "F428")
def test_twenty_reclaims_in_an_hour_affect_neither_the_restart_limit_nor_the_backoff():
    on = stage().up()
    for number in range(1, 21):
        status = reclaim(on.after(60))
        assert (status.phase, status.next_start_at, counts(status)) == ("starting", None, (0, 0, 0, number))
    assert crash(on) == 5
    assert counts(on.job.status) == (1, 1, 0, 20)


def test_last_exit_reports_the_reclaim():
    status = reclaim(stage().up())
    assert status.last_exit is not None
    assert status.last_exit.reason == "lost with node-a, whose machine was taken away"


@pytest.mark.req("F289")
def test_a_job_with_drop_is_dropped_with_its_machine():
    on = stage(requirements={"onRuntimeFailure": "drop", "essential": False}).up()
    on.interrupted = frozenset({"node-a"})
    on.state("node-a", silent=True, lost=True).run()
    assert on.job.status.phase == "dropped"


@pytest.mark.req("FA27")
def test_job_crash_on_an_interrupted_node_counts_as_a_failure():
    on = stage().up()
    on.interrupted = frozenset({"node-a"})
    assert crash(on) == 5
    assert counts(on.job.status) == (1, 1, 0, 0)


def test_exit_caused_by_a_reboot_of_an_interrupted_node_counts_as_a_reclaim():
    on = stage().up()
    on.interrupted = frozenset({"node-a"})
    on.ended(code=None, reason="node restarted")
    assert (on.job.status.phase, counts(on.job.status)) == ("starting", (0, 0, 0, 1))


@pytest.mark.req("FA27")
def test_a_loss_after_the_notice_was_withdrawn_counts():
    on = stage().up()
    on.state("node-a", silent=True, lost=True).run()
    assert (on.job.status.restarts.lost, on.job.status.restarts.reclaimed) == (1, 0)


@pytest.mark.parametrize(
    ("urgent", "permit", "phase"),
    [(True, None, "stoppingSource"), (False, None, "preparing"), (True, "move", "preparing")],
)
def test_a_certain_reclaim_waits_for_the_other_replica_but_not_for_the_pool(urgent: bool, permit, phase: str):
    on = stage("node-a", "node-b").up().migrate().peer(permit=permit)
    on.slots["b"] = MoveSlot("b", Ref("job", "x.primary.web", "default"), "x", "primary", "local", taken=True)
    on.interrupted = frozenset({"node-a"})
    on.urgent = on.interrupted if urgent else frozenset()
    on.run()
    on.answer("prepare/1/2", "applied").told("prepared", "u-1.1.2").run()
    assert on.job.status.move is not None
    assert on.job.status.move.phase == phase
