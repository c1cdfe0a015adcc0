"""A job that every usable node has refused reports that cause, whatever other nodes its pool has."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.resources.instants import rfc3339, utc_time
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import NO_IMAGE, NO_PATH, PULL_REFUSED, Deferred, Rejected
from rmctl.store import resources
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import DRIVERS, ElasticFleet, ref_of
from tests.support.gang_bundle import LEADER, a_gang

JOB = "job/app/primary/web"
ERROR = "app:1: connection refused"


def start_refused(fleet: ElasticFleet, code: str = NO_IMAGE, **entry: Any) -> None:
    fleet.refusal = lambda _agent, _start: Rejected(ERROR, code)
    fleet.apply("bundle/app", a_bundle(a_job_entry("web", **{"command": None, "image": "app:1", **entry})))
    fleet.advance(10)


def await_phase(fleet: ElasticFleet, node: str, phase: str) -> None:
    def has_phase() -> bool:
        fleet.manager.silence_detector.enqueue_silent_nodes()
        return fleet.get(f"node/{node}").status.phase == phase

    fleet.wait(has_phase, 90)


def abandon(fleet: ElasticFleet, node: str) -> None:
    fleet.disconnect(node)
    await_phase(fleet, node, "silent")
    annotations = {LOST_ANNOTATION: rfc3339(fleet.clock.time)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(f"node/{node}")), annotations=annotations))
    assert fleet.get(f"node/{node}").status.given_up


def test_a_stall_beside_an_abandoned_node_names_the_cause_the_next_try_and_the_command(fleet: ElasticFleet) -> None:
    fleet.join("gone")
    abandon(fleet, "gone")
    start_refused(fleet)
    next_try = fleet.get(JOB).status.refusals[0].at + 300
    restart = "rmctl restart app/primary/web"
    advice = f"The next try is at {utc_time(next_try)}. Fix the error, then run `{restart}` to retry immediately"
    assert fleet.condition(JOB, "Stalled") == ("NoImage", f"{ERROR} on a. {advice}")
    assert fleet.condition("bundle/app", "Stalled")[0] == "NoImage"
    assert fleet.why(JOB).steps == (restart,)
    fleet.refusal = lambda _agent, _start: None
    fleet.wait(fleet.is_running, 300)
    assert fleet.get(JOB).status.started_at == next_try


def test_a_silent_node_is_waited_for_until_it_is_lost_and_is_used_when_it_returns(fleet: ElasticFleet) -> None:
    fleet.join("away")
    agent = fleet.agents["away"]
    fleet.disconnect("away")
    await_phase(fleet, "away", "silent")
    start_refused(fleet)
    assert fleet.condition(JOB)[0] == "NoFit"
    assert fleet.why(JOB).steps[0] == "rmctl restart app/primary/web   # retries the nodes that rejected it"
    await_phase(fleet, "away", "lost")
    fleet.wait(lambda: fleet.condition(JOB)[0] == "NoImage", 31)
    fleet.refusal = lambda _agent, _start: None
    fleet.agents["away"] = agent
    fleet.restart_agent("away")
    fleet.wait(fleet.is_running, 3)
    assert fleet.get(JOB).status.node == "away"


@pytest.mark.parametrize(
    ("vcpu", "drivers", "spec", "reason"),
    [
        (1, DRIVERS, {}, "NoImage"),
        (2, (Driver("process"),), {"cordoned": True}, "NoImage"),
        (2, DRIVERS, {"taints": [{"key": "dedicated", "value": "other"}]}, "NoImage"),
        (2, DRIVERS, {"cordoned": True}, "NoFit"),
    ],
    ids=["too small", "cordoned without an engine", "dedicated", "cordoned"],
)
def test_only_a_node_that_could_run_the_job_is_waited_for(fleet: ElasticFleet, vcpu, drivers, spec, reason) -> None:
    fleet.join("other", vcpu, drivers)
    fleet.apply("node/other", spec)
    start_refused(fleet, requirements={"requiredCapacity": 1.5})
    assert fleet.condition(JOB)[0] == reason


def test_an_update_beside_an_abandoned_node_keeps_the_old_instance_and_names_its_next_pull(fleet: ElasticFleet) -> None:
    fleet.join("gone")
    abandon(fleet, "gone")
    old, new = (a_bundle(a_job_entry("web", command=None, image=image)) for image in ("app:0", "app:1"))
    fleet.apply("bundle/app", old)
    fleet.wait(fleet.is_running, 5)
    instance = fleet.get(JOB).status.instance_id
    fleet.pull_result = Deferred(ERROR, 300.0, PULL_REFUSED)
    fleet.apply("bundle/app", new)
    assert fleet.condition(JOB, "Stalled")[0] == "NoImage"
    assert fleet.get(JOB).status.instance_id == instance
    (section,) = (section for section in fleet.why(JOB).sections if section.id == "next-pull")
    assert section.rows == (f"the pull is repeated at {utc_time(fleet.clock.time + 300)}",)


def test_a_gang_stalls_beside_an_abandoned_node(fleet: ElasticFleet) -> None:
    fleet.join("b")
    fleet.join("gone")
    abandon(fleet, "gone")
    fleet.refusal = lambda _agent, _start: Rejected(ERROR, NO_IMAGE)
    fleet.apply("bundle/g", a_gang())
    fleet.advance(10)
    assert fleet.condition(LEADER)[0] == "NoImage"


def test_a_timeout_alone_does_not_fail_a_job_whose_path_may_be_on_the_lost_node(fleet: ElasticFleet) -> None:
    fleet.join("away")
    fleet.disconnect("away")
    await_phase(fleet, "away", "lost")
    start_refused(fleet, NO_PATH)
    fleet.advance(31)
    assert fleet.condition(JOB)[0] == "NoFit"
    annotations = {LOST_ANNOTATION: rfc3339(fleet.clock.time)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of("node/away")), annotations=annotations))
    fleet.advance(31)
    assert fleet.get(JOB).status.verdict.reason == "NoPath"


@pytest.mark.parametrize("rejoin", [True, False])
def test_a_node_that_joins_again_does_not_inherit_a_refusal(fleet: ElasticFleet, rejoin: bool) -> None:
    start_refused(fleet)
    fleet.refusal = lambda _agent, _start: None
    fleet.restart_agent("a", rejoin=rejoin)
    fleet.advance(3)
    assert fleet.condition(JOB)[0] == ("Running" if rejoin else "NoImage")
