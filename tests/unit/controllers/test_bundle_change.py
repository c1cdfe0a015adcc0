"""Previewing a bundle change: the capacity that it frees, and where its jobs would be placed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.bundle_change import fleet_after
from rmctl.controllers.planning.preview import preview
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.workloads.expansion import expand, run_fingerprint
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import POOL, a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock

UNSCHEDULABLE = None


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """A store with one node that has capacity for two jobs."""
    opened = Store.open(tmp_path, FakeClock(), WATCHES)

    def fill(tx: Tx) -> None:
        resources.create(tx, POOL, a_pool())
        resources.create(tx, Ref("node", "a"), {"pool": POOL.name}, labels={"rmctl/driver.process": "1"})
        ledger.set_capacity(tx, "a", POOL.name, {"vcpu": (2000, 2000)})

    opened.write(fill)
    yield opened
    opened.close()


def run(store: Store, name: str, document: Document) -> None:
    """Store a bundle whose jobs all run on the node."""

    def write(tx: Tx) -> None:
        bundle = resources.create(tx, Ref("bundle", name, "default"), document)
        for expanded in expand(name, bundle.spec, {}):
            ref = Ref("job", expanded.key.wire, "default")
            job = resources.create(tx, ref, expanded.document, labels=expanded.labels, owner=bundle.uid)
            ready = condition("Ready", True, "Running", "is running on a")
            resources.replace_status(
                tx,
                job,
                JobStatus(
                    phase="running", node="a", conditions=(ready,), run_fingerprint=run_fingerprint(expanded.spec)
                ),
            )
            requirements = expanded.spec.requirements
            ports, milli = requirements.required_host_ports, round(requirements.required_capacity * 1000)
            ledger.reserve(tx, Allocation(job.uid, job.uid, ref, "1", POOL.name, "a", milli, ports=ports))

    store.write(write)


def planned(store: Store, **documents: Document) -> dict[str, str | None]:
    """Return the node that each job would get if these bundles were applied together."""
    fleet = Fleet(store)
    fleet.hydrate()

    def change(tx: Tx) -> dict[str, str | None]:
        bundles: list[Any] = []
        for name, document in documents.items():
            ref = Ref("bundle", name, "default")
            existing = resources.find(tx, ref)
            bundles.append(
                resources.create(tx, ref, document)
                if existing is None
                else resources.replace(tx, existing, document=document)
            )
        view = fleet_after(tx, bundles, fleet)
        return {placement.job: placement.node for bundle in bundles for placement in preview(tx, bundle, fleet, view)}

    return store.write(change)


def requiring(capacity: float, *ports: str) -> dict[str, Any]:
    return {"requirements": {"requiredCapacity": capacity, "requiredHostPorts": list(ports)}}


def test_a_renamed_job_reuses_the_old_jobs_capacity_and_port(store: Store) -> None:
    run(store, "ch", a_bundle(a_job_entry("web", **requiring(2, "80/tcp"))))
    assert planned(store, ch=a_bundle(a_job_entry("www", **requiring(2, "80/tcp")))) == {"ch/primary/www": "a"}


def test_two_jobs_can_swap_their_ports(store: Store) -> None:
    run(store, "ch", a_bundle(a_job_entry("x", **requiring(1, "80/tcp")), a_job_entry("y", **requiring(1, "81/tcp"))))
    swapped = a_bundle(a_job_entry("x", **requiring(1, "81/tcp")), a_job_entry("y", **requiring(1, "80/tcp")))
    assert planned(store, ch=swapped) == {"ch/primary/x": "a", "ch/primary/y": "a"}


def test_a_bundle_can_use_capacity_freed_by_a_later_document(store: Store) -> None:
    run(store, "old", a_bundle(a_job_entry("small"), a_job_entry("extra")))
    both = planned(store, new=a_bundle(a_job_entry("web")), old=a_bundle(a_job_entry("small")))
    assert both == {"new/primary/web": "a", "old/primary/small": "a"}


def test_a_backup_cannot_use_the_capacity_of_the_primary_that_is_waiting_for_it(store: Store) -> None:
    """The rollout restarts the primary only once the backup is ready."""
    with_backup = {"resiliencePolicy": {}}
    run(store, "ch", a_bundle(a_job_entry("web"), **with_backup))
    larger = a_bundle(a_job_entry("web", **requiring(1.5)), **with_backup)
    assert planned(store, ch=larger)["ch/backup/web"] is UNSCHEDULABLE
    smaller = a_bundle(a_job_entry("web", **requiring(0.5)), **with_backup)
    assert planned(store, ch=smaller) == {"ch/primary/web": "a", "ch/backup/web": "a"}


def test_a_job_keeps_running_if_its_spec_is_reverted_before_the_restart(store: Store) -> None:
    """The old instance keeps running while the new image cannot be pulled."""
    old, new = (a_bundle(a_job_entry("web", command=None, image=image)) for image in ("nginx:1", "nginx:none"))
    run(store, "ch", old)
    (changed,) = expand("ch", BundleSpec.model_validate(new), {})
    job = Ref("job", changed.key.wire, "default")
    store.write(lambda tx: resources.replace(tx, resources.get(tx, job), document=changed.document))
    fleet = Fleet(store)
    fleet.hydrate()

    def outcomes(tx: Tx) -> list[str]:
        bundle = resources.get(tx, Ref("bundle", "ch", "default"))
        return [placement.outcome for placement in preview(tx, bundle, fleet, fleet_after(tx, [bundle], fleet))]

    assert store.write(outcomes) == ["runs"]
