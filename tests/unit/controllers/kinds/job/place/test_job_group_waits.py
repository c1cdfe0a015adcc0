"""The members of an unschedulable co-located group must not enqueue each other forever."""

from __future__ import annotations

from tests.support.job_stage import JobStage, a_job


def test_failed_placement_enqueues_only_members_that_have_not_tried_yet() -> None:
    env = JobStage(job=a_job(coLocateWith=["log", "web2"], requirements={"requiredCapacity": 64})).node("node-a")
    env.sibling("ch.primary.log", waits=True, untried=True, coLocateWith=["web"])
    env.sibling("ch.primary.web2", waits=True, coLocateWith=["web"])
    decision = env.run()
    assert decision.status.phase == "pending"
    assert [ref.name for ref in decision.enqueue if ref.kind == "job"] == ["ch.primary.log"]
