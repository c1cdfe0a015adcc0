"""Populates a store with a large, already reconciled fleet for the web UI tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from sqlalchemy import insert, select, update

from rmctl.placement.request import DRIVER_PREFIX
from rmctl.resources.conditions import Condition, condition, merge
from rmctl.resources.kinds.job import Blocker
from rmctl.resources.kinds.node import Amount
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, LogTail, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.store import nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.tables import allocations, node_scalars, pool_rollup
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import checksum
from tests.support.builders import a_bundle, a_job_entry, a_job_spec, a_pool

POOLS = ("encode", "edge", "batch")
WAITING, FAILING = 14, 2
FIRST_RUNNING = WAITING + FAILING
NO_GPU = "no node of pool encode has a whole GPU free"
EXIT = "exit 2 after 3s: manifest.yaml: no such file"


def put(tx: Tx, ref: Ref, spec: dict[str, Any], *conditions: Condition, owner: str | None = None, **status: Any) -> Any:
    """Create a resource with the given status, as if its controller had written it."""
    labels = {f"{DRIVER_PREFIX}process": "true"} if ref.kind == "node" else {}
    resource = resources.create(tx, ref, spec, owner=owner, labels=labels)
    merged = merge((), conditions, generation=1, now=tx.now)
    fields = {"conditions": merged, "observed_generation": 1, **status}
    return resources.replace_status(tx, resource, resource.status.model_copy(update=fields))


def fill(write: Callable[[Callable[[Tx], None]], Any], jobs: int = 10_000, count: int = 300) -> None:
    """Create single-job bundles on nodes in three pools. 14 jobs are pending, 2 are failing and the rest are running.

    The running jobs are cloned from one row, because writing each one as a controller would takes a minute.
    """
    write(lambda tx: _add_pools_and_nodes(tx, count))

    def fill(tx: Tx) -> None:
        for number in range(FIRST_RUNNING + 1):
            _job(tx, number, count)
        rows = [_row(tx, Ref("bundle", _name(FIRST_RUNNING), "default"))]
        rows.append(_row(tx, Ref("job", f"{_name(FIRST_RUNNING)}.primary.encode", "default")))
        claim = dict(tx.execute(select(allocations)).one()._mapping)
        for batch in _batches(FIRST_RUNNING + 1, jobs, 1000):
            tx.write(insert(table), [_copy(row, number, count) for number in batch for row in rows])
            tx.write(insert(allocations), [claim | _claim(number, count) for number in batch])

    write(fill)


def _batches(start: int, end: int, size: int) -> Iterator[range]:
    for first in range(start, end, size):
        yield range(first, min(end, first + size))


def _name(number: int) -> str:
    return f"channel-{number:05}"


def _node_name(number: int, count: int) -> str:
    return f"{POOLS[number % count % 3]}-{number % count:04}"


def _row(tx: Tx, ref: Ref) -> dict[str, Any]:
    same = (table.c.kind == ref.kind, table.c.project == ref.project, table.c.name == ref.name)
    return dict(tx.execute(select(table).where(*same)).one()._mapping)


def _copy(row: dict[str, Any], number: int, count: int) -> dict[str, Any]:
    """Clone a resource row with a different name and node."""
    name, node = _name(number), _node_name(number, count)
    changed = {
        part: row[part].replace(_name(FIRST_RUNNING), name).replace(_node_name(FIRST_RUNNING, count), node)
        for part in ("name", "spec", "status")
    }
    pools = (f'"pool":"{name_of_node.partition("-")[0]}"' for name_of_node in (_node_name(FIRST_RUNNING, count), node))
    changed["spec"] = changed["spec"].replace(*pools)
    uids = {"uid": f"{row['kind']}-{number}", "owner": row["owner"] and f"bundle-{number}"}
    clone = {**row, **changed, **uids}
    return {**clone, "checksum": checksum(clone)}


def _claim(number: int, count: int) -> dict[str, Any]:
    node, job = _node_name(number, count), f"{_name(number)}.primary.encode"
    return {
        "id": f"a-{number}",
        "uid": f"job-{number}",
        "owner_name": job,
        "instance": f"job-{number}.1.1",
        "node": node,
        "pool": node.partition("-")[0],
    }


def _add_pools_and_nodes(tx: Tx, count: int) -> None:
    for pool in POOLS:
        put(tx, Ref("pool", pool), a_pool(), condition("Ready", True, "HasCapacity", f"has {count // 3} nodes"))
    for number in range(count):
        name, pool = f"{POOLS[number % 3]}-{number:04}", POOLS[number % 3]
        ready = condition("Ready", True, "Connected", "is connected, 20 of 32 vCPU claimed")
        capacity = {"vcpu": Amount(total=32, cap=32, reserved=20, free=12)}
        put(tx, Ref("node", name), {"pool": pool}, ready, phase="running", capacity=capacity)
        nodes.put_facts(tx, NodeFacts(name, "b", Inventory(32000, 32), tx.now, connected=True))
        ledger.set_capacity(tx, name, pool, {"vcpu": (32000, 32000), "memory": (65536, 65536)})
        tx.write(update(node_scalars).where(node_scalars.c.node == name).values(allocated=number % 33 * 1000))
    tx.write(update(pool_rollup).values(allocated=pool_rollup.c.capacity // 3 * 2))


def _job(tx: Tx, number: int, count: int) -> None:
    name, node = _name(number), _node_name(number, count)
    pool = node.partition("-")[0]
    ready = condition("Ready", True, "AllRunning", "1 of 1 jobs runs")
    entry = a_job_entry("encode", requirements={"requiredGpuCapacity": 1} if number < WAITING else {})
    bundle = put(tx, Ref("bundle", name, "default"), a_bundle(entry, pool=pool), ready)
    spec, ref = a_job_spec("encode", bundle=name, pool=pool), Ref("job", f"{name}.primary.encode", "default")
    if number < WAITING:
        spec["requirements"]["requiredGpuCapacity"] = 1
        waiting = condition("Ready", False, "NoFit", f"is waiting for a node: {NO_GPU}")
        put(
            tx, ref, spec, waiting, condition("Unschedulable", True, "NoFit", NO_GPU), owner=bundle.uid, phase="pending"
        )
    elif number < FIRST_RUNNING:
        failing = condition("Ready", False, "CrashLooping", f"keeps crashing: {EXIT}")
        blocker = Blocker(reason="CrashLooping", message=EXIT)
        job = put(tx, ref, spec, failing, owner=bundle.uid, phase="backoff", node=node, blocker=blocker)
        nodes.put_log_tail(tx, LogTail(job.uid, "i-1", 1, b"reading manifest.yaml\nno such file\n", False, tx.now))
    else:
        running = condition("Ready", True, "Running", f"is running on {node}")
        job = put(tx, ref, spec, running, owner=bundle.uid, phase="running", node=node)
        ledger.reserve(tx, Allocation(f"a-{number}", job.uid, ref, f"{job.uid}.1.1", pool, node, 500, 0, 64, ()))
