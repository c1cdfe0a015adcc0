"""Co-located jobs when a node lacks the executable of one group member."""

from __future__ import annotations

from dataclasses import replace

from rmctl.resources.names import Ref
from tests.support.job_situations import lacks_program
from tests.support.job_stage import JobStage, complete_start, stage


def beside_log(*nodes: str) -> JobStage:
    """A job whose executable is missing on node-a, where the other member of its group is running."""
    env = stage(*nodes, coLocateWith=["log"])
    env.sibling("ch.primary.log", on="node-a", coLocateWith=["web"])
    env.siblings[0] = replace(env.siblings[0], node="node-a")
    env.run()
    assert lacks_program(env) == "node-a"
    return env


def test_job_with_a_missing_executable_moves_and_enqueues_its_group() -> None:
    env = beside_log("node-a", "node-b")
    assert env.job.status.node == "node-b"
    status = env.job.status
    env.respond(f"start/{status.run_generation}/{status.attempt}", "applied").report("running").report("ready")
    assert Ref("job", "ch.primary.log", "default") in env.run().enqueue


def test_next_node_must_fit_the_whole_group() -> None:
    env = stage(coLocateWith=["log"], requirements={"requiredCapacity": 2})
    env.sibling("ch.primary.log", on="node-a", coLocateWith=["web"], requirements={"requiredCapacity": 2})
    env.node("node-b", vcpu=3).run()
    assert lacks_program(env) == "node-a"
    assert env.job.status.node is None


def running_beside(*, lacking: str, node: str | None, serves: bool = True) -> JobStage:
    env = stage(coLocateWith=["log"]).sibling("ch.primary.log", waits=True, coLocateWith=["web"]).up()
    assert env.job.status.node == "node-a"
    if node is not None:
        env.sibling("ch.primary.log", on=node, coLocateWith=["web"]).siblings.pop()
    env.siblings[0] = replace(
        env.siblings[0], lacking=frozenset({lacking}), node=node, serves=serves, is_pending=node is None
    )
    env.run()
    return env


def test_group_follows_a_moved_member_without_counting_a_restart() -> None:
    env = running_beside(lacking="node-a", node="node-b")
    assert env.job.status.phase == "stopping"
    env.report("exited", "u-1.1.1", code=0).run()
    complete_start(env)
    assert (env.job.status.node, env.condition_tuple()) == ("node-b", ("True", "Running", "is running on node-b"))
    assert (env.job.status.restarts.last_hour, env.job.status.restarts.failed) == (0, 0)


def test_group_does_not_follow_a_member_that_is_not_serving() -> None:
    assert running_beside(lacking="node-a", node=None, serves=False).job.status.phase == "running"
    assert running_beside(lacking="node-a", node="node-b", serves=False).job.status.phase == "running"


def test_group_placement_avoids_nodes_that_lack_a_members_executable() -> None:
    env = stage(coLocateWith=["log"]).sibling("ch.primary.log", waits=True, coLocateWith=["web"])
    env.siblings[0] = replace(env.siblings[0], lacking=frozenset({"node-a"}))
    env.run()
    assert env.job.status.node == "node-b"
    everywhere = stage(coLocateWith=["log"]).sibling("ch.primary.log", waits=True, coLocateWith=["web"])
    everywhere.siblings[0] = replace(everywhere.siblings[0], lacking=frozenset({"node-a", "node-b"}))
    everywhere.run()
    assert everywhere.job.status.node == "node-a"
