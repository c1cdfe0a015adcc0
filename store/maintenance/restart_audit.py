"""The jobs that a restored server will start when it is resumed, although they may have run since the backup."""

from __future__ import annotations

from sqlalchemy import select

from rmctl.resources.names import shown
from rmctl.store import nodes, pauses, resources
from rmctl.store.db import meta
from rmctl.store.db.tables import effects
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import OPEN
from rmctl.store.maintenance.capacity_audit import Finding

RESTORED = "restored"
WAITING_PHASES = ("pending", "backoff", "starting")


def audit(tx: Tx) -> tuple[Finding, ...]:
    """Findings of the kind `start`. There are none except between a restore and its resume."""
    hold, restored = pauses.find_hold(tx), meta.find(tx, RESTORED)
    if hold is None or restored is None or hold.since != restored["at"]:
        return ()
    instances = nodes.list_instances(tx)
    running = {instance.uid for instance in instances if instance.alive}
    succeeded = {instance.id for instance in instances if instance.code == 0}
    starts = select(effects.c.uid, effects.c.target).where(OPEN, effects.c.kind == "StartJob")
    targets = {row.uid: row.target for row in tx.execute(starts)}
    findings = []
    for job in resources.list_all(tx, "job"):
        waiting = job.uid in targets or (job.spec.active and job.status.phase in WAITING_PHASES)
        completed = (
            job.status.phase == "completed" or job.status.instance_id in succeeded
        )  # its start may still be open
        if waiting and not completed and job.uid not in running and job.created_at <= hold.since:
            name = shown("job", job.name) + ("" if job.ref.project == "default" else f" in project {job.ref.project}")
            message = f"{name} starts when the server resumes, and may already have run since the backup"
            findings.append(Finding("start", targets.get(job.uid) or job.status.node or "", message))
    return tuple(findings)
