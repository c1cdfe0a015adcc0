"""`why` reports for a job that is waiting for a cloud instance, and for a pool with an elastic tier."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.api.http.explain.why import build_report
from rmctl.api.http.pages.detail import detail
from rmctl.api.http.presenters.report import Section
from rmctl.controllers.cloud.provider_requests import MachineRequest, launch_effect
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.registry import WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.node import MachineStatus
from rmctl.resources.kinds.pool import BackOff, TierStatus
from rmctl.resources.names import Ref
from rmctl.store import effects, resources
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_spec, a_pool
from tests.support.fake_environment import FakeClock

JOB = Ref("job", "b.primary.web", "default")
NODE = Ref("node", "spot-1")
TIER = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "candidateInstanceTypes": [
        {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "pricePerHour": 0.04},
    ],
}
SPEC = {"pool": POOL.name, "tier": "spot", "provider": "aws", "instanceType": "m5.large", "zone": "eu-1a"}
REQUEST = MachineRequest(node="spot-1", pool="local", tier="spot", region="eu-1", instance_type="m5.large", image="i")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, FakeClock(), WATCHES)

    def fill(tx) -> None:
        resources.create(tx, POOL, a_pool(tiers=[TIER]))
        node = resources.create(tx, NODE, SPEC)
        effects.record(tx, node, launch_effect("aws", 1, REQUEST))
        job = resources.create(tx, JOB, a_job_spec())
        ready = condition("Ready", False, "Provisioning", "waits for spot-1")
        fields = {"conditions": (ready,), "node": "spot-1", "phase": "starting", "observed_generation": 1}
        resources.replace_status(tx, job, job.status.model_copy(update=fields))

    opened.write(fill)
    yield opened
    opened.close()


def sections(store: Store, ref: Ref, *titles: str) -> list[Section]:
    with store.read() as tx:
        return [section for section in build_report(tx, resources.get(tx, ref)).sections if section.title in titles]


def set_machine(store: Store, **fields: object) -> None:
    now = FakeClock().time

    def write(tx) -> None:
        node = resources.get(tx, NODE)
        machine = MachineStatus(ordered_at=now - 100, **fields)
        update = {"machine": machine, "provider_id": "eu-1/i-7"}
        resources.replace_status(tx, node, node.status.model_copy(update=update))

    store.write(write)


def test_a_job_reports_launch_progress_and_join_deadlines(store: Store) -> None:
    set_machine(store)
    requested = ("node/spot-1", "requested", "1m40s ago", "aws m5.large in eu-1a, 0.04 per hour")
    assert sections(store, JOB, "Cloud instance", "If it does not join") == [
        Section("launch", "Cloud instance", (requested, ("", "launched", "not yet", ""))),
        Section(
            "launch-deadlines",
            "If it does not join",
            ("its jobs will be rescheduled in 8m20s", "it will be terminated in 13m20s"),
        ),
    ]
    set_machine(store, booting_since=FakeClock().time - 90)
    (machine,) = sections(store, JOB, "Cloud instance")
    booting = ("", "connected", "not yet", "the agent will connect once the instance has booted")
    assert machine.rows == (requested, ("", "launched", "1m30s ago", "eu-1/i-7"), booting)
    assert machine in sections(store, NODE, "Cloud instance")
    set_machine(store, problem="aws rejected the launch: no capacity")
    (machine,) = sections(store, JOB, "Cloud instance")
    assert machine.rows == (requested, ("", "failed", "", "aws rejected the launch: no capacity"))


def test_a_pool_report_and_page_list_tiers_and_launch_backoffs(store: Store) -> None:
    backoff = BackOff(instance_type="m5.large", zone="eu-1a", until=1_000_000.0, reason="no capacity")
    tier = TierStatus(name="spot", nodes=2, prospective=1, max_nodes=3, price_per_hour=0.08, backoff=(backoff,))

    def write(tx) -> None:
        pool = resources.get(tx, POOL)
        resources.replace_status(tx, pool, pool.status.model_copy(update={"tiers": (tier,)}))

    store.write(write)
    with store.read() as tx:
        page = detail(tx, StatusIndex().read(tx), resources.get(tx, POOL), None)
    assert {"Tiers", "Backing off after failed launches"} <= {section.title for section in page.sections}
    assert sections(store, POOL, "Tiers", "Backing off after failed launches") == [
        Section("tiers", "Tiers", (("spot", "2 of at most 3 nodes, 1 launching", "0 vCPU free", "0.08 per hour"),)),
        Section(
            "backoffs",
            "Backing off after failed launches",
            (("m5.large", "eu-1a", "until 1970-01-12T13:46:40Z", "no capacity"),),
        ),
    ]


@pytest.mark.parametrize(
    ("seconds", "spec", "message"),
    [
        (600, {}, "it will be terminated in 8m20s: tier spot sets idleSeconds to 600"),
        (0, {}, "it will be kept: tier spot sets idleSeconds to 0"),
        (600, {"spare": {}}, "it will be kept as a spare"),
    ],
)
def test_an_idle_instance_reports_when_it_will_be_terminated(
    store: Store, seconds: int, spec: dict, message: str
) -> None:
    def write(tx) -> None:
        resources.replace(tx, resources.get(tx, POOL), document=a_pool(tiers=[{**TIER, "idleSeconds": seconds}]))
        node = resources.replace(tx, resources.get(tx, NODE), document=SPEC | spec)
        resources.replace_status(tx, node, node.status.model_copy(update={"idle_since": tx.now - 100}))

    assert sections(store, NODE, "If it stays idle") == []
    store.write(write)
    assert sections(store, NODE, "If it stays idle") == [Section("idle", "If it stays idle", (message,))]
