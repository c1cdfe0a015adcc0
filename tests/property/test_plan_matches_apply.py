"""On a quiet fleet, `plan` names the nodes that `apply` then uses."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from rmctl.resources.names import job_display_name
from rmctl.store import resources
from rmctl.store.capacity import ledger
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import ElasticFleet, elastic_fleet, ref_of

pytestmark = pytest.mark.slow
SEEDS = range(6)
TRAITS = {
    "single": lambda job: a_bundle(job("web")),
    "several": lambda job: a_bundle(job("web"), job("api"), job("db")),
    "count": lambda job: a_bundle(job("web", count=3)),
    "gang": lambda job: a_bundle(job("train", count=2, gang=True)),
    "array": lambda job: a_bundle(job("sweep", count=1, tasks={"total": 9})),
    "co-located": lambda job: a_bundle(job("web", coLocateWith=["db"]), job("db")),
    "separate": lambda job: a_bundle(job("web", separateFrom=["db"]), job("db")),
    "backup": lambda job: a_bundle(job("web"), resiliencePolicy={"sameNode": "forbid"}),
    "dependent": lambda job: a_bundle(job("db"), job("web", after={"db": "ready"})),
    "volume": lambda job: a_bundle(job("db", image="db:1", container={"volumes": {"/data": "data"}})),
}


def planned_nodes(fleet: ElasticFleet, name: str, document: dict) -> dict[str, str | None]:
    jobs = fleet.plan(**{name: document})
    is_blocked = any(job.node is None and not job.waits_for for job in jobs)
    return {job.job: None if job.waits_for and is_blocked else job.node for job in jobs}


def actual_nodes(fleet: ElasticFleet, name: str) -> dict[str, str | None]:
    jobs = (job for job in fleet.list("job") if job.spec.bundle == name)
    with fleet.store.read() as tx:
        allocated = {allocation.uid: allocation.node for allocation in ledger.list_allocations(tx)}
    return {job_display_name(job.name): allocated.get(job.uid) for job in jobs}


@pytest.mark.parametrize("seed", SEEDS)
def test_a_plan_names_the_nodes_that_the_apply_uses(tmp_path: Path, clouds: Clouds, seed: int) -> None:
    draw = random.Random(seed)

    def job(name: str, **fields: object) -> dict:
        return a_job_entry(name, requirements={"requiredCapacity": draw.choice([0.5, 1, 2, 3])}, **fields)

    with elastic_fleet(tmp_path, clouds) as fleet:
        pool = a_pool()
        pool["tiers"][0]["packingStrategy"] = draw.choice(["binpack", "spread"])
        fleet.apply("pool/local", pool)
        for number in range(6):
            fleet.join(f"n{number}", draw.choice([4, 4, 8]))
            labels = {"fabric.domain": draw.choice("abc")}
            fleet.write(lambda tx, node=f"node/n{number}", labels=labels: label(tx, node, labels))
        for trait in draw.sample(sorted(TRAITS), len(TRAITS)):
            document = TRAITS[trait](job)
            planned = planned_nodes(fleet, trait, document)
            fleet.apply(f"bundle/{trait}", document)
            fleet.advance(2)
            assert actual_nodes(fleet, trait) == planned, trait
            if None in planned.values():  # it would compete with the next bundle
                fleet.delete(f"bundle/{trait}")


def label(tx, node: str, labels: dict[str, str]) -> None:
    stored = resources.get(tx, ref_of(node))
    resources.replace(tx, stored, labels={**stored.labels, **labels})
