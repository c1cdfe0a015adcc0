"""The capacity that a changed bundle gives back, and where its jobs would go then."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.expansion import expand, run_fingerprint
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.bundle_change import fleet_after
from rmctl.controllers.planning.preview import preview
from rmctl.controllers.registry import WATCHES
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
from tests.support.fake_environment import Clocked

WAITS = None


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """With one node, which has room for two jobs."""
    opened = Store.open(tmp_path, Clocked(), WATCHES)

    def fill(tx: Tx) -> None:
        resources.create(tx, POOL, a_pool())
        resources.create(tx, Ref("node", "a"), {"pool": POOL.name}, labels={"rmctl/driver.process": "1"})
        ledger.set_room(tx, "a", POOL.name, {"vcpu": (2000, 2000)})

    opened.write(fill)
    yield opened
    opened.close()


def run(store: Store, name: str, document: Document) -> None:
    """Store a bundle whose jobs all run on the node."""

    def write(tx: Tx) -> None:
        bundle = resources.create(tx, Ref("bundle", name, "default"), document)
        for made in expand(name, bundle.spec, {}):
            ref = Ref("job", made.key.wire, "default")
            job = resources.create(tx, ref, made.document, labels=made.labels, owner=bundle.uid)
            ready = condition("Ready", True, "Running", "runs on a")
            resources.replace_status(
                tx,
                job,
                JobStatus(phase="running", node="a", conditions=(ready,), run_fingerprint=run_fingerprint(made.spec)),
            )
            asked = made.spec.requirements
            ports, milli = asked.required_host_ports, round(asked.required_capacity * 1000)
            ledger.reserve(tx, Allocation(job.uid, job.uid, ref, "1", POOL.name, "a", milli, ports=ports))

    store.write(write)


def planned(store: Store, **documents: Document) -> dict[str, str | None]:
    """The node of each job if the bundles of these names were changed together."""
    fleet = Fleet(store)
    fleet.hydrate()

    def change(tx: Tx) -> dict[str, str | None]:
        bundles: list[Any] = []
        for name, document in documents.items():
            ref = Ref("bundle", name, "default")
            found = resources.find(tx, ref)
            bundles.append(
                resources.create(tx, ref, document)
                if found is None
                else resources.replace(tx, found, document=document)
            )
        view = fleet_after(tx, bundles, fleet)
        return {one.job: one.node for bundle in bundles for one in preview(tx, bundle, fleet, view)}

    return store.write(change)


def asking(capacity: float, *ports: str) -> dict[str, Any]:
    return {"requirements": {"requiredCapacity": capacity, "requiredHostPorts": list(ports)}}


def test_a_renamed_job_gets_the_room_and_the_port_of_the_old_one(store: Store) -> None:
    run(store, "ch", a_bundle(a_job_entry("web", **asking(2, "80/tcp"))))
    assert planned(store, ch=a_bundle(a_job_entry("www", **asking(2, "80/tcp")))) == {"ch/primary/www": "a"}


def test_two_jobs_can_swap_their_ports(store: Store) -> None:
    run(store, "ch", a_bundle(a_job_entry("x", **asking(1, "80/tcp")), a_job_entry("y", **asking(1, "81/tcp"))))
    swapped = a_bundle(a_job_entry("x", **asking(1, "81/tcp")), a_job_entry("y", **asking(1, "80/tcp")))
    assert planned(store, ch=swapped) == {"ch/primary/x": "a", "ch/primary/y": "a"}


def test_a_bundle_gets_the_room_that_a_later_document_gives_back(store: Store) -> None:
    run(store, "old", a_bundle(a_job_entry("small"), a_job_entry("extra")))
    both = planned(store, new=a_bundle(a_job_entry("web")), old=a_bundle(a_job_entry("small")))
    assert both == {"new/primary/web": "a", "old/primary/small": "a"}


def test_a_backup_does_not_get_the_room_of_a_primary_that_waits_for_it(store: Store) -> None:
    """The rollout restarts the primary only once the backup is ready."""
    copies = {"resiliencePolicy": {}}
    run(store, "ch", a_bundle(a_job_entry("web"), **copies))
    larger = a_bundle(a_job_entry("web", **asking(1.5)), **copies)
    assert planned(store, ch=larger)["ch/backup/web"] is WAITS
    smaller = a_bundle(a_job_entry("web", **asking(0.5)), **copies)
    assert planned(store, ch=smaller) == {"ch/primary/web": "a", "ch/backup/web": "a"}


def test_a_job_stays_if_its_old_spec_comes_back_before_it_was_restarted(store: Store) -> None:
    """The old run goes on while the image of the changed spec cannot be pulled."""
    old, new = (a_bundle(a_job_entry("web", command=None, image=image)) for image in ("nginx:1", "nginx:none"))
    run(store, "ch", old)
    (changed,) = expand("ch", BundleSpec.model_validate(new), {})
    job = Ref("job", changed.key.wire, "default")
    store.write(lambda tx: resources.replace(tx, resources.get(tx, job), document=changed.document))
    fleet = Fleet(store)
    fleet.hydrate()

    def answer(tx: Tx) -> list[str]:
        bundle = resources.get(tx, Ref("bundle", "ch", "default"))
        return [one.answer for one in preview(tx, bundle, fleet, fleet_after(tx, [bundle], fleet))]

    assert store.write(answer) == ["runs"]
