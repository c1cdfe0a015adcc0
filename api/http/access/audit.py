"""The audit log, which records denied requests and records each write in the same transaction as the write."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

import structlog

from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import PersonRefused, bad_request
from rmctl.api.http.services import Caller
from rmctl.api.http.threads import Threads
from rmctl.api.http.undo_guarding import extend_guard, guard_rollout
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION, LOST_REASON
from rmctl.resources.canonical_json import Document, fingerprint, without
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL, protection_of
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.template import Template
from rmctl.resources.names import Ref
from rmctl.resources.records.event import AUDIT, Event
from rmctl.resources.resource import ManagedResource
from rmctl.store import events, referrers, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from rmctl.store.specs import generations

SERVER = Ref("server", "server")
SERVER_UID = "server"
"""Events that are not about a resource are attached to the server, which is not a stored kind."""
MAX_REASON = 1024
FLUSH_SECONDS = 1.0

log = structlog.get_logger("rmctl.audit")


def record(tx: Tx, ref: Ref, uid: str, verb: str, *, by: str, reason: str = "", **extra: Any) -> None:
    """Record a user's action on a resource, with the reason for it."""
    events.add(tx, ref, uid, _event(verb, by, reason, extra))


def _event(verb: str, by: str, reason: str, extra: Mapping[str, Any]) -> Event:
    suffix = f": {reason}" if reason else ""
    return Event(AUDIT, f"{printable(by)} {verb}{suffix}", payload={"verb": verb, "by": by, "reason": reason, **extra})


def record_server_action(tx: Tx, verb: str, *, by: str, reason: str = "", **extra: Any) -> None:
    """Like `record`, for an action that does not apply to a single resource."""
    record(tx, SERVER, SERVER_UID, verb, by=by, reason=reason, **extra)


def record_refused_person(tx: Tx, refusal: PersonRefused) -> None:
    """The message omits the claims, which a user can vary, so that an account's attempts are merged into one event."""
    subject = printable(refusal.subject, 255)
    log.warning("refused", sub=subject, issuer=refusal.issuer, reason=refusal.message)
    payload = {"issuer": refusal.issuer, "sub": subject, "reason": refusal.message}
    message = f"refused the login of sub {subject} at {refusal.issuer}: {refusal.why}"
    events.add(tx, SERVER, SERVER_UID, Event(AUDIT, message, "Warning", payload))


def record_write(
    tx: Tx,
    caller: Caller,
    resource: ManagedResource[Any, Any],
    outcome: str,
    *,
    spec_changed: bool = True,
    repeats: int | None = None,
    before: ManagedResource[Any, Any] | None = None,
) -> None:
    """Audit a write, add the new generation to the resource's history, and set up its undo guard.

    `outcome` is created, configured, deleted or unchanged. Nothing is recorded for an unchanged resource. `repeats` is
    the generation that an undo rolled back to. `before` is the version whose labels or annotations were changed.
    """
    reason = ""
    match outcome:
        case "unchanged":
            return
        case "created":
            verb = f"created generation {resource.generation}"
        case "deleted":
            verb = "requested the deletion"
        case _ if spec_changed and resource.ref.kind == "job":  # its generation names no release
            verb = "changed the spec"
        case _ if spec_changed:
            verb = f"applied generation {resource.generation}"
        case _:
            verb, reason = _describe_metadata_change(before or resource, resource)
    add = events.add_new if outcome == "created" else events.add
    add(tx, resource.ref, resource.uid, _event(verb, caller.name, printable(reason[:MAX_REASON]) or caller.cause, {}))
    if spec_changed and outcome != "deleted":
        release = _release_digest(resource.document) if isinstance(resource, Bundle) else None
        needed = _last_good_generations(tx, resource)
        generations.record(tx, resource, caller.name, repeats, needed, release=release, cause=caller.cause)
        if outcome == "configured" and repeats is None:
            extend_guard(tx, resource)
            guard_rollout(tx, caller, resource)


def _describe_metadata_change(before: ManagedResource[Any, Any], after: ManagedResource[Any, Any]) -> tuple[str, str]:
    """Return the verb and the reason. Protecting, pausing and declaring a node lost are stored as annotations."""
    old, new = before.annotations, after.annotations
    unnamed = {key for key in {*old, *new} if old.get(key) != new.get(key)}
    verbs, reason = [], ""
    if LOST_ANNOTATION in unnamed and LOST_ANNOTATION in new and after.ref.kind == "node":
        verbs.append("declared the node lost")
        reason = new.get(LOST_REASON, "")
        unnamed -= {LOST_ANNOTATION, LOST_REASON}
    if PAUSED in unnamed:
        verbs.append("paused reconciliation" if PAUSED in new else "resumed reconciliation")
        reason = reason or new.get(PAUSED, "")
        unnamed.remove(PAUSED)
    if PROTECTED_UNTIL in unnamed:
        protection = protection_of(after)
        verbs.append(
            f"marked it as protected until {rfc3339(protection.until)}" if protection else "removed the protection"
        )
        unnamed.remove(PROTECTED_UNTIL)
    if unnamed or before.labels != after.labels or not verbs:
        verbs.append("changed labels or annotations")
    return ", and ".join(verbs), reason


def _release_digest(bundle: Document) -> str:
    """Specs that differ only in their counts belong to one release."""
    return fingerprint({**bundle, "jobs": [without(entry, "count") for entry in bundle["jobs"]]})


def _last_good_generations(tx: Tx, resource: ManagedResource[Any, Any]) -> Iterator[int]:
    """Yield the generations that an unfinished rollout needs for an undo, and for the jobs that are added."""
    if isinstance(resource, Bundle | NodeService) and (cause := resource.status.rollout.cause) is not None:
        yield cause.last_good.generation
    if isinstance(resource, Template):
        for ref in referrers.find(tx, resource.ref):
            user = resources.find(tx, ref)
            if isinstance(user, Bundle | NodeService) and (cause := user.status.rollout.cause) is not None:
                yield cause.last_good.templates.get(resource.name, 0)


def read_reason(body: Any, *, required: bool = True) -> str:
    """Return the `reason` field of a request body. Raises a 400 problem if it is missing or too long."""
    reason = body.get("reason") if isinstance(body, dict) else None
    if reason is None and not required:
        return ""
    if not isinstance(reason, str) or not reason.strip():
        raise bad_request("reason: required", hint="the reason is stored in the audit log")
    if len(reason) > MAX_REASON:
        raise bad_request(f"reason: must be at most {MAX_REASON} characters")
    return reason


class DeniedRequestLog:
    """Records denied requests in the audit log.

    Requests without a valid token are aggregated into one event, so that unauthenticated clients cannot fill the store.
    """

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._unauthenticated_count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._flush_tasks: set[asyncio.Task[int]] = set()

    async def record_authenticated(self, caller: Caller, message: str, method: str, path: str) -> None:
        """Record a denied request from an authenticated caller. The event is committed before this returns."""
        log.warning("refused", by=caller.name, role=caller.role, method=method, path=printable(path), reason=message)
        payload = {"by": caller.name, "role": caller.role, "method": method, "path": printable(path)}
        event = Event(AUDIT, f"refused: {message}", "Warning", payload)
        await self._threads.write(lambda tx: events.add(tx, SERVER, SERVER_UID, event))

    def record_unauthenticated(self, method: str, path: str, reason: str = "no valid token") -> None:
        """Count a request that has no valid token. The event is written at the next flush."""
        log.warning("refused", by="unknown", method=method, path=printable(path), reason=reason)
        self._unauthenticated_count += 1
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(FLUSH_SECONDS, self._flush)

    def _flush(self) -> None:
        calls, self._unauthenticated_count, self._timer = self._unauthenticated_count, 0, None
        event = Event(AUDIT, "rejected: no valid token", "Warning", {"calls": calls})
        task = asyncio.ensure_future(self._threads.write(lambda tx: events.add(tx, SERVER, SERVER_UID, event)))
        self._flush_tasks.add(task)
        task.add_done_callback(self._on_flush_done)

    def _on_flush_done(self, task: asyncio.Task[int]) -> None:
        self._flush_tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.error("failed to write to the audit log", error=str(task.exception()))
