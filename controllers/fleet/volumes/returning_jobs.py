"""Gives a new job the undeclared data of a deleted job with the same name."""

from __future__ import annotations

from rmctl.controllers.fleet.volumes.image_volumes import list_in_bundle
from rmctl.controllers.fleet.volumes.requests import reclaim
from rmctl.controllers.fleet.volumes.undeclared_data import rule_for
from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.persistence import Persistence, persistence_of
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


def reclaim_image_volumes(tx: Tx, job: Job) -> None:
    """Runs in the write that creates the job, so that neither it nor a co-located job is placed first."""
    if job.spec.image is None or job.generation > 1 or job.spec.node_service:
        return
    bundle = resources.by_name(tx, Bundle, job.spec.bundle, job.project)
    if bundle is None or persistence_of(bundle) not in (Persistence.STATED, Persistence.DEFAULT):
        return
    if rule_for(job.spec, bundle).keeps_image_volumes:
        for volume in list_in_bundle(bundle.name, bundle.project, Reader(tx, 0.0)):
            if volume.image_job == job.name:
                reclaim(tx, volume.ref)
