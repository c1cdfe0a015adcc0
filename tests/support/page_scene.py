"""Serves a fleet with content on every page: devices, instances, usage, migrations, runs and hostile strings.

The placer is real, but no controllers run, so the store does not change.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from sqlalchemy import delete, insert

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.explanation import explain
from rmctl.resources.conditions import condition, merge
from rmctl.resources.devices import Booking, Device
from rmctl.resources.kind import KindSchema
from rmctl.resources.kinds.drain import DrainCounts, DrainedJob
from rmctl.resources.kinds.migration import PhaseTimes
from rmctl.resources.names import Ref, to_wire_name
from rmctl.resources.records.agent_report import Instance, LogTail
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.records.workflow_run import RunRequest
from rmctl.resources.registry import define
from rmctl.store import events, nodes, resources, workflow_runs, workflow_steps
from rmctl.store.capacity import device_bookings, fleet_capacity, ledger, usage
from rmctl.store.db.tables import machines, pool_usage
from rmctl.store.db.tables import queue as queue_table
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_bundle, a_job_entry, a_job_spec
from tests.support.http_serving import API, ApiServer, a_document, serving
from tests.support.page_fleet import fill, put

HOSTILE = f'"><script>alert(1)</script><img src=x>\u202egnp{"x" * 460}'
LONG = "w" * 63
"""A name of the maximum length for a built-in kind."""
FAILING_JOB = "channel-00014.primary.encode"
WAITING_JOB = "channel-00000.primary.encode"
HOSTILE_JOB = Ref("job", f"{LONG}.primary.encode", "blue")
SHAPE = {"instanceType": "g5.8xlarge", "totalCapacity": 32, "totalCores": 16, "pricePerHour": 2.45}
SPOT = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "machine": {"image": "ami-1"},
    "region": "eu-central-1",
    "maxNodes": 20,
    "candidateInstanceTypes": [SHAPE],
}


class Scene(NamedTuple):
    """`pages` maps each type of page to a path relative to `home`."""

    served: ApiServer
    home: str
    pages: dict[str, str]

    def login(self, *, act: bool = False) -> str:
        """Return a login URL."""
        token = self.served.client.post(f"{API}/tokens/pages", json={"act": act}).json()["token"]
        return f"{self.home}?token={token}"


@contextmanager
def a_scene(jobs: int = 10_000, count: int = 300) -> Iterator[Scene]:
    """Serve `jobs` jobs on `count` nodes (at least 45 of each), plus one extra job and five cloud instances."""
    define("note")
    with serving(
        explain=lambda tx, job: explain(FleetReader(tx, fleet, 0.0), job),
        copy_fleet=lambda: fleet.copy(),
        shape=lambda ref: KindSchema(ref.kind, "", {"spec": {"properties": {"text": {"column": "Text"}}}}),
    ) as served:
        write = served.store.write
        fill(write, jobs, count)
        write(_cloud)
        for word in ("first", HOSTILE):
            spec = a_bundle(a_job_entry(command=["echo", word]), pool="cloud")
            served.apply(a_document("bundle", LONG, spec, project="blue", labels={LONG: LONG})).raise_for_status()
        for part in (_devices, _hostile_job, _history, _migrations):
            write(part)
        run = write(_run)
        write(lambda tx: tx.write(delete(queue_table)))  # everything counts as reconciled, also in a preview
        fleet = Fleet(served.store)
        fleet.hydrate()
        yield Scene(served, f"http://127.0.0.1:{served.port}/ui", _pages(run))


def _pages(run: str) -> dict[str, str]:
    return {
        "overview": "",
        **{name: f"/{name}" for name in ("jobs", "nodes", "notes", "fleet", "moves", "runs", "cost", "kinds")},
        "search": "/jobs?q=channel+-pool:edge&sort=-where",
        "map": "/fleet?pool=edge",
        "waiting": f"/job/{WAITING_JOB}",
        "failing": f"/job/{HOSTILE_JOB.name}?project=blue",
        "log": f"/job/{HOSTILE_JOB.name}/log?project=blue&q=script",
        "bundle": f"/bundle/{LONG}?project=blue",
        "node": "/node/encode-0018",
        "pool": "/pool/encode",
        "note": f"/note/{to_wire_name(HOSTILE)}",
        "run": f"/runs/{run}",
        "restart": f"/bundle/{LONG}/restart?project=blue",
        "drain": "/node/encode-0018/drain",
    }


def _devices(tx: Tx) -> None:
    """Allocate every healthy GPU in the `encode` pool."""
    for number in (18, 21, 24):
        node, job = (
            f"encode-{number:04}",
            resources.get(tx, Ref("job", f"channel-{number:05}.primary.encode", "default")),
        )
        devices = [
            Device(f"gpu-{index}", "gpu", {"gpuModel": "L40S"}, healthy=(number, index) != (18, 3))
            for index in range(4)
        ]
        device_bookings.set_devices(tx, node, devices)
        booked = tuple(Booking(device.id) for device in devices if device.healthy)
        ledger.reserve(tx, Allocation(f"g-{number}", job.uid, job.ref, "i-1", "encode", node, 0, devices=booked))
    device_bookings.set_devices(tx, "edge-0001", [Device("sdi-0", "capture", {"model": HOSTILE})])
    ledger.block(tx, "encode-0003", "cordoned")


def _cloud(tx: Tx) -> None:
    spec = {"tiers": [SPOT], "limits": {"spendPerHour": 20}}
    put(tx, Ref("pool", "cloud"), spec, condition("Ready", True, "HasCapacity", "5 nodes"))
    for number, name in enumerate((LONG, "spot-1", "spot-2", "spot-3", "spot-4")):
        ready, where = condition("Ready", True, "Connected", "is connected"), {"pool": "cloud", "tier": "spot"}
        node = {**where, "provider": "aws"}
        put(tx, Ref("node", name), node, ready, phase="running", instance_type="g5.8xlarge", idle_since=tx.now - 300)
        ledger.set_capacity(tx, name, "cloud", {"vcpu": (32000, 32000)})
        launched_at = tx.now - (28 - 6 * number) * usage.DAY_SECONDS
        tx.write(insert(machines).values(node=name, price=2.45, ordered_at=launched_at, **where))


def _hostile_job(tx: Tx) -> None:
    bundle = resources.get(tx, Ref("bundle", LONG, "blue"))
    spec, failing = (
        a_job_spec("encode", bundle=LONG, pool="cloud"),
        condition("Ready", False, "Failing", f"exit 1; run `rmctl -n blue restart encode`: {HOSTILE}"),
    )
    job = put(tx, HOSTILE_JOB, spec, failing, owner=bundle.uid, phase="backoff", node=LONG)
    ledger.reserve(tx, Allocation("hostile", job.uid, job.ref, "i-2", "cloud", LONG, 8000))
    for attempt, ago in ((1, 900), (2, 300)):
        ended = partial(Instance, code=1, reason=HOSTILE, started_at=tx.now - ago, at=tx.now - ago / 2)
        nodes.put_instance(tx, ended(job.uid, f"i-{attempt}", "primary", LONG, attempt, "exited"))
    nodes.put_log_tail(tx, LogTail(job.uid, "i-2", 2, f"\x1b[31mred\x1b[0m\n{HOSTILE}\n".encode(), False, tx.now))
    events.add(tx, job.ref, job.uid, Event("JobFailed", HOSTILE, "Warning"))
    events.add(tx, job.ref, job.uid, Event("JobBroken", "run `rmctl -n blue restart encode`", "Warning"))


def _history(tx: Tx) -> None:
    """Record usage that follows a daily cycle."""
    usage.record(tx)
    last = int(tx.now // usage.SAMPLE_SECONDS) * usage.SAMPLE_SECONDS
    for pool, totals in fleet_capacity.of_pools(tx).items():
        capacity, claimed = totals["vcpu"]
        rows = []
        for ago in range(usage.SAMPLE_SECONDS, 30 * usage.DAY_SECONDS, usage.SAMPLE_SECONDS):
            wave = 0.8 + 0.2 * math.cos(ago / usage.DAY_SECONDS * math.tau)
            rows.append(
                {"at": last - ago, "pool": pool, "capacity_milli": capacity, "claimed_milli": int(claimed * wave)}
            )
        tx.write(insert(pool_usage), rows)


def _migrations(tx: Tx) -> None:
    moving = "channel-00020/primary/encode"
    jobs = (
        DrainedJob(job_id=moving, status="migrating"),
        DrainedJob(job_id="channel-00023/primary/encode", status="stuck", reason=HOSTILE),
    )
    ready = condition("Ready", False, "Migrating", "21 of 23 jobs have moved")
    put(
        tx,
        Ref("drain", "batch-0020"),
        {"node": "batch-0020", "reason": HOSTILE},
        ready,
        jobs=jobs,
        counts=DrainCounts(total=23, moved=21, stuck=1),
    )
    phases = (
        PhaseTimes(name="placing", started_at=tx.now - 40, ended_at=tx.now - 30),
        PhaseTimes(name="preparing", started_at=tx.now - 30),
    )
    state = (condition("Ready", False, "Preparing", "pulls the image"), condition("Abortable", True, "Preparing", ""))
    put(
        tx,
        Ref("migration", "0badcafe", "default"),
        {"job": moving},
        *state,
        phase="preparing",
        strategy="overlap",
        source_node="batch-0020",
        target_node=LONG,
        phases=phases,
    )


def _run(tx: Tx) -> str:
    """Create a workflow run that has a failed step and is waiting for approval."""
    note = resources.create(
        tx, Ref("note", to_wire_name(HOSTILE), "default"), {"text": HOSTILE}, annotations={"rmctl/key": HOSTILE}
    )
    ready = merge((), [condition("Ready", True, "Written", HOSTILE)], generation=1, now=tx.now)
    resources.replace_status(tx, note, note.status.model_copy(update={"conditions": ready, "observed_generation": 1}))
    run = workflow_runs.begin(tx, workflow_runs.ensure(tx, note, RunRequest("first", "publish", {})).run_id)
    assert run is not None
    for name, error in (("build", None), (HOSTILE, HOSTILE)):
        workflow_steps.begin(tx, run, name, manual=False)
        workflow_steps.end(tx, run, name, error=error)
    workflow_steps.checkpoint(tx, run, "release")
    return run.run_id
