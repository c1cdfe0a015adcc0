"""A job with `unhealthyAfterSeconds` may stay unready, and a job that awaits it as `settled` starts regardless."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.instants import rfc3339
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.builders import a_job_entry
from tests.support.elastic_fleet import ElasticFleet

SHOP, DB, WEB = "bundle/shop", "job/shop/primary/db", "job/shop/primary/web"


def apply(fleet: ElasticFleet, goal: str = "settled", policy: str = "avoidSpare", web: str = "1", **db: Any) -> None:
    small = {"requiredCapacity": 0.1, "essential": False}
    db |= {"readiness": {"exec": ["check"], "graceSeconds": 60}, "unhealthyAfterSeconds": 20}
    jobs = [
        a_job_entry("db", image="app:1", requirements=small | {"onRuntimeFailure": policy}, **db),
        a_job_entry("web", image="app:1", requirements=small, after={"db": goal}, env={"V": web}),
    ]
    fleet.apply(SHOP, {"pool": "local", "network": "private", "jobs": jobs})


def started(fleet: ElasticFleet, node: str = "a") -> list[str]:
    return [start.spec.job_name for start in fleet.agents[node].starts]


def reason(fleet: ElasticFleet, name: str, type_: str = "Ready") -> str:
    return (fleet.condition(name, type_) or ("",))[0]


def report(fleet: ElasticFleet, job: str, **changes: Any) -> None:
    status = fleet.get(job).status
    fleet.agents[status.node].report(status.instance_id, **changes)
    fleet.advance(1)


@pytest.mark.parametrize(("goal", "expected"), [("settled", ["db", "web"]), ("ready", ["db"])])
def test_only_settled_goes_ahead_of_an_unhealthy_job(fleet: ElasticFleet, goal: str, expected: list[str]) -> None:
    fleet.becomes_ready = False
    apply(fleet, goal)
    fleet.advance(19, step=10)
    assert (reason(fleet, DB), started(fleet)) == ("Starting", ["db"])
    assert "fails if" not in repr(fleet.why(DB))
    fleet.restart_server()
    fleet.advance(2)
    assert (reason(fleet, DB), started(fleet)) == ("NotReady", expected)

    fleet.advance(60, step=10)
    assert (reason(fleet, SHOP), reason(fleet, SHOP, "Stalled")) == ("JobNotReady", "")
    report(fleet, DB, state="ready", ready_at=fleet.clock.time)
    assert (reason(fleet, DB), started(fleet)) == ("Running", ["db", "web"])
    assert fleet.get(DB).status.startup is None


@pytest.mark.parametrize(("policy", "code"), [("drop", 1), ("avoidSpare", 1), ("drop", 0)])
def test_any_exit_settles_a_job(fleet: ElasticFleet, policy: str, code: int) -> None:
    fleet.becomes_ready = False
    apply(fleet, policy=policy)
    fleet.exit(DB, code)
    assert started(fleet) == ["db", "web"]


@pytest.mark.parametrize("trouble", ["failed", "unready", "stopped"])
def test_a_job_restarts_although_its_dependency_is_down(fleet: ElasticFleet, trouble: str) -> None:
    apply(fleet, policy="drop")
    if trouble == "failed":
        fleet.exit(DB, 1)
    elif trouble == "unready":
        report(fleet, DB, ready=False)
    else:
        fleet.apply(DB, {"active": False, "restartedAt": rfc3339(fleet.clock.time)})
    fleet.apply(WEB, {"restartedAt": rfc3339(fleet.clock.time)})
    fleet.advance(2)
    assert started(fleet) == ["db", "web", "web"]


def test_a_rollout_halts_after_the_grace_period_and_spares_the_other_member(fleet: ElasticFleet) -> None:
    apply(fleet, count=2)
    fleet.becomes_ready = False
    apply(fleet, count=2, env={"V": "2"})
    fleet.advance(55, step=5)
    assert reason(fleet, SHOP, "Stalled") == ""
    fleet.advance(10, step=5)
    assert "not ready within 1m" in fleet.get(SHOP).status.rollout.halt.message
    assert (started(fleet)[3:], fleet.get(DB).spec.env) == (["db", "db"], {})


def test_an_unhealthy_job_does_not_hold_up_later_changes_to_others(fleet: ElasticFleet) -> None:
    apply(fleet)
    fleet.apply(SHOP, {"update": {"onFailure": "halt"}})
    fleet.becomes_ready = False
    apply(fleet, env={"V": "2"})
    fleet.advance(70, step=10)
    apply(fleet, env={"V": "2"}, web="2")
    fleet.advance(2)
    assert started(fleet) == ["db", "web", "db", "web"]


def test_a_job_that_is_never_restarted_stalls_its_bundle_until_it_is_ready(fleet: ElasticFleet) -> None:
    fleet.becomes_ready = False
    apply(fleet, policy="drop")
    fleet.advance(70, step=10)
    assert reason(fleet, SHOP, "Stalled") == "NotReady"
    report(fleet, DB, state="ready", ready_at=fleet.clock.time)
    assert reason(fleet, SHOP, "Stalled") == ""


@pytest.mark.parametrize("event", ["drain", "reboot"])
def test_a_replica_that_starts_again_waits_as_it_did_at_first(fleet: ElasticFleet, event: str) -> None:
    apply(fleet)
    fleet.exit(DB, 1)  # an earlier crash settles nothing
    fleet.advance(10, step=5)
    fleet.becomes_ready = False
    node, before = ("b", 0) if event == "drain" else ("a", 3)
    if event == "drain":
        fleet.join("b")
        fleet.apply("drain/a", {"node": "a"})
    else:
        for job in (DB, WEB):
            report(fleet, job, state="exited", cause="nodeShutdown", signal=15, ran_seconds=10.0)

    def running() -> list[str]:
        rows = list(fleet.agents[node].instances.values())[before:]
        return sorted(row.job.rpartition(".")[2] for row in rows if row.state == "running")

    fleet.advance(15, step=5)
    assert running() == ["db"]
    fleet.advance(15, step=5)
    assert running() == ["db", "web"]


def test_an_unhealthy_job_is_bound_to_its_data(fleet: ElasticFleet) -> None:
    fleet.becomes_ready = False
    apply(fleet, container={"volumes": {"/data": "data"}})
    fleet.advance(30, step=10)
    assert fleet.get(DB).status.data_node == "a"
