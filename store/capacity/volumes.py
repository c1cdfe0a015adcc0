"""Finds the jobs whose named volumes are on a node.

The ledger cannot answer this, because a stopped job has no allocation.
"""

from __future__ import annotations

from sqlalchemy import bindparam, select

from rmctl.resources.kinds.job import Job
from rmctl.store import resource_rows
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import resources
from rmctl.store.db.transaction import Tx

_mentioning = prepared(
    select(resources)
    .where(resources.c.kind == "job", resources.c.status.like(bindparam("pattern")))
    .order_by(resources.c.project, resources.c.name)
)


def list_jobs_on(tx: Tx, node: str) -> tuple[Job, ...]:
    """Return the jobs whose named volumes are on the node.

    This scans all jobs, but parses only those whose status mentions the node. Raises Corrupt rather than skipping a job
    that cannot be read.
    """
    jobs = map(resource_rows.resource_of, tx.execute(_mentioning, {"pattern": f'%"{node}"%'}))
    return tuple(job for job in jobs if isinstance(job, Job) and job.volume_node == node)
