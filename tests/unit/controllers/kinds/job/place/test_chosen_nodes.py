"""A job is called pinned only if its spec or its data ties it to a node."""

from __future__ import annotations

from tests.support.job_stage import JobStage, a_job


def two_nodes(**spec: object) -> JobStage:
    env = JobStage(a_job(image="web:1", command=None, **spec))
    for name in ("node-a", "node-b"):
        env.node(name, labels={"rmctl/driver.container": ("1", "system")})
    return env.up()


def last_rejections(env: JobStage) -> list[str]:
    return list([event for event in env.events if event.type == "PlacementDecision"][-1].payload["refused"])


def test_an_update_in_place_is_not_described_as_a_pin() -> None:
    env = two_nodes()
    home, old = env.job.status.node, env.instance_id
    env.spec(image="web:2").run()
    env.respond(next(key for key, effect in env.effects.items() if effect.kind == "PullImage"), "applied").run()
    env.report("exited", instance=old, code=0).run()
    assert last_rejections(env) == [f"is excluded: rmctl had already chosen {home} for the job"]


def test_a_node_in_the_spec_is_a_pin() -> None:
    assert last_rejections(two_nodes(node="node-b")) == ["is excluded: the job is pinned to node-b"]
