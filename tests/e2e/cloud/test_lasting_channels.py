"""`afterRestartLimit`: channels with backups and hot spares, whose programs exit while their source is away."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.problems import Problem
from rmctl.resources.validation import Invalid
from tests.fixtures.controller_fleets import fleet_that_tolerates_silence  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ElasticFleet, a_tier
from tests.support.improving import POOL

PRIMARY, BACKUP = "job/a/primary/web", "job/a/backup/web"
RETRY = {"afterRestartLimit": "retry"}


def a_channel(**requirements: Any) -> Any:
    requirements = {"requiredCapacity": 2, "onRuntimeFailure": "preferSpare", **requirements}
    return a_bundle(a_job_entry(requirements=requirements, restartOn="always"), resiliencePolicy={"sameNode": "forbid"})


def start(fleet: ElasticFleet, names: str, channel: Any, **tier: Any) -> None:
    fleet.apply(POOL, {"tiers": [a_tier(**tier)]})
    for name in names:
        fleet.apply(f"bundle/{name}", channel)
    shape = {"instanceType": "m5.large", "region": "eu-central-1"}
    fleet.apply("spare-pool/local", {"pool": "local", "targetCount": 2, "shape": shape})
    fleet.advance(105, step=35)


def crash(fleet: ElasticFleet, job: str, seconds: float = 30) -> None:
    fleet.exit(job, 1)
    fleet.advance(seconds, step=15)


def limit_of(fleet: ElasticFleet, name: str) -> str:
    return " ".join(row for section in fleet.why(name).sections if section.id == "final-limit" for row in section.rows)


def test_three_channels_return_after_their_source_and_take_one_spare_per_job_at_most(fleet: ElasticFleet) -> None:
    start(fleet, "abc", a_channel(**RETRY))
    while not all(job.status.phase == "dropped" for job in fleet.list("job")):
        for job in (job for job in fleet.list("job") if job.status.phase == "running"):
            fleet.exit(str(job.ref), 1)
        fleet.advance(20, step=20)
    fleet.advance(330, step=30)
    assert [fleet.condition(f"bundle/{name}")[0] for name in "abc"] == ["AllRunning"] * 3
    assert len(fleet.cloud.instances) <= 8 + 6


def test_an_early_crash_on_a_spare_closes_the_spares_until_a_minute_of_readiness(fleet: ElasticFleet) -> None:
    start(fleet, "a", a_channel(**RETRY), idleSeconds=0)
    crash(fleet, PRIMARY)
    spares = {node.name for node in fleet.list("node") if node.is_spare}
    crash(fleet, PRIMARY, seconds=105)
    assert fleet.is_running()
    assert fleet.get(PRIMARY).status.node not in spares
    crash(fleet, PRIMARY)
    assert fleet.get(PRIMARY).status.node in spares


def test_a_closed_spare_is_still_better_than_no_node(fleet: ElasticFleet) -> None:
    start(fleet, "a", a_channel(**RETRY), maxNodes=4)
    for _ in range(2):
        fleet.apply(f"node/{fleet.get(PRIMARY).status.node}", {"cordoned": True})
        crash(fleet, PRIMARY)
    assert fleet.is_running()


@pytest.mark.parametrize("limit", [0, 1])
def test_a_failed_replica_does_not_stop_the_recovery_of_the_other(fleet: ElasticFleet, limit: int) -> None:
    start(fleet, "a", a_channel(maxRestartsPerHour=limit, **RETRY))
    for _ in range(limit + 1):
        crash(fleet, PRIMARY)
    assert "will be tried again" in fleet.condition(PRIMARY)[1]
    crash(fleet, BACKUP, seconds=30 if limit else 330)
    assert fleet.condition(BACKUP)[0] == "Running"


def test_why_offers_the_field_which_revives_the_failed_job_and_restarts_no_other(fleet: ElasticFleet) -> None:
    start(fleet, "a", a_channel(maxRestartsPerHour=0))
    crash(fleet, PRIMARY)
    backup = fleet.get(BACKUP).status.instance_id
    assert limit_of(fleet, "bundle/a").endswith("To keep trying, set `afterRestartLimit: retry` in its requirements")
    ApiUser(fleet).apply("bundle/a", a_channel(maxRestartsPerHour=0, **RETRY))
    fleet.advance(60, step=15)
    assert fleet.is_running()
    assert fleet.get(BACKUP).status.instance_id == backup


def test_why_does_not_offer_the_field_where_it_would_not_help(fleet: ElasticFleet) -> None:
    start(fleet, "a", a_channel(maxRestartsPerHour=0) | {"deleteAfterSeconds": 3600})
    crash(fleet, PRIMARY)
    assert limit_of(fleet, "bundle/a").endswith("is tried again every 5 minutes")


def test_fail_makes_the_default_limit_final(fleet: ElasticFleet) -> None:
    fleet.join("own")
    fleet.apply("bundle/a", a_bundle(a_job_entry() | {"requirements": {"afterRestartLimit": "fail"}}))
    for _ in range(7):
        fleet.advance(65, step=65)
        fleet.exit(PRIMARY, 1)
    assert limit_of(fleet, PRIMARY).startswith("final, because it sets afterRestartLimit: fail")


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ({"requirements": {"onRuntimeFailure": "drop", **RETRY}}, "cannot be combined with onRuntimeFailure: drop"),
        ({"requirements": RETRY, "runToCompletion": True}, "is only for services"),
        ({"requirements": RETRY, "schedule": {"cron": "0 3 * * *"}}, "is only for services"),
    ],
)
def test_a_contradiction_is_refused(fleet: ElasticFleet, entry: Any, problem: str) -> None:
    with pytest.raises((Invalid, Problem), match=f"requirements.afterRestartLimit: `retry` {problem}"):
        ApiUser(fleet).apply("bundle/a", a_bundle(a_job_entry(**entry)))
    assert fleet.get("bundle/a") is None
