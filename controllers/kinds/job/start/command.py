"""Builds the command that starts an instance, whether it is the desired one or a move's target."""

from __future__ import annotations

from functools import partial

from rmctl.controllers.kinds.job.core import effects, ready_lists
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId
from rmctl.controllers.kinds.job.start import image_volumes, ranks, volumes
from rmctl.controllers.workloads.disruption.stop_chain import dependency_names
from rmctl.resources.kinds.job import Job, JobStatus, Move
from rmctl.resources.records.effect import Effect


def build_start(
    builder: DecisionBuilder,
    instance: InstanceId,
    node: str,
    devices: tuple[str, ...],
    status: JobStatus,
    move: Move | None = None,
) -> Effect:
    """`status` names the run and the image digest. `move` is set if the instance is its target."""
    job = builder.job
    view = builder.view
    start = partial(
        effects.start,
        job,
        instance,
        node,
        devices,
        status=status,
        owner_generation=job.spec.owner_generation,
        after=dependency_names(job, view.sibling_jobs),
    )
    if move is not None:
        return start(move.gpu_index, key=target_key(job, move), takes_over=move.strategy == "handover")
    leader = ranks.leader_of(builder) if ranks.is_member(builder) else None
    effect = start(
        builder.status.gpu_index,
        leader=leader,
        mounts=volumes.mounts(builder) | image_volumes.mounts(job, view, node),
        table=view.table and ready_lists.table_for_start(builder),
    )
    return effect if leader is None else effects.prepare(effect, instance)  # a gang's members begin together


def target_key(job: Job, move: Move) -> str:
    return job.spec.role if move.is_replacement else f"{job.spec.role}@{move.migration}"
