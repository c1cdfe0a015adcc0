"""Keeps a volume's list of copies in step with its nodes and its users, and decides which copies are removed."""

from __future__ import annotations

from rmctl.controllers.fleet.volumes.lookup import TIME_DIGITS, copy_ref, new_id
from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.volume import Copy
from rmctl.resources.model import updated
from rmctl.resources.records.copies import CopyReport
from rmctl.resources.records.copy_requests import RemoveCopy, SetCopy

RETRY_SECONDS = 5.0
CONNECT_POLL_SECONDS = 1.0
DISCONNECTED_POLL_SECONDS = 60.0
"""Only a fallback: a connecting agent enqueues the volume."""
"""How often a new volume checks whether the node of its first user has connected."""


def follow_reports(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Update the known copies from their nodes' reports, and add those that are new to this server."""
    if not builder.status.copies and builder.status.tracked_since is None:
        builder = builder.with_status(tracked_since=builder.now)
    for copy in builder.status.copies:
        builder = _follow_report(builder, copy)
    for (node, name), report in builder.view.reports.items():
        if builder.status.find_named(node, name) is None and not report.missing and not builder.volume.image_job:
            builder = _discover(builder, node, report)
    return builder


def _follow_report(builder: VolumeDecisionBuilder, copy: Copy) -> VolumeDecisionBuilder:
    site, report, operation = builder.site(copy), builder.view.report_of(copy), builder.status.operation
    if report is None:
        if copy.first_claim and site.has_reported and copy.state == "current":  # it was only assumed to exist
            return builder.with_copy(copy, created=False, first_claim="")
        is_absent = not site.exists or (site.has_reported and site.connected)
        is_needed = copy.state in ("current", "removing") or (operation is not None and operation.copy_id == copy.id)
        return builder.without_copy(copy) if is_absent and not is_needed else builder
    size = copy.size_bytes if report.size_bytes is None else report.size_bytes
    is_created = copy.created or copy.state == "filling" or report.state != "filling"
    copy = updated(copy, created=is_created, size_bytes=size, first_claim="")
    is_in_use = copy.state == "current" and not builder.status.unclaimed  # each change would be a write
    copy = updated(copy, used_at=None if is_in_use else report.used_at)
    if copy.state == "unclaimed":
        copy = updated(copy, was_retired=report.state == "retired")
    was_used = report.opened and (copy.state == "filling" or copy.remove_if == "unopened")
    is_closed = report.state == "retired" or (report.state == "sealed" and not copy.sealed)
    was_replaced = copy.state == "current" and is_closed and not builder.volume.image_job
    was_adopted = _was_adopted(copy, report)
    copy = updated(copy, unconfirmed=None)
    return disclaim(builder, copy, report) if was_used or was_replaced or was_adopted else builder.with_copy(copy)


def _was_adopted(copy: Copy, report: CopyReport) -> bool:
    """Return True if a copy that the restored records have as replaced is in use. A backup may have sealed it."""
    if not copy.unconfirmed or report.missing:
        return False
    return (copy.state, report.state) in (("retired", "current"), ("retired", "sealed"), ("moved", "current"))


def predates_restore(builder: VolumeDecisionBuilder, report: CopyReport) -> bool:
    """Return True if the copy was created before the server's last restore, whose epoch omits the milliseconds."""
    return bool(builder.view.epoch) and report.copy.id < new_id(builder.view.epoch + 1)[:TIME_DIGITS]


def reported_copy(builder: VolumeDecisionBuilder, node: str, report: CopyReport) -> Copy:
    """Return a copy that is new to this server, as a retired one."""
    name = report.copy.name
    is_unique = report.copy.id and builder.status.find_copy(report.copy.id) is None
    copy_id = report.copy.id if is_unique else new_id(0, node, name)
    since = min(report.used_at or builder.now, builder.now)  # so that it does not pass for the last one to be retired
    return Copy(
        id=copy_id,
        node=node,
        name=name,
        state="retired",
        since=since,
        size_bytes=report.size_bytes,
        used_at=report.used_at,
    )


def _discover(builder: VolumeDecisionBuilder, node: str, report: CopyReport) -> VolumeDecisionBuilder:
    """An unknown copy is unclaimed, unless it is known to have been replaced. An unfinished fill is removed."""
    copy, current = reported_copy(builder, node, report), builder.status.current
    if report.state in ("filling", "filled") and not report.opened:
        return discard(builder, copy)
    if current is not None and current.created and _is_accounted_for(builder, report, current):
        return builder.with_copy(copy).noting(f"found another copy {copy.id} on {node}, and retired it")
    return disclaim(builder, copy, report)


def _is_accounted_for(builder: VolumeDecisionBuilder, report: CopyReport, current: Copy) -> bool:
    """Return True if the copy has been replaced, or is listed under the former name of its machine.

    A copy that this server created before the current one was replaced, and then forgotten with its node. A copy from
    before that may be the real data, beside which the jobs have started empty.
    """
    if report.state == "retired" or builder.status.find_copy(report.copy.id) is not None:
        return True
    if predates_restore(builder, report):
        return False
    first, created = new_id(builder.status.tracked_since or 0), report.copy.id or new_id(0)
    return first[:TIME_DIGITS] <= created[:TIME_DIGITS] <= current.id[:TIME_DIGITS]


def disclaim(builder: VolumeDecisionBuilder, copy: Copy, report: CopyReport) -> VolumeDecisionBuilder:
    """Leave it to an administrator to say which data is right. Its lifetime is unknown, so the volume is kept."""
    if _is_overruled(builder, copy, report):
        message = f"copy {copy.id} on {copy.node} was in use before the server was restored; it is kept as retired"
        builder = builder.with_copy(copy.entering("retired", builder.now), turned_up_late=True)
        return builder.noting(message, warning=True)
    message = f"copy {copy.id} on {copy.node} has a history that this server does not know"
    builder = builder.with_copy(copy.entering("unclaimed", builder.now), was_retired=report.state == "retired")
    builder = builder.noting(message, warning=True)
    return builder.with_status(
        persistent=builder.status.persistent or not (builder.view.claim or builder.volume.image_job)
    )


def _is_overruled(builder: VolumeDecisionBuilder, copy: Copy, report: CopyReport) -> bool:
    """Return True if the copy is from before the server's restore, and an operator has chosen other data since."""
    is_chosen = builder.status.has_data and builder.status.chosen_in_epoch == builder.view.epoch
    return is_chosen and copy.state != "current" and predates_restore(builder, report)


def follow_deletion(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Retire the data of a volume whose document was deleted. Its node would kill a job that is still shutting down."""
    status, current, view = builder.status, builder.status.current, builder.view
    if status.operation is not None:
        return builder
    if current is None or not current.deleted or any(job.status.phase in ("running", "stopping") for job in view.users):
        return builder
    return retire(builder, current).with_status(last_backup=None, incomplete_backup=None)


def retire(builder: VolumeDecisionBuilder, copy: Copy) -> VolumeDecisionBuilder:
    """Retire a copy. It expires if it was deleted, or if it is scoped and not being left behind on a lost node."""
    expires = copy.state == "current" and not (builder.status.persistent or builder.site(copy).is_lost)
    expires_at = builder.now + builder.view.retired_seconds if expires else None
    expires_at = copy.expires_at if copy.deleted else expires_at
    until = "it is deleted" if expires_at is None else rfc3339(expires_at)
    since = copy.since if copy.was_retired else builder.now  # so that it does not pass for the previous copy
    builder = builder.with_copy(copy.entering("retired", since), expires_at=expires_at, deleted=copy.deleted)
    return (
        builder.noting(f"retired copy {copy.id} on {copy.node}; it is kept until {until}") if copy.created else builder
    )


def discard(builder: VolumeDecisionBuilder, copy: Copy) -> VolumeDecisionBuilder:
    """Remove an unfinished fill. Its node refuses if a job has opened it after all."""
    return builder.with_copy(copy.entering("removing", builder.now), remove_if="unopened")


def follow_users(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Record a new, empty copy on the node where the first user is waiting to start."""
    status = builder.status
    if builder.volume.deleting or builder.volume.image_job or status.operation is not None or status.unclaimed:
        return builder
    users = [job for job in builder.view.users if job.status.node is not None]
    starting = [job.status.node or "" for job in users if job.status.phase == "starting" and not job.deleting]
    if (current := status.current) is not None:
        is_wanted = any(job.status.node == current.node for job in users)
        builder = _give_up(
            builder, current, is_wanted=is_wanted, is_wanted_elsewhere=bool(set(starting) - {current.node})
        )
    if builder.status.current is not None or not starting:
        return builder
    site = builder.view.sites[starting[0]]
    if not site.connected:
        return builder.requeue_at(builder.now + DISCONNECTED_POLL_SECONDS)
    if not site.has_reported:
        return builder.requeue_at(builder.now + CONNECT_POLL_SECONDS)
    return _create(builder, site.name)


def _give_up(
    builder: VolumeDecisionBuilder, copy: Copy, *, is_wanted: bool, is_wanted_elsewhere: bool
) -> VolumeDecisionBuilder:
    """Let go of a copy that was never created, or of scoped data that its users have had to leave behind."""
    site, starts = builder.site(copy), builder.view.starts
    may_be_starting = bool(builder.view.claim) and not is_wanted_elsewhere  # an old spec's start can be on its way
    if not (copy.created or is_wanted or may_be_starting):
        is_known = site.connected and site.has_reported
        if is_known and all(start.state == "rejected" for start in starts):
            return builder.without_copy(copy)
        builder = builder.requeue_at(builder.now + RETRY_SECONDS if site.exists else None)
    is_left = site.abandoned or not (copy.created or is_wanted or site.connected)
    return retire(builder, copy) if is_left and is_wanted_elsewhere and not builder.status.persistent else builder


def new_copy(builder: VolumeDecisionBuilder, node: str) -> Copy:
    """Return a copy whose ID sorts after all others, even if the clock has been set back."""
    times = (int(copy.id[:TIME_DIGITS], 16) / 1000 + 0.002 for copy in builder.status.copies)
    copy_id = new_id(max((builder.now, *times)), builder.volume.uid, node)
    name = f"rmctl-{builder.volume.project}.{builder.volume.name}"[:180]
    return Copy(id=copy_id, node=node, name=f"{name}-{copy_id}", state="filling", since=builder.now, created=False)


def _create(builder: VolumeDecisionBuilder, node: str) -> VolumeDecisionBuilder:
    builder = builder.with_copy(new_copy(builder, node), state="current", claim=builder.view.claim)
    return builder.with_status(last_backup=None, incomplete_backup=None, backups_since=None, chosen_in_epoch=None)


def command_nodes(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Have the nodes unseal the current copy, retire the replaced ones, and remove those whose removal is decided."""
    operation = builder.status.operation
    for copy in builder.status.copies:
        site = builder.site(copy)
        if copy.state == "removing" and not site.exists:
            builder = builder.without_copy(copy)
        elif site.is_lost or site.is_stale:
            continue
        elif copy.state == "removing":
            builder = _remove(builder, copy)
        elif copy.state == "current" and copy.sealed and not builder.status.hold:
            builder, record = builder.send("unseal", copy, SetCopy(copy_ref(builder.volume, copy), "current"))
            builder = builder if record is None else builder.with_copy(copy, sealed=False)
        elif copy.state == "retired" and (operation is None or operation.copy_id != copy.id):
            builder = _keep_retired(builder, copy)
    return builder


def _keep_retired(builder: VolumeDecisionBuilder, copy: Copy) -> VolumeDecisionBuilder:
    report, is_kept = builder.view.report_of(copy), builder.status.persistent and not copy.deleted
    expires_at, jump = copy.expires_at, builder.view.clock_jump
    if expires_at is not None and jump is not None:
        expires_at = max(expires_at, jump.doubted_until)
    if is_kept:
        builder = builder.with_copy(copy, expires_at=None)
    elif expires_at is not None and expires_at <= builder.now:
        expired = builder.with_copy(copy.entering("removing", builder.now))
        return expired.noting(f"retired copy {copy.id} on {copy.node} has expired")
    if report is not None and report.state != "retired" and not (report.missing or _may_be_resumed(builder, copy)):
        builder, _ = builder.send("retire", copy, SetCopy(copy_ref(builder.volume, copy), "retired"))
    return builder.requeue_at(None if is_kept else expires_at)


def _may_be_resumed(builder: VolumeDecisionBuilder, copy: Copy) -> bool:
    """Return True for an image's `VOLUME` on a node where its job has run without settling, and may start again."""
    current = builder.status.current
    if not builder.volume.image_job or copy.claim or copy.deleted or current is None or current.node == copy.node:
        return False
    users = (job for job in builder.view.users if job.uid == current.claim and not job.deleting)
    return any(job.status.node in (None, copy.node) for job in users)


def _remove(builder: VolumeDecisionBuilder, copy: Copy) -> VolumeDecisionBuilder:
    step = f"remove-{copy.remove_if}" if copy.remove_if else "remove"
    builder, record = builder.send(step, copy, RemoveCopy(copy_ref(builder.volume, copy), copy.remove_if))
    if record is None:
        return builder
    if record.state == "applied":
        return builder.without_copy(copy).noting(f"removed copy {copy.id} from {copy.node}")
    kept = builder.with_copy(copy.entering("retired", builder.now))
    return kept.noting(f"{copy.node} did not remove copy {copy.id}: {record.error}", warning=True)
