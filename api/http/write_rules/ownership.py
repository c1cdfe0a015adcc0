"""What a person's writes mean for an owner's children: `rmctl/keep`, orphaning, pausing and backups."""

from __future__ import annotations

from rmctl.api.http.problems import conflict
from rmctl.resources.kinds.volume import VolumeSpec
from rmctl.resources.labels import KEEP_ANNOTATION, OWNER_KIND_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.quoting import quoted
from rmctl.resources.records.messages import abridged
from rmctl.resources.registry import BUILT_IN
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED, follows_owner
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import declarations

MAX_NAMED = 3


def keep_children(tx: Tx, owner: AnyResource) -> None:
    """Have the owner's deletion release what it has declared. Until then, its finalizers can still use them.

    Raises a conflict for a built-in kind, whose children cannot exist without it.
    """
    children = resources.children(tx, owner.uid)
    if owner.ref.kind in BUILT_IN and children:
        message = f"cannot be deleted without the resources that it owns, such as {children[0].ref}"
        raise conflict(owner.ref, message, hint="delete it without --cascade=orphan")
    for child in children:
        if not child.deleting and declarations.find(tx, child.uid) is not None:
            resources.replace(tx, child, annotations={**child.annotations, KEEP_ANNOTATION: "true"})
    for name, ownership in secrets.list_owned(tx, owner.ref).items():
        secrets.put_ownership(tx, owner.project, name, ownership._replace(is_released=True))


def record_backup_secret(tx: Tx, ref: Ref, spec: object) -> None:
    """Keep `ctx.prune` from ever removing the password of a volume's backups."""
    if isinstance(spec, VolumeSpec) and spec.backup is not None:
        secrets.mark_backup_secret(tx, ref.project, spec.backup.secret)


def warn_of_annotations(tx: Tx, before: AnyResource | None, after: AnyResource) -> list[str]:
    """Say what a new pause leaves running, and whether a new `rmctl/keep` is without effect."""
    old = {} if before is None else before.annotations
    warnings = _describe_pause(tx, after) if PAUSED in after.annotations and PAUSED not in old else []
    keep = after.annotations.get(KEEP_ANNOTATION)
    if keep in (None, "false", old.get(KEEP_ANNOTATION)):
        return warnings
    if keep != "true":
        warnings.append(f'the annotation {KEEP_ANNOTATION} has no effect unless it is "true", got {quoted(keep)}')
    elif OWNER_KIND_LABEL not in after.labels:
        warnings.append(f"the annotation {KEEP_ANNOTATION} has no effect, because no custom resource owns {after.ref}")
    return warnings


def _describe_pause(tx: Tx, owner: AnyResource) -> list[str]:
    children = () if owner.ref.kind in BUILT_IN else resources.children(tx, owner.uid)
    names = [child.display_ref for child in children if not follows_owner(child.ref.kind, child.labels)]
    if not names:
        return []
    return [f"pausing {owner.display_ref} does not pause {abridged(names, MAX_NAMED)}, so jobs are still restarted"]
