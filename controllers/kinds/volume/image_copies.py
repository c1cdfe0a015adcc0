"""Tracks the copies for an image's `VOLUME`, or a changed file, which follow their job.

The job's node creates such a copy on its own. It is current while the job stays there, and is then retired. A current
copy without a claim is waiting for its job: it was adopted, moved, or reported while the job had no node.
"""

from __future__ import annotations

from rmctl.controllers.fleet.volumes.image_volumes import list_paths, ref_of
from rmctl.controllers.kinds.volume import copies
from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Copy
from rmctl.resources.records.copies import CopyReport


def follow_job(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    if builder.volume.image_job is None:
        return builder
    ref, job = builder.volume.ref, next((job for job in builder.view.users if not job.deleting), None)
    builder = builder.with_status(persistent=False)
    for user in builder.view.users:
        if path := next((path for path in list_paths(user) if ref_of(user, path) == ref), None):
            builder = builder.with_status(image_path=path, is_mounted_file=path in user.spec.files)
    if builder.status.operation is not None:
        return builder
    if (current := builder.status.current) is not None:
        builder = _follow_current(builder, current, job)
    for (node, name), report in builder.view.reports.items():
        if not report.missing:
            builder = _follow_report(builder, node, report, builder.status.find_named(node, name), job)
    return builder


def _follow_current(builder: VolumeDecisionBuilder, copy: Copy, job: Job | None) -> VolumeDecisionBuilder:
    site, report = builder.site(copy), builder.view.report_of(copy)
    is_missing = site.has_reported and (report is None or report.missing)
    if site.abandoned or is_missing or (job is not None and _has_settled(job) and job.status.node != copy.node):
        return copies.retire(builder, copy)
    if copy.claim:
        is_owned = any(user.uid == copy.claim for user in builder.view.users)
        is_retired = report is not None and report.state == "retired"
        return builder if is_owned and not is_retired else copies.retire(builder, copy)
    if job is None or job.status.node != copy.node or report is None:
        return builder
    if report.state == "retired" and job.status.phase == "running" and builder.status.image_path in job.spec.files:
        return copies.retire(builder, copy)  # the node has found that the file's source has changed
    if report.state != "current":
        return builder
    is_mounted = any(start.state == "applied" for start in builder.view.starts)
    is_found = job.status.phase == "running" and not builder.volume.was_placed
    return builder.with_copy(copy, claim=job.uid) if is_mounted or is_found else builder


def _has_settled(job: Job) -> bool:
    """Until then, a failed move may bring the job back to its data."""
    return is_serving(job) and job.status.move is None


def _follow_report(
    builder: VolumeDecisionBuilder, node: str, report: CopyReport, known: Copy | None, job: Job | None
) -> VolumeDecisionBuilder:
    copy, current = known or copies.reported_copy(builder, node, report), builder.status.current
    if known is None and not report.opened and report.state in ("filling", "filled"):
        return copies.discard(builder, copy)
    is_free = report.state == "current" and copy.state == "retired" and not builder.volume.deleting
    is_free = is_free and not builder.site(copy).is_lost
    if is_free and job is not None and job.status.node == node and copy.claim in ("", job.uid):
        return builder if current is not None or builder.status.unclaimed else _use(builder, copy, job.uid)
    if known is not None:
        return builder
    if is_free and builder.view.was_job_deleted and not copies.predates_restore(builder, report):
        return copies.retire(builder, copy.entering("current", builder.now))  # a file that was saved at the last exit
    is_unplaced = is_free and job is not None and job.status.node is None
    if is_unplaced and current is None and not builder.status.unclaimed:
        return _use(builder, copy, "")
    is_contested = is_unplaced and (current is None or not current.claim)
    has_job_moved = is_free and copies.predates_restore(builder, report)
    if is_contested or has_job_moved or (report.state != "retired" and not builder.view.users):
        return copies.disclaim(builder, copy, report)
    message = f"found another copy {copy.id} on {node}, and retired it"
    return builder.with_copy(copy).noting(message, warning=report.state != "retired")


def _use(builder: VolumeDecisionBuilder, copy: Copy, claim: str) -> VolumeDecisionBuilder:
    return builder.with_copy(copy.entering("current", builder.now), claim=claim)
