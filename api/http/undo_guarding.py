"""Creates or extends an undo guard in the same transaction as the write that it guards."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.api.http.problems import bad_request
from rmctl.api.http.services import Caller
from rmctl.controllers.workloads.rollout.spec_fields import ONE_SHOT_FIELDS, changed_fields, is_rolled
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.merge import same
from rmctl.resources.model import updated
from rmctl.resources.quoting import describe_type
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import generations, undo_guards
from rmctl.store.specs.undo_guards import Guard, GuardedResource

MAX_TIMEOUT_SECONDS = 366 * 86_400


def undone_fields(spec: Document) -> Document:
    return {key: value for key, value in spec.items() if key not in ONE_SHOT_FIELDS}


def read_undo_timeout(field: object) -> float | None:
    """Parse a batch's `undoOnFailure` field. Raises a 400 problem."""
    match field:
        case None:
            return None
        case {"timeoutSeconds": int() | float() as seconds, **unknown} if not unknown and not isinstance(seconds, bool):
            if 0 < seconds <= MAX_TIMEOUT_SECONDS:
                return float(seconds)
            allowed = f"must be greater than 0 and at most {MAX_TIMEOUT_SECONDS}"
            raise bad_request(f"undoOnFailure.timeoutSeconds: {allowed}, got {describe_type(seconds)}")
        case _:
            raise bad_request(f'undoOnFailure: expected {{"timeoutSeconds": NUMBER}}, got {describe_type(field)}')


def guard_rollout(tx: Tx, caller: Caller, resource: AnyResource) -> None:
    """Create a guard for a newly written generation if the resource has `onFailure: undo`."""
    if _undoes_on_failure(resource) and not _is_restart(tx, resource):
        undo_guards.create(tx, _guard(_rollout_guard_id(resource), caller, [_member(resource, changed=True)]))


def extend_guard(tx: Tx, resource: AnyResource) -> None:
    """Keep an apply's guard in effect if a newly written generation only scales or restarts what it has changed."""
    if not isinstance(resource, Bundle | NodeService) or resource.generation < 3:
        return
    if not resource.status.rollout.is_active and resource.status.observed_generation == resource.generation - 1:
        return
    previous = _find_previous(tx, resource)
    guard = undo_guards.find(tx, previous.guard) if previous is not None and previous.guard else None
    if previous is None or guard is None or guard.outcome is not None:
        return
    fields = changed_fields(previous.document, resource.document)
    if all(field.name == "count" and not is_rolled(field, resource.document) for field in fields):
        member = next(member for member in guard.members if member.uid == resource.uid)
        scaled = tuple(sorted({*member.scaled, *map(str, fields)}))
        undo_guards.extend(tx, guard, updated(member, latest=resource.generation, scaled=scaled))


def guard_batch(
    tx: Tx, caller: Caller, written: Sequence[tuple[AnyResource, bool]], timeout_seconds: float | None
) -> list[str]:
    """Return the IDs of the guards that can roll this batch back. If a timeout is given, create a batch-wide guard.

    `written` pairs each resource with whether the batch changed its spec.
    """
    if timeout_seconds is None:
        ids = (_rollout_guard_id(resource) for resource, changed in written if changed and _undoes_on_failure(resource))
        return [guard_id for guard_id in ids if undo_guards.find(tx, guard_id) is not None]
    members = [
        _member(resource, changed=changed and resource.ref.kind not in generations.WITHOUT_HISTORY)
        for resource, changed in written
    ]
    if not any(member.changed for member in members):
        return []
    guard = _guard(tx.new_uuid(), caller, members, timeout_seconds, tx.now + timeout_seconds)
    undo_guards.create(tx, guard)
    return [guard.id]


def _undoes_on_failure(resource: AnyResource) -> bool:
    return isinstance(resource, Bundle | NodeService) and resource.spec.update.on_failure == "undo"


def _find_previous(tx: Tx, resource: AnyResource) -> generations.Generation | None:
    return next((old for old in generations.of(tx, resource.uid) if old.number < resource.generation), None)


def _is_restart(tx: Tx, resource: AnyResource) -> bool:
    previous = _find_previous(tx, resource)
    return previous is not None and same(undone_fields(previous.document), undone_fields(resource.document))


def _rollout_guard_id(resource: AnyResource) -> str:
    return f"{resource.uid}.{resource.generation}"


def _member(resource: AnyResource, *, changed: bool) -> GuardedResource:
    return GuardedResource(ref=resource.ref, uid=resource.uid, generation=resource.generation, changed=changed)


def _guard(
    guard_id: str,
    caller: Caller,
    members: Sequence[GuardedResource],
    timeout_seconds: float | None = None,
    deadline: float | None = None,
) -> Guard:
    return Guard(
        id=guard_id,
        by=caller.name,
        projects=None if caller.projects is None else tuple(sorted(caller.projects)),
        members=tuple(members),
        timeout_seconds=timeout_seconds,
        deadline=deadline,
    )
