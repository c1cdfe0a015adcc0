"""Hands an instance that was started after the server's backup to its job, which adopts or stops it."""

from __future__ import annotations

from collections.abc import Mapping

from rmctl.resources.commands import Name, quoted
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.survivor import StartStamp, Survivor, SurvivorObstacle
from rmctl.resources.model import updated
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect_kinds import CHECK_PROGRAM
from rmctl.store import effects, nodes, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

ADOPTABLE_STATES = ("starting", "running", "ready")
MAX_STAMP_LENGTH = 16_384
OBSTACLES: Mapping[SurvivorObstacle, tuple[str, str]] = {
    "NewerSpec": ("is running a newer spec than the backup has", "apply the manifest that it is running"),
    "OlderSpec": ("is running a spec that has been replaced", "apply the manifest that it is running"),
    "Stopped": ("is running, but is recorded as stopped", "run {start}"),
    "Addresses": ("is running with other addresses than the recorded ones", "have the jobs that it uses adopted"),
    "Volumes": ("is running on a volume copy that is not in the backup", ""),
    "Handover": ("may not have taken over from its recorded instance", "let that instance's node connect"),
    "NoFit": ("is running on a node where the restored records do not let it fit", ""),
}
"""The problem, and what removes it."""


def record(tx: Tx, instance: Instance, stamp: str) -> None:
    """Store the instance as its job's survivor if only the lost database knew of it.

    A gang's members and an array's slots are left out, since they cannot be adopted one by one.
    """
    job = resources.by_uid(tx, instance.uid)
    if not isinstance(job, Job) or job.spec.tasks is not None or job.spec.gang_size is not None:
        return
    if instance.state not in ADOPTABLE_STATES or len(stamp) > MAX_STAMP_LENGTH or _is_recorded(tx, instance):
        return
    try:
        generation, attempt = order_of(instance.id)
        survivor = Survivor(instance=instance.id, stamp=StartStamp.model_validate_json(stamp))
    except ValueError:
        return
    if instance.id != f"{job.uid}.{generation}.{instance.attempt}" or generation >= job.status.restored_generation:
        return
    if (rival := job.status.survivor) is not None:
        is_newer = (generation, attempt) > order_of(rival.instance)
        prefers_older = job.spec.migration_strategy == "handover"  # while both exist, it may have the position
        if is_newer == prefers_older:
            return
    nodes.put_instance(tx, instance)
    resources.replace_status(tx, job, updated(job.status, survivor=survivor))
    queue.enqueue(tx, job.ref)


def is_survivor(tx: Tx, instance: Instance) -> bool:
    job = resources.by_uid(tx, instance.uid)
    return isinstance(job, Job) and job.status.survivor is not None and job.status.survivor.instance == instance.id


def order_of(instance: str) -> tuple[int, int]:
    """Return an instance's generation and attempt. Raises ValueError if its ID is malformed."""
    _, generation, attempt = instance.rsplit(".", 2)
    return int(generation), int(attempt)


def describe(job: Job, obstacle: SurvivorObstacle) -> str:
    """Say what resuming the server does to the job's survivor, and how to avoid that."""
    problem, remedy = explain(job, obstacle)
    outcome = "downgrades" if obstacle == "NewerSpec" else "stops"
    message = f"{problem}; resuming {outcome} it, and a protection may not prevent that"
    if not remedy:
        return message
    return f"{message}. To keep it running, first {remedy}"


def explain(job: Job, obstacle: SurvivorObstacle) -> tuple[str, str]:
    """Return the problem, and its remedy if there is one."""
    problem, remedy = OBSTACLES[obstacle]
    return problem, remedy.format(start=quoted("start", Name(job.ref)))


def _is_recorded(tx: Tx, instance: Instance) -> bool:
    if nodes.find_instance(tx, instance.uid, instance.id) is not None or ledger.find(tx, instance.id) is not None:
        return True
    commands = (effect for effect in effects.list_of(tx, instance.uid) if effect.kind != CHECK_PROGRAM)
    return any(effect.request.get("instance") == instance.id for effect in commands)
