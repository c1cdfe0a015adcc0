"""Applies `restoreAfterSeconds` to a volume whose node is lost."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.volumes.lookup import wants_to_run
from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.controllers.kinds.volume.operations import RECHECK_SECONDS, begin
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Volume, VolumeSpec, VolumeStatus

RETRY_SECONDS = 60.0


def restore_after_loss(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Begin the restore, if a user is waiting for the data, and the lost node has stopped them all."""
    delay, status, users = builder.volume.spec.restore_after_seconds, builder.status, builder.view.users
    current, backup = status.current, status.last_backup
    if delay is None or current is None or backup is None or status.operation is not None or status.doubts_last_backup:
        return builder
    site = builder.site(current)
    if not site.is_lost or not _applies(builder.volume.spec, status, users):
        return builder
    if builder.view.may_have_writers or not any(map(wants_to_run, users)):
        return builder
    if builder.view.stale_node is not None or find_awaited_volume(builder) is not None:
        return builder.requeue_at(builder.now + RECHECK_SECONDS)
    failures = (past.ended_at or 0 for past in status.finished if past.action == "restore" and past.error)
    due = max((site.lost_at or 0) + delay, next(failures, 0) + RETRY_SECONDS)
    return begin(builder, "restore", snapshot=backup.id) if due <= builder.now else builder.requeue_at(due)


def restores_itself(builder: VolumeDecisionBuilder) -> bool:
    """Return True if `restoreAfterSeconds` resolves the loss of the volume's node without an operator."""
    others = (_applies(other.spec, other.status, users) for other, users, _ in builder.view.lost_with)
    return _applies(builder.volume.spec, builder.status, builder.view.users) and all(others)


def find_awaited_volume(builder: VolumeDecisionBuilder) -> Volume | None:
    """Return another lost volume that the users need, and that is not about to be restored.

    A restore would then lose writes without starting a job, and split the jobs' data if the node returns.
    """
    for other, users, site in builder.view.lost_with:
        delay = other.spec.restore_after_seconds or 0
        is_later = (
            delay > (builder.volume.spec.restore_after_seconds or 0) and builder.now < (site.lost_at or 0) + delay
        )
        if is_later or other.status.doubts_last_backup or not _applies(other.spec, other.status, users):
            return other
    return None


def _applies(spec: VolumeSpec, status: VolumeStatus, users: Sequence[Job]) -> bool:
    if spec.restore_after_seconds is None or status.unclaimed or any(job.spec.on_disconnect != "stop" for job in users):
        return False
    if status.catch_up is not None and status.catch_up.is_being_read:
        return True
    return status.last_backup is not None and status.incomplete_backup is None and not status.doubts_last_backup
