"""Drives `disruption.improve` on an `ElasticFleet`, and reads what it did."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

from rmctl.api.http import sandboxes
from rmctl.api.http.explain.why import build_report
from rmctl.api.http.presenters.base import Sources
from rmctl.api.http.sandboxes import explain_instance
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.controllers.providers.machines.cloud import NODE_TAG
from rmctl.resources.durations import HOUR
from rmctl.resources.names import job_display_name
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import BOOT_SECONDS, FIXED, ElasticFleet, a_tier

POOL = "pool/local"
XLARGE = {"instanceType": "c6i.xlarge", "totalCapacity": 4, "totalCores": 4, "memoryMiB": 4096, "pricePerHour": 0.17}
DOUBLE = {"instanceType": "m5.2xlarge", "totalCapacity": 8, "totalCores": 8, "memoryMiB": 4096, "pricePerHour": 0.4}
OVERLAP = {"migrationStrategy": "overlap"}
NEW_IMAGE = {"image": "ami-03cf127a", "containers": True}
PATIENT = {"silentSeconds": 1e6, "lostSeconds": 2e6}
DATABASE = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}


def set_tier(fleet: ElasticFleet, *types: Any, **tier: Any) -> None:
    fleet.apply(POOL, {"tiers": [FIXED, a_tier("cloud", candidateInstanceTypes=types or [XLARGE], **tier)]})


def improve(fleet: ElasticFleet, *reasons: str, **disruption: Any) -> None:
    fleet.apply(POOL, {"disruption": {"improve": list(reasons), "quietSeconds": 0, **disruption}})


def rent(fleet: ElasticFleet, **jobs: float) -> str:
    """Run movable jobs, wait for their instance, and return the first job's node."""
    for name, vcpu in jobs.items():
        fleet.apply(f"bundle/{name}", a_bundle(a_job_entry(requirements={"requiredCapacity": vcpu}, **OVERLAP)))
    return boot(fleet, next(iter(jobs)))


def boot(fleet: ElasticFleet, bundle: str) -> str:
    fleet.advance(BOOT_SECONDS + 2, step=BOOT_SECONDS + 1)
    return fleet.get(f"job/{bundle}/primary/web").status.node


def sweep(fleet: ElasticFleet) -> None:
    """Store a proposal, which the pool takes in the same transaction. No effect is applied yet."""
    ImprovementSweeper(fleet.store, fleet.clock, fleet.manager.fleet).step()


def play(fleet: ElasticFleet, rounds: int = 1, pause: float = 0.0) -> None:
    for _ in range(rounds):
        sweep(fleet)
        for _ in range(30):
            fleet.advance(2, step=2)
            if not state(fleet) or not state(fleet).current:
                break
        fleet.advance(pause, step=pause)


def state(fleet: ElasticFleet) -> Any:
    return fleet.get(POOL).status.improvement


def history(fleet: ElasticFleet) -> list[tuple[str, str]]:
    return [(action.reason, action.phase) for action in state(fleet).history]


def findings(fleet: ElasticFleet) -> list[str]:
    return [finding.describe() for finding in state(fleet).findings]


def instances(fleet: ElasticFleet) -> list[str]:
    return sorted(instance.request.instance_type for instance in fleet.cloud.live_instances)


def cordoned(fleet: ElasticFleet) -> list[str]:
    return [node.name for node in fleet.manager.fleet.view.pool("local") if node.no_schedule]


def roll(fleet: ElasticFleet) -> None:
    """Let the planner act until it has started nothing for two rounds, which outlasts a new instance's proving time."""
    idle_rounds = 0
    while idle_rounds < 2:
        started = state(fleet).started
        play(fleet, pause=600)
        idle_rounds = idle_rounds + 1 if state(fleet).started == started else 0


def let_planner_finish(fleet: ElasticFleet, holds: Callable[[], bool] = lambda: True) -> None:
    """Like `roll`, for boots of any length. `holds` must be true after every step."""
    idle_steps = 0
    for _ in range(200):
        sweep(fleet)
        assert holds()
        states = [pool.status.improvement for pool in fleet.list("pool")]
        is_acting = any(each and each.current for each in states)
        idle_steps = 0 if is_acting else idle_steps + 1
        if idle_steps > 4:
            return
        seconds = 45 if is_acting else 150
        fleet.advance(seconds, step=seconds)
    raise AssertionError(f"the planner has not finished: {history(fleet)}")


def cost(fleet: ElasticFleet) -> float:
    """The hourly price of the instances that are running at the provider."""
    nodes = (fleet.get(f"node/{instance.tags[NODE_TAG]}") for instance in fleet.cloud.live_instances)
    return round(sum(node.spec.instance.shape.price_per_hour for node in nodes), 6)


def run(fleet: ElasticFleet, name: str, vcpu: float = 1, *, requirements: Any = None, **entry: Any) -> None:
    requirements = {"requiredCapacity": vcpu, **(requirements or {})}
    fleet.apply(f"bundle/{name}", a_bundle(a_job_entry(requirements=requirements, **entry)))


def nodes_of(fleet: ElasticFleet) -> dict[str, str | None]:
    return {job_display_name(job.name): job.status.node for job in fleet.list("job")}


def why_it_stays(fleet: ElasticFleet, node: str) -> Any:
    resource = fleet.get(f"node/{node}")
    with patch.object(sandboxes, "BRIEF_SECONDS", HOUR), fleet.store.read() as tx:
        sources = Sources(explain_instance=partial(explain_instance, tx, fleet.manager.fleet.copy()))
        return next(section.rows for section in build_report(tx, resource, sources).sections if section.id == "stays")
