"""Finds the jobs and bundles whose data is on a node.

The ledger cannot answer this, because a stopped job has no allocation.
"""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import bindparam, select

from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, job_display_name
from rmctl.store import resource_rows
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import resources
from rmctl.store.db.transaction import Tx

_mentioning = prepared(
    select(resources)
    .where(resources.c.kind == bindparam("kind"), resources.c.status.like(bindparam("pattern")))
    .order_by(resources.c.project, resources.c.name)
)


class VolumeOwner(NamedTuple):
    """A job or bundle, and the names of its volumes on one node."""

    ref: Ref
    volumes: tuple[str, ...]

    @property
    def display_name(self) -> str:
        return job_display_name(self.ref.name) if self.ref.kind == "job" else self.ref.name

    def describe(self) -> str:
        project = "" if self.ref.project == "default" else f" in project {self.ref.project}"
        return f"{self.ref.kind}/{self.display_name}{project}"


def list_owners_on(tx: Tx, node: str) -> tuple[VolumeOwner, ...]:
    """Return the jobs that have data on the node, and the bundles that have other volumes there.

    This scans all jobs and bundles, but parses only those whose status mentions the node. Raises Corrupt rather than
    skipping a resource that cannot be read.
    """
    rows = (
        row for kind in ("job", "bundle") for row in tx.execute(_mentioning, {"kind": kind, "pattern": f'%"{node}"%'})
    )
    owners: list[VolumeOwner] = []
    mounted: set[str] = set()
    for resource in map(resource_rows.resource_of, rows):
        if isinstance(resource, Job) and resource.volume_node == node and resource.spec.container is not None:
            owners.append(VolumeOwner(resource.ref, resource.spec.container.data_sources))
            mounted.update(resource.spec.volume_ids.values())
        elif isinstance(resource, Bundle):
            replicas = (data for data in resource.status.data.values() if data.node == node)
            names = {name for data in replicas for name, volume_id in data.volumes.items() if volume_id not in mounted}
            owners += [VolumeOwner(resource.ref, tuple(sorted(names)))] if names else []
    return tuple(owners)
