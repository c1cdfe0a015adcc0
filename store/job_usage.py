"""The resource usage that agents report: each node's latest samples, and each job's totals from exited instances.

Writing it adds no revision and enqueues nothing. A node's samples are stored as one undecoded value, so their cost
hardly depends on the number of jobs until they are read.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from sqlalchemy import bindparam, func, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.records.resource_usage import Consumption
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import allocations, instances, job_consumption, node_samples
from rmctl.store.db.transaction import Tx

MAX_SAMPLE_AGE_SECONDS = 60.0
UIDS_PER_QUERY = 500

_put_samples = insert(node_samples)
_upsert_samples = prepared(
    _put_samples.on_conflict_do_update(
        index_elements=["node"], set_={name: _put_samples.excluded[name] for name in ("at", "samples")}
    )
)
_put_consumption = insert(job_consumption)
_add_consumption = prepared(
    _put_consumption.on_conflict_do_update(
        index_elements=["uid"],
        set_={
            "cpu_seconds": job_consumption.c.cpu_seconds + _put_consumption.excluded.cpu_seconds,
            "peak_memory_bytes": func.max(
                job_consumption.c.peak_memory_bytes, _put_consumption.excluded.peak_memory_bytes
            ),
        },
    )
)
_consumption = prepared(select(job_consumption).where(job_consumption.c.uid == bindparam("u")))
_running = (
    select(
        *allocations.c["uid", "owner_project", "owner_name", "instance", "pool", "node"],
        *allocations.c["capacity_milli", "memory_mib", "devices"],
    )
    .join(instances, (instances.c.uid == allocations.c.uid) & (instances.c.id == allocations.c.instance))
    .where(instances.c.state != "exited")
)
_all_running = prepared(_running)
_running_of_job = prepared(_running.where(allocations.c.uid == bindparam("u")))
_running_in_project = prepared(_running.where(allocations.c.owner_project == bindparam("p")))


def put_samples(tx: Tx, samples: Mapping[str, bytes]) -> None:
    """Replace the samples of each of these nodes."""
    if samples:
        tx.write(_upsert_samples, [{"node": node, "at": tx.now, "samples": data} for node, data in samples.items()])


def read_samples(tx: Tx, nodes: Collection[str] | None = None) -> dict[str, bytes]:
    """Return the samples of these nodes, or of all nodes, omitting those that are outdated."""
    query = select(node_samples).where(node_samples.c.at > tx.now - MAX_SAMPLE_AGE_SECONDS)
    rows = tx.execute(query if nodes is None else query.where(node_samples.c.node.in_(nodes)))
    return {row.node: bytes(row.samples) for row in rows}


def list_running(tx: Tx, *, uid: str | None = None, project: str | None = None) -> list[Any]:
    """Return the allocation rows of the running instances of one job, one project, or all jobs."""
    if uid is not None:
        return list(tx.execute(_running_of_job, {"u": uid}))
    return list(tx.execute(_all_running) if project is None else tx.execute(_running_in_project, {"p": project}))


def list_running_of(tx: Tx, uids: Sequence[str]) -> list[Any]:
    """Like `list_running`, for several jobs."""
    batches = (uids[first : first + UIDS_PER_QUERY] for first in range(0, len(uids), UIDS_PER_QUERY))
    return [row for batch in batches for row in tx.execute(_running.where(allocations.c.uid.in_(batch)))]


def add_consumption(tx: Tx, uid: str, consumption: Consumption) -> None:
    """Add an exited instance to the totals of its job, which must exist. They are deleted with the job."""
    tx.defer(_add_consumption, {"uid": uid, **vars(consumption)})


def get_consumption(tx: Tx, uid: str) -> Consumption:
    row = tx.execute(_consumption, {"u": uid}).first()
    return Consumption() if row is None else Consumption(row.cpu_seconds, row.peak_memory_bytes)


def list_consumption(tx: Tx) -> dict[str, Consumption]:
    """Return the totals of all jobs that have any, by UID."""
    return {row.uid: Consumption(row.cpu_seconds, row.peak_memory_bytes) for row in tx.execute(select(job_consumption))}
