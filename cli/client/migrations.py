"""Aborts in-progress migrations before the server stops."""

from __future__ import annotations

import time

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import MIGRATION
from rmctl.cli.client.patching import patch
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target
from rmctl.cli.views.wire import Document, is_condition_true, status

ABORT_TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 0.1


def abort_all(session: Session, reason: str, seconds: float = ABORT_TIMEOUT_SECONDS) -> tuple[int, int]:
    """Abort every abortable migration, and wait until the aborts complete or the timeout expires.

    Return the number of migrations that were aborted and the number still in progress. The latter continue when the
    server next starts.
    """
    abortable = [_target_of(migration) for migration in _active_migrations(session) if _can_be_aborted(migration)]
    for target in abortable:
        patch(session, target, {"abort": {"reason": reason}})
    deadline = time.monotonic() + seconds
    remaining = _active_migrations(session)
    while any(_target_of(migration) in abortable for migration in remaining) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        remaining = _active_migrations(session)
    return len(abortable) - sum(_target_of(migration) in abortable for migration in remaining), len(remaining)


def _active_migrations(session: Session) -> list[Document]:
    response = session.client.get(paths.collection(MIGRATION, ALL_PROJECTS))
    return [migration for migration in response.get("items") or () if not status(migration).get("outcome")]


def _target_of(migration: Document) -> Target:
    metadata = migration["metadata"]
    return Target(MIGRATION, metadata["name"], metadata.get("namespace") or metadata.get("project") or "")


def _can_be_aborted(migration: Document) -> bool:
    """Return True if the migration is abortable, or has not been reconciled yet and so has no conditions."""
    return not status(migration).get("conditions") or is_condition_true(migration, "Abortable")
