"""After a restore of the server, reads from the repository which backups the restored records lack.

The read is no operation, so no request waits for it.
"""

from __future__ import annotations

from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.controllers.kinds.volume.operations import RECHECK_SECONDS, backup_of
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.kinds.volume import Backup, CatchUp
from rmctl.resources.model import updated
from rmctl.resources.reasons import meaning_of
from rmctl.resources.records.copies import CopyRef, LatestBackups
from rmctl.resources.records.copy_requests import ListBackups, Repository

URGENT_RETRY_SECONDS = 60.0
RETRY_SECONDS = 600.0
NO_NODE = "no connected node in its pool has restic and a supported agent"


def follow_repository(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """A policy that the backup lacks may be applied again later, so its repository is read whenever it appears."""
    state, policy, url = builder.status.catch_up, builder.volume.spec.backup, builder.volume.repository
    if state is None:
        return builder
    if builder.view.stale_node is not None:  # a node without a copy does not enqueue the volume
        builder = builder.requeue_at(builder.now + RECHECK_SECONDS)
    since = builder.view.snapshot_at if state.since is None else state.since
    if policy is None or url is None or builder.volume.deleting:
        return builder.with_status(catch_up=CatchUp(since=since))
    if state.url != url:
        state = CatchUp(since=since, url=url)
    if state.latest is None:
        builder, state = _read(builder, state, Repository(url, policy.secret))
    return _compare(builder, state)


def _read(
    builder: VolumeDecisionBuilder, state: CatchUp, repository: Repository
) -> tuple[VolumeDecisionBuilder, CatchUp]:
    """The nodes take turns, because a directory or a network may be within reach of only some."""
    volume, nodes = builder.volume, builder.view.reading_nodes
    is_urgent = meaning_of("volume", builder.status.state).lacks_data
    if state.failed_at is not None:
        if not builder.status.copies:  # a volume has no repository until it has had data
            return builder, state
        retry_at = state.failed_at + (URGENT_RETRY_SECONDS if is_urgent else RETRY_SECONDS)
        if builder.now < retry_at:
            return builder.requeue_at(min(retry_at, builder.now + URGENT_RETRY_SECONDS)), state
    builder = builder.requeue_at(builder.now + (RECHECK_SECONDS if is_urgent else URGENT_RETRY_SECONDS))
    if not nodes:
        return builder, updated(state, error=NO_NODE, failed_at=None)
    site = nodes[state.failures % len(nodes)]
    node = site.name
    attempt = fingerprint([builder.view.epoch, repository.url, node, state.failures])[:12]
    ref = CopyRef(f"backups-of-{volume.uid}", volume.project, volume.name)
    request = ListBackups(ref, repository, incomplete=site.detects_changes)
    builder, record = builder.send_to(node, f"repository/{attempt}", request, is_awaited=False)
    if record is None:
        return builder, updated(state, error="") if state.failed_at is None else state
    if record.state == "rejected":
        error = f"{node}: {record.error or 'it rejected the command'}"
        return builder, updated(state, error=error, failed_at=builder.now, failures=state.failures + 1)
    snapshots = LatestBackups.parse(record.external_ref or "").snapshots
    latest = {each.host: backup_of(each, record) for each in snapshots if not each.incomplete}
    origins = {copy.lineage or copy.id for copy in builder.status.copies}
    own = [each for each in snapshots if each.host in origins]
    if own and record.request.get("incomplete"):
        builder = builder.with_status(incomplete_backup=backup_of(own[-1], record) if own[-1].incomplete else None)
    return builder, CatchUp(since=state.since, url=state.url, latest=latest)


def _compare(builder: VolumeDecisionBuilder, state: CatchUp) -> VolumeDecisionBuilder:
    """Update the last backup. This is repeated, because the nodes may have yet to report the origins' copies."""
    status, current, latest = builder.status, builder.status.current, state.latest or {}
    known = {copy.lineage or copy.id for copy in status.copies}
    recent = {origin: backup for origin, backup in latest.items() if backup.at > (state.since or 0)}
    own = [status.last_backup]
    if current is None:
        is_out_of_reach = bool(status.unclaimed)
    else:
        own.append(latest.get(current.lineage or current.id))
        is_out_of_reach = builder.site(current).has_lost(current, builder.view.report_of(current))
    if is_out_of_reach:  # a retired copy with a recent backup must have been adopted since
        own += (backup for origin, backup in recent.items() if origin in known)
    last = _newest(*own)
    if last is not None and (status.last_backup is None or status.last_backup.id != last.id):
        builder = builder.with_status(last_backup=last).noting(f"found backup {last.id[:8]} in its repository")
    newest = _newest(last, *(backup for origin, backup in recent.items() if origin not in known))
    unknown = None if newest is last else newest
    if unknown is not None and unknown != state.unknown:
        builder = builder.noting(f"found the newer backup {unknown.id[:8]}, whose origin is unknown", warning=True)
    return builder.with_status(catch_up=updated(state, unknown=unknown))


def _newest(*backups: Backup | None) -> Backup | None:
    return max(filter(None, backups), key=lambda backup: backup.at, default=None)
