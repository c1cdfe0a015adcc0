"""Decides whether a volume is persistent or scoped, and retires a scoped volume's data along with its owner."""

from __future__ import annotations

from typing import Literal

from rmctl.controllers.kinds.volume.copies import retire
from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.resources.persistence import Persistence, keeps_by_default, persistence_of


def follow_owner(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Retire a scoped volume's data when its job or bundle lets go of it, unless an undo has asked for it back."""
    if builder.volume.image_job:
        return builder
    was_persistent = builder.status.persistent
    builder = _update_persistence(builder)
    view, status = builder.view, builder.status
    current = status.current
    if current is None or current.deleted:
        return builder
    if was_persistent and not status.persistent and not view.claim:
        return retire(builder, current)
    if current.claim == view.claim:
        return builder
    if was_persistent or status.persistent or not current.claim:  # a new owner may have started on it already
        return builder if view.is_claim_ending else builder.with_copy(current, claim=view.claim)
    return builder if status.operation is not None else retire(builder, current)


def _update_persistence(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Persistence that someone has asked for lasts until the data is deleted, whatever its bundle says later."""
    status, spec = builder.status, builder.volume.spec
    if status.is_deleted and status.operation is None:
        builder = builder.with_status(persistent=False, default_persistence="off")
        status = builder.status
    is_empty = not status.copies and status.operation is None
    was_requested = status.persistent and status.default_persistence != "applies" and not is_empty
    if was_requested or builder.view.is_kept or not spec.implicit or spec.backup is not None:
        return builder.with_status(persistent=True, default_persistence="off")
    default = _decide_default(builder)
    return builder.with_status(persistent=default == "applies", default_persistence=default)


def _decide_default(builder: VolumeDecisionBuilder) -> Literal["applies", "off", "exempt"]:
    view, before, current = builder.view, builder.status.default_persistence, builder.status.current
    if before == "applies":
        return "off" if _is_given_up(builder) else "applies"
    bundle = view.bundle
    if bundle is None or not any(job.owner == bundle.uid and keeps_by_default(bundle, job.spec) for job in view.users):
        return "off"
    # Persistent data that is reclaimed would strand a job that has always come back by itself.
    if before == "exempt" or (before is None and view.is_on_interruptible_node):
        return "exempt"
    is_left_behind = current is not None and builder.site(current).abandoned
    return "off" if is_left_behind else "applies"


def _is_given_up(builder: VolumeDecisionBuilder) -> bool:
    """Only the bundle can take the default back. Its jobs cannot, since they change and disappear one by one."""
    bundle = builder.view.bundle
    if bundle is None or builder.status.operation is not None:
        return False
    persistence = persistence_of(bundle)
    if builder.view.claim:
        return persistence in (Persistence.DECLINED, Persistence.TEMPORARY)
    is_own = bundle.created_at <= builder.volume.created_at  # a later bundle has only the name in common
    return persistence is Persistence.DECLINED and is_own
