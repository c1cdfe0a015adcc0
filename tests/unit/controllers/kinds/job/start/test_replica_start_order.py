"""A replica that starts again as a whole keeps the order of its `ready` dependencies."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.builders import a_job_entry
from tests.support.elastic_fleet import ElasticFleet

pytestmark = pytest.mark.slow

CACHE, API, WEB = (f"job/shop/primary/{name}" for name in ("cache", "api", "web"))
WAITING = "is waiting for shop/primary/cache to be ready"


def deploy(fleet: ElasticFleet, *never_restarted: str) -> None:
    """Run the chain cache, api, web on `a`, and add the node `b`. Later instances do not become ready by themselves."""

    def entry(name: str, **after: str) -> Document:
        policy = {"onRuntimeFailure": "drop"} if name in never_restarted else {}
        requirements = {"requiredCapacity": 0.25, "essential": False, **policy}
        return a_job_entry(name, image="app:1", after=after, requirements=requirements)

    jobs = [entry("cache"), entry("api", cache="ready"), entry("web", api="ready")]
    fleet.apply("bundle/shop", {"pool": "local", "network": "private", "jobs": jobs})
    fleet.join("b")
    fleet.becomes_ready = False


def running(fleet: ElasticFleet, node: str) -> list[str]:
    instances = fleet.agents[node].instances.values()
    return sorted(row.job.rpartition(".")[2] for row in instances if row.state in ("running", "ready"))


def report(fleet: ElasticFleet, job: str, **changes: Any) -> None:
    status = fleet.get(job).status
    fleet.agents[status.node].report(status.instance_id, **changes)


def make_ready(fleet: ElasticFleet, job: str) -> None:
    report(fleet, job, state="ready", ready_at=fleet.clock.time)
    fleet.advance(1)


def drain(fleet: ElasticFleet) -> None:
    fleet.apply("drain/a", {"node": "a"})
    fleet.advance(2)


def assert_starts_in_order(fleet: ElasticFleet, node: str) -> None:
    assert running(fleet, node) == ["cache"]
    assert fleet.condition(API) == ("WaitingForJob", f"is assigned to {node} and {WAITING}")
    make_ready(fleet, CACHE)
    assert running(fleet, node) == ["api", "cache"]
    make_ready(fleet, API)
    assert running(fleet, node) == ["api", "cache", "web"]


def test_a_drain_starts_the_jobs_in_order(fleet: ElasticFleet) -> None:
    deploy(fleet, "api")
    drain(fleet)
    assert fleet.get(API).status.move.reason == WAITING
    assert "rmctl why job/shop/primary/cache" in repr(fleet.why(API))
    fleet.restart_server()
    assert_starts_in_order(fleet, "b")


def test_each_job_has_the_whole_timeout_of_the_move_to_become_ready(fleet: ElasticFleet) -> None:
    deploy(fleet, "api", "web")
    drain(fleet)
    for job in (CACHE, API, WEB):
        fleet.advance(100, step=10)
        assert fleet.get(job).status.move.phase == "startingTarget"
        make_ready(fleet, job)
    assert [job.status for job in fleet.get("drain/a").status.jobs] == ["migrated"] * 3
    assert len(fleet.agents["b"].starts) == 3


def test_the_jobs_keep_waiting_after_the_drain_if_their_dependency_is_slow(fleet: ElasticFleet) -> None:
    deploy(fleet, "api", "web")
    drain(fleet)
    fleet.exit(CACHE, 1)
    fleet.advance(2 * (120 + 3 * 30), step=10)  # two timeouts in turn, which allow for the whole chain to stop
    status = fleet.get("drain/a").status
    assert (status.phase, sorted(job.reason for job in status.jobs)) == (
        "done",
        [
            "is restarting on b: the new instance ended before it was ready: exit 1",
            *["moved to b, but it is not ready there yet"] * 2,
        ],
    )
    assert_starts_in_order(fleet, "b")


def test_a_job_does_not_wait_for_a_dependency_that_has_failed(fleet: ElasticFleet) -> None:
    deploy(fleet, "cache")
    drain(fleet)
    fleet.exit(CACHE, 1)
    fleet.advance(1)
    assert running(fleet, "b") == ["api"]


@pytest.mark.parametrize(("stopped", "left"), [(CACHE, ["api"]), (API, ["cache", "web"])])
def test_stopping_either_job_ends_the_wait(fleet: ElasticFleet, stopped: str, left: list[str]) -> None:
    deploy(fleet)
    drain(fleet)
    fleet.apply(stopped, {"active": False, "restartedAt": rfc3339(fleet.clock.time)})
    fleet.advance(2)
    assert running(fleet, "b") == left


def test_the_jobs_of_a_lost_node_start_in_order(fleet: ElasticFleet) -> None:
    deploy(fleet)
    fleet.disconnect("a")
    fleet.advance(120, step=5)
    assert_starts_in_order(fleet, "b")


@pytest.mark.parametrize("cause", ["nodeShutdown", "nodeLost", "engineRestarted"])
def test_the_jobs_of_a_rebooted_node_start_in_order(fleet: ElasticFleet, cause: str) -> None:
    deploy(fleet)
    fleet.apply("node/b", {"cordoned": True})
    fleet.advance(1)
    for job in (WEB, API, CACHE):
        report(fleet, job, state="exited", cause=cause, ran_seconds=9.0)
    fleet.advance(6)
    assert_starts_in_order(fleet, "a")


def test_a_dependency_that_survives_an_engine_restart_delays_the_job_only_briefly(fleet: ElasticFleet) -> None:
    deploy(fleet)
    fleet.advance(1)
    report(fleet, API, state="exited", cause="engineRestarted", ran_seconds=9.0)
    fleet.advance(40, step=5)
    assert running(fleet, "a") == ["api", "cache", "web"]


def test_a_job_that_crashes_restarts_without_waiting(fleet: ElasticFleet) -> None:
    deploy(fleet)
    fleet.exit(CACHE, 1)
    fleet.exit(API, 1)
    fleet.advance(6)
    assert (running(fleet, "a"), len(fleet.agents["a"].starts)) == (["api", "cache", "web"], 5)
