"""A personal project is charged for what its jobs keep from others: whole devices, pinned cores and whole nodes."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.workload import Filters, list_workload
from rmctl.api.http.services import Caller
from rmctl.controllers.fleet.upgrades.charge_upgrade import PENDING, keep_former_charges
from rmctl.controllers.scheduling import charges
from rmctl.store.capacity import ledger
from rmctl.store.db import meta
from tests.support.array_fleet import array_fleet
from tests.support.member_bookings import ADMIN, BEN, LIMITS, book, jobs_on
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready

pytestmark = pytest.mark.slow


def shares(*units):
    return {"devices": [{"class": "gpu", "units": each} for each in units]}


@pytest.fixture
def lab(tmp_path, clouds):
    """Takes each node's number of GPUs, and every project's limits."""
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.hold_tasks()

        def build(*sizes, **limits):
            queue = {"backfill": True, "projects": {"*": {"limits": limits}}, "memberReservations": LIMITS}
            stage = QueueStage(fleet, queue, nodes=0)
            for number, gpus in enumerate(sizes, 1):
                stage.join(f"n{number}", gpus, runs_owners=True)
            return stage

        yield build


def used(stage, resource="gpu"):
    stage.fleet.advance(1)
    return {project.name: project.used[resource] for project in stage.fleet.get("pool/local").status.queue.projects}


def held(stage):
    with stage.fleet.store.read() as tx:
        return ledger.list_allocations(tx)


def test_tiny_shares_count_as_whole_devices_only_in_a_personal_project(lab):
    stage = lab(8, gpu=2)
    stage.submit("user--ben/six", requirements=shares(*[1] * 6))
    stage.submit("shop/six", requirements=shares(*[1] * 6))
    assert ready(stage.job("user--ben/six"))[1] == (
        "is waiting for a node: it needs 6 gpu, but project user--ben is limited to 2 gpu; "
        "a shared device counts as a whole one"
    )
    assert used(stage) == {"shop": 0.006}


@pytest.mark.parametrize("work", [{"count": 3}, {"tasks": 5, "count": 3}])
def test_jobs_and_slots_with_large_shares_stop_at_the_limit(lab, work):
    stage = lab(8, gpu=2)
    stage.submit("user--ben/a", requirements=shares(510), **work)
    assert (used(stage), len(held(stage))) == ({"user--ben": 2}, 2)


@pytest.mark.parametrize("work", [{"count": 5}, {"tasks": 9, "count": 5}])
def test_a_device_that_a_members_jobs_share_counts_once(lab, work):
    stage = lab(4, 4, gpu=1)
    stage.submit("user--ben/a", requirements=shares(250), **work)
    assert (used(stage), len(held(stage))) == ({"user--ben": 1}, 4)


@pytest.mark.parametrize("work", [{"count": 5}, {"tasks": 9, "count": 5}])
def test_a_shared_device_counts_once_inside_the_members_reservation(lab, work):
    stage = lab(4, gpu=1)
    book(stage, 1, "user--ben/r", BEN)
    stage.submit("user--ben/a", requirements=shares(250), **work)
    assert (used(stage), jobs_on(stage, "user--ben")) == ({"user--ben": 1}, 4)


def test_a_device_in_a_reservation_counts_until_its_last_job_has_left(lab):
    stage = lab(4, gpu=1)
    book(stage, 2, "shop/r", ADMIN, forProject=True, sharedWith=["user--ben"])
    for name, units in (("a", 500), ("b", 500), ("c", 600)):
        stage.submit(f"user--ben/{name}", requirements=shares(units))
    assert stage.states("user--ben/a", "user--ben/b", "user--ben/c") == ["n1", "n1", "Queued"]
    stage.finish("user--ben/a")
    assert (stage.states("user--ben/c"), used(stage)["user--ben"]) == (["Queued"], 1)
    stage.finish("user--ben/b")
    assert stage.states("user--ben/c") == ["n1"]


def test_a_device_counts_until_its_last_job_has_left(lab):
    stage = lab(4, gpu=1)
    for name, units in (("a", 500), ("b", 500), ("c", 600)):
        stage.submit(f"user--ben/{name}", requirements=shares(units))
    stage.finish("user--ben/a")
    assert (stage.states("user--ben/c"), used(stage)) == (["Queued"], {"user--ben": 1})
    assert "project user--ben is using 1 of its 1 gpu" in stage.why("user--ben/c")
    stage.finish("user--ben/b")
    assert stage.states("user--ben/c") == ["n1"]


def test_a_job_cannot_hide_on_the_device_of_a_preemptible_one(lab):
    stage = lab(4, gpu=1)
    stage.submit("user--ben/whole")
    stage.submit("user--ben/exempt", requirements=shares(1), preemptible=True, priority=-100)
    stage.submit("user--ben/hidden", requirements=shares(1))
    assert stage.states("user--ben/exempt", "user--ben/hidden") == ["n1", "Queued"]


def test_pinned_cores_count_as_vcpus(lab):
    stage = lab(0, vcpu=4)
    stage.submit("user--ben/a", 0, requirements={"requiredCores": 3}, count=2)
    assert (stage.running("user--ben/a"), used(stage, "vcpu")) == (1, {"user--ben": 3})


def workload(stage):
    stage.fleet.advance(1)
    anything = frozenset()
    with stage.fleet.store.read() as tx:
        return list_workload(tx, Caller("admin"), Filters(anything, anything, anything, anything, False, False))


@pytest.mark.parametrize(("gpus", "limit", "reason"), [(8, 5, "ProjectLimit"), (4, 6, "Running")])
def test_the_workload_says_whether_a_limit_keeps_a_running_array_from_growing(lab, gpus, limit, reason):
    stage = lab(gpus, gpu=limit)
    stage.submit("user--ben/a", 2, tasks=4, count=4)
    assert [(row["tasks"]["running"], row["reason"]) for row in workload(stage)] == [(2, reason)]


@pytest.mark.parametrize("work", [{"requirements": shares(600)}, {"exclusive": True}])
def test_an_array_is_at_its_limit_by_its_charge(lab, work):
    stage = lab(1, 1, 1, gpu=2)
    stage.submit("user--ben/a", 0, tasks=4, count=4, **work)
    assert [(row["tasks"]["running"], row["reason"]) for row in workload(stage)] == [(2, "ProjectLimit")]


def test_the_workload_marks_an_exclusive_job(lab):
    stage = lab(2, 2, gpu=4)
    stage.submit("user--ben/a", 0, exclusive=True)
    stage.submit("user--ben/b", 0)
    assert [row["exclusive"] for row in workload(stage)] == [True, False]
    stage.fleet.advance(2)
    assert [stage.fleet.get(f"node/{name}").status.exclusive for name in ("n1", "n2")] == [True, None]


def test_an_exclusive_job_counts_as_its_whole_node(lab):
    stage = lab(8, 8, gpu=2)
    stage.submit("user--ben/a", 0, exclusive=True)
    stage.submit("shop/a", 0, exclusive=True)
    assert ready(stage.job("user--ben/a"))[1].endswith(
        "it needs 8 gpu, but project user--ben is limited to 2 gpu; an exclusive job counts as its whole node"
    )
    assert used(stage, "vcpu") == {"shop": 0.1}


@pytest.mark.parametrize("sizes", [(8, 2, 2, 2), (2, 2, 2, 8), (2, 8, 2, 2)])
@pytest.mark.parametrize("work", [{"count": 3}, {"tasks": 5, "count": 3}, {"gang": True, "count": 2}])
def test_exclusive_jobs_take_only_nodes_that_the_limit_covers(lab, sizes, work):
    stage = lab(*sizes, gpu=4)
    stage.submit("user--ben/a", 1, exclusive=True, **work)
    assert (used(stage), used(stage, "memoryMiB")) == ({"user--ben": 4}, {"user--ben": 2 * 65_536})


def test_an_exclusive_job_is_nominated_for_the_small_node_although_the_large_one_is_free(lab):
    stage = lab(2, 8, gpu=4)
    stage.submit("shop/a", 1, node="n1")
    stage.submit("user--ben/a", 0, exclusive=True)
    assert (stage.states("user--ben/a"), stage.held("user--ben/a")) == (["Queued"], ["n1"])
    stage.finish("shop/a")
    assert stage.states("user--ben/a") == ["n1"]


def test_jobs_that_share_an_exclusive_node_pay_for_it_once(lab):
    stage = lab(4, 4, gpu=4)
    stage.submit("user--ben/a", 1, exclusive=True, others=[a_gpu_bundle(jobName="k", coLocateWith=["j"])["jobs"][0]])
    assert (stage.running("user--ben/a"), used(stage)) == (2, {"user--ben": 4})


def test_a_job_from_before_the_upgrade_keeps_its_charge_until_it_asks_for_something_else(lab, monkeypatch):
    stage = lab(8, gpu=2)
    with monkeypatch.context() as old_release:
        old_release.setattr(charges, "_has_former_charge", lambda _job: True)
        stage.submit("user--ben/a", requirements=shares(1, 1, 1))
    stage.fleet.write(lambda tx: meta.put(tx, PENDING, True))
    stage.fleet.write(keep_former_charges)
    stage.submit("user--ben/new", requirements=shares(1, 1, 1))
    stage.fleet.write(keep_former_charges)  # at the next server start
    stage.finish("user--ben/a")
    stage.submit("user--ben/a", requirements=shares(1, 1, 1), env={"RUN": "2"})
    assert (stage.states("user--ben/a", "user--ben/new"), used(stage)) == (["n1", "NoFit"], {"user--ben": 0.003})
    stage.finish("user--ben/a")
    stage.submit("user--ben/a", requirements=shares(1, 1, 1, 1))
    assert stage.states("user--ben/a") == ["NoFit"]
