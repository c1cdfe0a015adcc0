"""Jobs that run inside a reservation: eligibility, the booking window, and eviction when it ends."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import policy_of
from rmctl.placement import plan
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import describe_plan
from rmctl.resources.devices import Booking
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.reservation import ReservationSpec, holder_of
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from tests.support.job_stage import START, JobStage, a_job, stage
from tests.support.placement_gpus import gpu_inventory

PAIR = [{"class": "gpu", "count": 2}]


def booked(node: str = "node-a", *, holder: str | None = "default/ch", name: str = "night", **fields) -> Allocation:
    window = {"starts_at": START - 10, "ends_at": START + 100, **fields}
    return Allocation(
        f"r-{name}.1.0", f"r-{name}", Ref("reservation", name, "default"), "0", "local", node, holder=holder,
        **{"capacity_milli": 0, **window},
    )  # fmt: skip


def with_gpus(*reserved: Allocation, count: int = 4, **job) -> JobStage:
    env = JobStage(a_job(requirements={"devices": PAIR}, **job)).node("node-a", board=gpu_inventory(count))
    for allocation in reserved:
        env.fleet.put_claim(claim_of(allocation))
    return env


def devices(*ids: str) -> tuple[Booking, ...]:
    return tuple(map(Booking, ids))


def stored_claim(env: JobStage) -> Allocation:
    (claim,) = env.allocations.values()
    return claim


LAST = booked(devices=devices("gpu-02", "gpu-03"))
NEXT = booked(devices=LAST.devices, name="next", holder=None, starts_at=START + 200, ends_at=START + 300)


def test_holders_job_gets_the_booked_devices_until_the_reservation_ends() -> None:
    env = with_gpus(LAST)
    decision = env.run()
    claim = stored_claim(env)
    assert [booking.device for booking in claim.devices] == ["gpu-02", "gpu-03"]
    assert (claim.inside, claim.starts_at, claim.ends_at) == ("r-night", START, START + 100)
    assert env.job.status.reservation is not None
    assert (env.job.status.reservation.name, env.job.status.reservation.until) == ("night", START + 100)
    assert decision.events[0].message == "assigned to node-a (out of 1 node), tier local, in reservation night"
    message = f"node-a of 1 nodes, tier local, in its reservation night until {rfc3339(START + 100)}"
    assert decision.events[0].payload["sentence"] == message


@pytest.mark.parametrize("holder", ["default/o", "other/ch", None, "default/ch.primary.else"])
def test_other_jobs_cannot_use_the_booked_devices(holder: str | None) -> None:
    mine = booked(holder=holder, devices=devices("gpu-00", "gpu-01", "gpu-02"))
    env = with_gpus(mine)
    env.run()
    status, reason, message = env.condition_tuple("Unschedulable")
    assert (status, reason) == ("True", "NoFit")
    assert message.startswith("no node fits: 1 node has 1 gpu free, 2 needed; reservation night holds capacity on ")


def test_one_job_of_a_bundle_can_be_the_holder() -> None:
    env = with_gpus(replace(LAST, holder="default/ch.primary.web"))
    env.run()
    assert stored_claim(env).inside == "r-night"


def test_two_jobs_share_a_reservation_and_the_third_uses_unreserved_capacity() -> None:
    half = booked(devices=devices("gpu-03"))
    asks = {"requiredGpuCapacity": 0.5}
    fleet = with_gpus(half).fleet
    inside = []
    for name in ("a", "b", "c"):
        job = a_job(requirements=asks, name=f"ch.primary.{name}", uid=f"u-{name}", jobName=name)
        env = replace(JobStage(job).node("node-a"), fleet=fleet)
        env.run()
        inside.append((stored_claim(env).inside, stored_claim(env).devices[0].device))
    assert inside == [("r-night", "gpu-03"), ("r-night", "gpu-03"), (None, "gpu-00")]


def test_job_in_a_reservation_uses_no_unreserved_capacity() -> None:
    env = stage()
    env.fleet.put_claim(claim_of(booked("node-a", capacity_milli=3000)))
    env.run()
    assert stored_claim(env).inside == "r-night"
    node = env.fleet.node("node-a")
    assert node is not None
    assert node.free.capacity_milli == 1000


def test_leased_node_accepts_only_its_holders_jobs() -> None:
    lease = booked("node-a", capacity_milli=4000, cores=4, memory_mib=4096, exclusive=True, lease=True)
    env, other = stage(), JobStage(a_job(bundle="o", name="o.primary.web"))
    for candidate in (env, other):
        candidate.node("node-a")
        candidate.fleet.put_claim(claim_of(lease))
        candidate.run()
    assert stored_claim(env).inside == "r-night"
    assert other.allocations == {}


def test_job_waits_for_its_reservation_and_reports_the_start_time() -> None:
    night = booked(devices=devices("gpu-00", "gpu-01", "gpu-02"), starts_at=START + 50)
    env = with_gpus(night, booked(devices=night.devices, name="day", holder=None, ends_at=START + 50))
    env.run()
    begins = f"its reservation night starts at {rfc3339(START + 50)}"
    message = f"no node fits: 1 node has 1 gpu free, 2 needed; {begins}"
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", message)
    request = placement_request(env.job, env.job.status, env.view(), env.fleet, now=START)
    assert env.pool is not None
    (first, *_) = would_fit(request, env.fleet, policy_of(env.pool.spec))
    assert (
        first.text == f"its reservation night had started (it starts at {rfc3339(START + 50)}) (it would run on node-a)"
    )
    env.now = START + 50
    env.run()
    assert stored_claim(env).inside == "r-night"


def test_open_ended_job_cannot_use_the_capacity_of_a_future_reservation() -> None:
    env = JobStage().node("node-a")
    env.fleet.put_claim(claim_of(booked("node-a", holder=None, capacity_milli=3500, starts_at=START + 50)))
    env.run()
    status, reason, message = env.condition_tuple("Unschedulable")
    assert (status, reason) == ("True", "NoFit")
    assert message.startswith("no node fits: 1 node has 0.5 vCPU free, 1 needed; reservation night holds capacity on ")


def test_job_is_stopped_and_rescheduled_when_its_reservation_ends() -> None:
    env = with_gpus(LAST)
    env.up()
    assert env.run().requeue_after == pytest.approx(100, abs=0.01)
    env.now = START + 100
    env.fleet.drop_claim(LAST.id)
    env.fleet.put_claim(claim_of(NEXT))
    decision = env.run()
    assert [event.message for event in decision.events] == ["its reservation on node-a has ended"]
    assert ("stop/1/1" in env.effects, env.job.status.phase) == (True, "stopping")
    assert env.run().events == ()
    node = env.fleet.node("node-a")
    assert node is not None
    request = placement_request(env.job, env.job.status, env.view(), env.fleet, now=env.now)
    request = replace(request, end=NEXT.starts_at)
    assert node.over(request).free_units == (1000, 1000, 0, 0)


def test_waiting_jobs_are_placed_before_a_job_that_left_its_reservation() -> None:
    env = with_gpus(LAST)
    env.up()
    env.now = START + 100
    env.fleet.drop_claim(LAST.id)
    env.fleet.put_claim(claim_of(NEXT))
    env.run()
    env.report("exited", "u-1.1.1", code=0, ran_seconds=1.0).run()
    message = "is waiting for a node: it left its reservation, and jobs that were already waiting go first"
    assert (env.allocations, env.condition_tuple()) == ({}, ("False", "Starting", message))
    env.now = START + 101
    env.run()
    assert [claim.inside for claim in env.allocations.values()] == [None]


def test_job_inherits_the_tenant_of_its_reservation() -> None:
    tenant = "acme"
    env = JobStage().node("node-a", no_schedule=(f"dedicated={tenant}",))
    env.run()
    assert env.allocations == {}
    env.fleet.put_claim(claim_of(booked("node-a", capacity_milli=2000, tenant=tenant)))
    env.run()
    assert (stored_claim(env).inside, stored_claim(env).tenant) == ("r-night", tenant)


def test_backup_anti_affinity_takes_precedence_over_the_reservation() -> None:
    spec = {"role": "backup", "forbid": {"sameNode": "forbid"}, "requirements": {"devices": PAIR}}
    job = a_job(name="ch.backup.web", **spec)
    env = JobStage(job).node("node-a", board=gpu_inventory(4)).node("node-b", board=gpu_inventory(4))
    env.fleet.put_claim(claim_of(LAST))
    env.sibling("ch.primary.web", on="node-a")
    env.run()
    assert (stored_claim(env).node, stored_claim(env).inside) == ("node-b", None)


def test_message_for_an_open_ended_reservation_has_no_end_time() -> None:
    env = with_gpus(replace(LAST, ends_at=None))
    request = placement_request(env.job, env.job.status, env.view(), env.fleet, now=START)
    assert env.pool is not None
    result = plan(request, env.fleet, policy_of(env.pool.spec))
    assert describe_plan(result) == "node-a of 1 nodes, tier local, in its reservation night"


@pytest.mark.parametrize(
    ("value", "holder"),
    [
        ("ch", "p/ch"),
        ("bundle/ch", "p/ch"),
        ("ch/primary/web", "p/ch.primary.web"),
        ("job/ch/primary/web", "p/ch.primary.web"),
        ("the night shift of B/2", None),
        (None, None),
    ],
)
def test_holder_is_a_bundle_a_job_or_free_text(value: str | None, holder: str | None) -> None:
    spec = ReservationSpec.model_validate({"pool": "p", "amounts": {"cores": 1}, "holder": value})
    assert holder_of("p", spec) == holder


def test_job_that_does_not_fit_its_reservation_reports_why() -> None:
    env = with_gpus(booked(devices=devices("gpu-00", "gpu-01", "gpu-02")))
    for name in ("gpu-00", "gpu-01", "gpu-03"):
        env.fleet.put_claim(claim_of(replace(booked(devices=devices(name), name="late", holder=None), id=name)))
    env.run()
    condition = env.condition_tuple("Unschedulable")
    assert condition is not None
    assert condition[2].endswith("; in its reservation night, node-a has 1 gpu free, 2 needed")


def test_ready_message_names_the_reservation_and_its_end() -> None:
    env = with_gpus(booked(devices=devices("gpu-00", "gpu-01"), ends_at=START + 100))
    env.up()
    assert env.condition_tuple("Ready") == (
        "True",
        "Running",
        f"is running on node-a in reservation night until {rfc3339(START + 100)}",
    )
