"""Placement previews: where jobs would run, which instances would be launched, and at what cost."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.job.core.messages import RECOVERING
from rmctl.controllers.planning.explanation import explain
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.controllers.workloads.expansion.bundle_jobs import expand, run_fingerprint
from rmctl.placement import Amounts, NodeView
from rmctl.resources import conditions
from rmctl.resources.cron import next_time
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.local_times import format_local_times
from rmctl.store import nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support import previews
from tests.support.builders import POOL, a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.previews import read_fleet

BUNDLE = Ref("bundle", "ch", "default")
JOB = Ref("job", "ch.primary.web", "default")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, FakeClock(), WATCHES)
    opened.write(partial(resources.create, ref=POOL, document=a_pool()))
    opened.write(partial(resources.create, ref=BUNDLE, document=a_bundle(a_job_entry("web"), pool=POOL.name)))
    yield opened
    opened.close()


def test_a_job_that_was_dropped_stays_down_until_its_bundle_changes(store: Store) -> None:
    def drop(tx) -> None:
        bundle = resources.get(tx, BUNDLE)
        (expected,) = expand(BUNDLE.name, bundle.spec, {})
        document = expected.spec.model_dump(mode="json", by_alias=True, exclude_none=True)
        job = resources.create(tx, Ref("job", expected.key.wire, "default"), document, owner=bundle.uid)
        status = JobStatus(
            phase="dropped",
            terminal="JobDropped: exit 3",
            history_generation=bundle.generation,
            run_fingerprint=run_fingerprint(expected.spec),
        )
        resources.replace_status(tx, job, status)

    store.write(drop)

    def answers() -> list[str]:
        return [placement.outcome for placement in previews.plan(store, ch=None)]

    assert answers() == ["dropped"]
    other = a_bundle(a_job_entry("web"), a_job_entry("more"), pool=POOL.name)
    store.write(lambda tx: resources.replace(tx, resources.get(tx, BUNDLE), document=other))
    assert answers() == ["unschedulable"] * 2, "its pool has no node"


def test_explain_uses_the_same_request_as_the_reconcile(store: Store) -> None:
    """The node that a job is recovering from is evaluated again, and its rejection becomes the reason."""

    def waits(tx) -> None:
        (expected,) = expand(BUNDLE.name, resources.get(tx, BUNDLE).spec, {})
        document = expected.spec.model_dump(mode="json", by_alias=True, exclude_none=True)
        job = resources.create(tx, JOB, document)
        resources.replace_status(
            tx, job, JobStatus(phase="pending", ever_ran=True, excluded_node="a", excluded_reason=RECOVERING)
        )

    store.write(waits)
    fleet = Fleet(store)
    fleet.hydrate()
    tier = tier_of_the_pool(store)
    fleet.view.put_node(
        NodeView(name="a", pool=POOL.name, tier=tier, capacity=Amounts(8000, 8, 8192), no_schedule=("cordoned",))
    )
    with store.read() as tx:
        job = resources.get(tx, JOB)
        assert isinstance(job, Job)
        explanation = explain(FleetReader(tx, fleet, 0.0), job)
    assert explanation is not None
    assert explanation.message == "no node fits: 1 node is cordoned"
    assert explanation.command == "rmctl node join a-1 --cpu 1 --pool local"


CLOUD = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "region": "eu-central-1",
    "launchMode": "spot",
    "candidateInstanceTypes": [
        {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 8192, "pricePerHour": 0.1},
        {"instanceType": "m5.xlarge", "totalCapacity": 4, "totalCores": 4, "memoryMiB": 16384},
    ],
    "machine": {"image": "ami-1"},
}


def cloud_fleet(store: Store) -> Fleet:
    with store.read() as tx:
        return read_fleet(store, tx, Scheduling(clouds=frozenset({"aws"}), agents="server.invalid:7443"))


def test_plan_counts_shared_instances_once_and_stops_at_the_budget(store: Store) -> None:
    """Three small jobs need two instances. The budget allows no third, and the other type has no price."""
    jobs = [a_job_entry(name, requirements={"requiredCapacity": 1}) for name in ("a", "b", "c")]
    jobs.append(a_job_entry("large", requirements={"requiredCapacity": 3}))
    jobs += [a_job_entry(name, requirements={"requiredCapacity": 2}) for name in ("d", "e")]

    def change(tx) -> None:
        pool = a_pool(tiers=[CLOUD], limits={"spendPerHour": 0.25})
        resources.replace(tx, resources.get(tx, POOL), document=pool)
        resources.replace(tx, resources.get(tx, BUNDLE), document=a_bundle(*jobs, pool=POOL.name))

    store.write(change)
    with previews.sandbox_of(store, cloud_fleet(store)) as sandbox:
        placements = previews.run_previews(sandbox, BUNDLE)
        jobs = {node: [job.job for job in placements if job.machine == node] for node in sandbox.launches}
        launches = sandbox.read(partial(sandbox.launches.to_document, jobs))
    small = {"pool": "local", "tier": "spot", "provider": "aws", "region": "eu-central-1", "launchMode": "spot"}
    small |= {"instanceType": "m5.large", "pricePerHour": 0.1}
    assert launches["machines"] == [
        {"name": "new machine 1", **small, "jobs": ["ch/primary/a", "ch/primary/b"]},
        {"name": "new machine 2", **small, "jobs": ["ch/primary/c"]},
    ]
    assert launches["spend"] == [{"pool": "local", "perHour": 0, "planned": 0.2, "unpriced": 0, "ceiling": 0.25}]
    assert sorted(placement.outcome for placement in placements) == ["provision"] * 3 + ["unschedulable"] * 3


@pytest.mark.parametrize(
    ("limits", "expected_count", "obstacle"),
    [
        ({}, 12, ""),
        (
            {"spendPerHour": 0.2},
            2,
            "m5.large costs 0.1 per hour, and the pool is already spending 0.2 of its 0.2 limit",
        ),
    ],
)
def test_spare_pool_plan_lists_its_instances_and_their_price(store: Store, limits, expected_count, obstacle) -> None:
    shape = {"instanceType": "m5.large", "region": "eu-central-1"}
    document = {"pool": POOL.name, "targetCount": 12, "shape": shape}

    def change(tx) -> SparePool:
        resources.replace(tx, resources.get(tx, POOL), document=a_pool(tiers=[CLOUD], limits=limits))
        resources.request_deletion(tx, resources.get(tx, BUNDLE))
        spare_pool = resources.create(tx, Ref("spare-pool", POOL.name), document)
        assert isinstance(spare_pool, SparePool)
        return spare_pool

    spares = store.write(change)
    with previews.sandbox_of(store, cloud_fleet(store)) as sandbox:
        sandbox.settle()
        launches = sandbox.read(partial(sandbox.launches.to_document, {}))
        stalled = conditions.find(sandbox.read(lambda reader: reader.find(spares.ref)).status.conditions, "Stalled")
    assert (stalled.message if stalled else "").startswith(obstacle)
    assert (len(launches["machines"]), launches["spend"][0]["planned"]) == (
        expected_count,
        round(expected_count * 0.1, 4),
    )
    assert launches["machines"][0] == {
        "spare": True,
        "name": "new machine 1",
        "pool": "local",
        "tier": "spot",
        "provider": "aws",
        "launchMode": "spot",
        "region": "eu-central-1",
        "instanceType": "m5.large",
        "pricePerHour": 0.1,
        "jobs": [],
    }


def tier_of_the_pool(store: Store) -> str:
    with store.read() as tx:
        return resources.get(tx, POOL).spec.tiers[0].name


def test_plan_lists_every_node_in_a_random_tie_break(store: Store) -> None:
    def more(tx) -> None:
        resources.replace(tx, resources.get(tx, POOL), document=a_pool(ranking="weighted"))
        for name in ("a", "b"):
            resources.create(tx, Ref("node", name), {"pool": POOL.name}, labels={"rmctl/driver.process": "1"})
            ledger.set_capacity(tx, name, POOL.name, {"vcpu": (4000, 4000)})

    store.write(more)
    (placement,) = previews.plan(store, ch=None)
    assert placement.node in placement.drawn == ("a", "b")


def test_cron_job_plan_lists_its_next_runs_and_uses_no_capacity(store: Store) -> None:
    """The test clock starts in January 1970."""
    nightly = a_job_entry("dump", schedule={"cron": "0 3 * * *"}, requirements={"requiredCapacity": 4})
    huge = a_job_entry("huge", schedule={"cron": "0 4 * * mon"}, requirements={"requiredCapacity": 40})
    web = a_job_entry("web", requirements={"requiredCapacity": 4})

    def change(tx) -> None:
        resources.replace(tx, resources.get(tx, BUNDLE), document=a_bundle(nightly, huge, web, pool=POOL.name))
        resources.create(tx, Ref("node", "a"), {"pool": POOL.name}, labels={"rmctl/driver.process": "1"})
        ledger.set_capacity(tx, "a", POOL.name, {"vcpu": (4000, 4000)})

    store.write(change)
    placements, now = previews.plan(store, ch=None), FakeClock().now()
    times = [next_time("0 3 * * *", "UTC", now + day * 86_400) for day in range(3)]
    assert [(placement.node, placement.outcome) for placement in placements] == [
        ("a", "scheduled"),
        (None, "unschedulable"),
        ("a", "placed"),
    ]
    assert (placements[0].times, placements[0].message) == (
        tuple(times),
        f"runs at {format_local_times(times, 'UTC')}; would fit on a now",
    )
    assert "would not fit now: no node fits" in placements[1].message


def test_plan_warns_if_provisioning_may_outlast_the_start_deadline(store: Store) -> None:
    nightly = a_job_entry("dump", schedule={"cron": "0 3 * * *", "startWithinSeconds": 60})

    def change(tx) -> None:
        resources.replace(tx, resources.get(tx, POOL), document=a_pool(tiers=[CLOUD]))
        resources.replace(tx, resources.get(tx, BUNDLE), document=a_bundle(nightly, pool=POOL.name))

    store.write(change)
    (placement,) = previews.plan(store, cloud_fleet(store), ch=None)
    warning = "would need a new instance now; launching may take 10m, but startWithinSeconds is 60"
    assert (placement.outcome, placement.message.partition("; ")[2]) == ("scheduled", warning)


def test_a_plan_names_the_image_that_a_node_has_to_pull(store: Store) -> None:
    def add_node(tx) -> None:
        labels = {"rmctl/driver.container": "1", "rmctl/driver.process": "1"}
        resources.create(tx, Ref("node", "a"), {"pool": POOL.name}, labels=labels)
        ledger.set_capacity(tx, "a", POOL.name, {"vcpu": (4000, 4000)})
        nodes.put_facts(tx, NodeFacts("a", "boot", Inventory(4000, 4, 8192, "a", images=("nginx:1.26",)), tx.now, True))

    store.write(add_node)
    pulls = {}
    for image in ("nginx:1.26", "nginx:1.27"):
        (placement,) = previews.plan(store, ch=a_bundle({**a_job_entry("web"), "image": image}, pool=POOL.name))
        pulls[image] = (placement.outcome, placement.pulls)
    assert pulls == {"nginx:1.26": ("placed", ""), "nginx:1.27": ("placed", "nginx:1.27")}


def test_identical_unschedulable_jobs_share_one_search_for_advice(store: Store, monkeypatch) -> None:
    entries = (a_job_entry("web", count=3), a_job_entry("db", requirements={"requiredCapabilities": ["ssd"]}))
    searched = []
    monkeypatch.setattr(
        "rmctl.controllers.planning.explanation.would_fit", lambda asked, *_, **__: searched.append(asked.job) or ()
    )
    placements = previews.plan(store, ch=a_bundle(*entries))
    assert (searched, [placement.missing for placement in placements]) == (["web", "db"], [(), (), (), ("ssd",)])
