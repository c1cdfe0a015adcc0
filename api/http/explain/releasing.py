"""What keeps a cloud instance from being terminated, and how to release it."""

from __future__ import annotations

from rmctl.api.http.services import DrainPlanner
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref, people
from rmctl.store import resources
from rmctl.store.capacity import volumes
from rmctl.store.db.transaction import Tx


def kept_for_volumes(tx: Tx, node: Node) -> tuple[str, ...]:
    """Empty unless the instance is idle and holds volumes."""
    jobs = () if node.status.idle_since is None else volumes.list_jobs_on(tx, node.name)
    if not jobs:
        return ()
    return (
        "it is kept, because it may hold the only copy of these volumes:",
        *(
            f"  {', '.join(dict.fromkeys(job.spec.container.named_volumes))} of job/{people(job.name)}"
            + ("" if job.project == "default" else f" in project {job.project}")
            for job in jobs
            if job.spec.container is not None
        ),
        f"to release it and lose the data, delete these jobs or run `rmctl delete node/{node.name}`",
    )


def drain_advice(tx: Tx, node: Node, preview: DrainPlanner) -> tuple[str, ...]:
    """Empty unless a drain would move all jobs of this instance to the pool's fixed tier, and lose nothing."""
    if node.spec.provider == "agent" or not node.status.jobs or node.status.no_schedule:
        return ()
    pool = resources.find(tx, Ref("pool", node.spec.pool))
    fixed = pool.spec.fixed_tier if isinstance(pool, Pool) else None
    if fixed is None:
        return ()
    drain = preview(tx, (node.name,), DrainSpec(node=node.name))
    names = sorted({job["target"] or "" for job in drain["jobs"]})
    targets = [resources.find(tx, Ref("node", name)) if name else None for name in names]
    on_fixed = all(isinstance(target, Node) and target.spec.tier in (None, fixed.name) for target in targets)
    if not names or not on_fixed or drain["warnings"]:
        return ()
    return (f"its jobs fit on {', '.join(names)} in tier {fixed.name}; a drain moves them and terminates the instance",)
