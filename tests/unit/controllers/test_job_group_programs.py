"""Co-located jobs when a node lacks the executable of one group member."""

from __future__ import annotations

from dataclasses import replace

from rmctl.resources.names import Ref
from tests.support.job_stage import Stage, begun, stage
from tests.unit.controllers.test_job_recovery import lacks_program


def beside_log(*nodes: str) -> Stage:
    """A job whose executable is missing on node-a, where the other member of its group is running."""
    on = stage(*nodes, coLocateWith=["log"])
    on.sibling("ch.primary.log", on="node-a", coLocateWith=["web"])
    on.siblings[0] = replace(on.siblings[0], node="node-a")
    on.run()
    assert lacks_program(on) == "node-a"
    return on


def test_job_with_a_missing_executable_moves_and_enqueues_its_group() -> None:
    on = beside_log("node-a", "node-b")
    assert on.job.status.node == "node-b"
    status = on.job.status
    on.answer(f"start/{status.run_generation}/{status.attempt}", "applied").told("running").told("ready")
    assert Ref("job", "ch.primary.log", "default") in on.run().wake


def test_next_node_must_fit_the_whole_group() -> None:
    on = stage(coLocateWith=["log"], requirements={"requiredCapacity": 2})
    on.sibling("ch.primary.log", on="node-a", coLocateWith=["web"], requirements={"requiredCapacity": 2})
    on.node("node-b", vcpu=3).run()
    assert lacks_program(on) == "node-a"
    assert on.job.status.node is None


def running_beside(*, lacking: str, node: str | None, serves: bool = True) -> Stage:
    on = stage(coLocateWith=["log"]).sibling("ch.primary.log", waits=True, coLocateWith=["web"]).up()
    assert on.job.status.node == "node-a"
    if node is not None:
        on.sibling("ch.primary.log", on=node, coLocateWith=["web"]).siblings.pop()
    on.siblings[0] = replace(on.siblings[0], lacking=frozenset({lacking}), node=node, serves=serves, waits=node is None)
    on.run()
    return on


def test_group_follows_a_moved_member_without_counting_a_restart() -> None:
    on = running_beside(lacking="node-a", node="node-b")
    assert on.job.status.phase == "stopping"
    on.told("exited", "u-1.1.1", code=0).run()
    begun(on)
    assert (on.job.status.node, on.said()) == ("node-b", ("True", "Running", "runs on node-b"))
    assert (on.job.status.restarts.last_hour, on.job.status.restarts.failed) == (0, 0)


def test_group_does_not_follow_a_member_that_is_not_serving() -> None:
    assert running_beside(lacking="node-a", node=None, serves=False).job.status.phase == "running"
    assert running_beside(lacking="node-a", node="node-b", serves=False).job.status.phase == "running"


def test_group_placement_avoids_nodes_that_lack_a_members_executable() -> None:
    on = stage(coLocateWith=["log"]).sibling("ch.primary.log", waits=True, coLocateWith=["web"])
    on.siblings[0] = replace(on.siblings[0], lacking=frozenset({"node-a"}))
    on.run()
    assert on.job.status.node == "node-b"
    everywhere = stage(coLocateWith=["log"]).sibling("ch.primary.log", waits=True, coLocateWith=["web"])
    everywhere.siblings[0] = replace(everywhere.siblings[0], lacking=frozenset({"node-a", "node-b"}))
    everywhere.run()
    assert everywhere.job.status.node == "node-a"
