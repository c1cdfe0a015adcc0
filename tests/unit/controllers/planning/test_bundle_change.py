"""Previewing a bundle change: the capacity that it frees, and where its jobs would be placed."""

from __future__ import annotations

from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import NO_IMAGE, Rejected
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ElasticFleet

UNSCHEDULABLE = None


def run(fleet: ElasticFleet, name: str, document: Document) -> None:
    fleet.apply(f"bundle/{name}", document)
    fleet.wait(fleet.is_running, 5)


def planned(fleet: ElasticFleet, **documents: Document) -> dict[str, str | None]:
    """Return the node that each job would get if these bundles were applied together."""
    return {placement.job: placement.node for placement in fleet.plan(**documents)}


def requiring(capacity: float, *ports: str) -> dict[str, Any]:
    return {"requirements": {"requiredCapacity": capacity, "requiredHostPorts": list(ports)}}


def test_a_renamed_job_reuses_the_old_jobs_capacity_and_port(fleet: ElasticFleet) -> None:
    run(fleet, "ch", a_bundle(a_job_entry("web", **requiring(2, "80/tcp"))))
    assert planned(fleet, ch=a_bundle(a_job_entry("www", **requiring(2, "80/tcp")))) == {"ch/primary/www": "a"}


def test_two_jobs_can_swap_their_ports(fleet: ElasticFleet) -> None:
    run(fleet, "ch", a_bundle(a_job_entry("x", **requiring(1, "80/tcp")), a_job_entry("y", **requiring(1, "81/tcp"))))
    swapped = a_bundle(a_job_entry("x", **requiring(1, "81/tcp")), a_job_entry("y", **requiring(1, "80/tcp")))
    assert planned(fleet, ch=swapped) == {"ch/primary/x": "a", "ch/primary/y": "a"}


def test_a_bundle_can_use_capacity_freed_by_a_later_document(fleet: ElasticFleet) -> None:
    run(fleet, "old", a_bundle(a_job_entry("small"), a_job_entry("extra")))
    both = planned(fleet, new=a_bundle(a_job_entry("web")), old=a_bundle(a_job_entry("small")))
    assert both == {"new/primary/web": "a", "old/primary/small": "a"}


def test_a_backup_cannot_use_the_capacity_of_the_primary_that_is_waiting_for_it(fleet: ElasticFleet) -> None:
    """The rollout restarts the primary only once the backup is ready."""
    with_backup = {"resiliencePolicy": {}}
    run(fleet, "ch", a_bundle(a_job_entry("web"), **with_backup))
    larger = a_bundle(a_job_entry("web", **requiring(1.5)), **with_backup)
    assert planned(fleet, ch=larger)["ch/backup/web"] is UNSCHEDULABLE
    smaller = a_bundle(a_job_entry("web", **requiring(0.5)), **with_backup)
    assert planned(fleet, ch=smaller) == {"ch/primary/web": "a", "ch/backup/web": "a"}


def test_a_job_keeps_running_if_its_spec_is_reverted_before_the_restart(fleet: ElasticFleet) -> None:
    """The old instance keeps running while the new image cannot be pulled."""
    old, new = (a_bundle(a_job_entry("web", command=None, image=image)) for image in ("nginx:1", "nginx:none"))
    run(fleet, "ch", old)
    fleet.pull_result = Rejected("not found", NO_IMAGE)
    fleet.apply("bundle/ch", new)
    assert fleet.get("job/ch/primary/web").status.deferred.reason == "NoImage"
    assert [placement.outcome for placement in fleet.plan(ch=old)] == ["runs"]
