"""Aborts in-progress migrations before the server stops."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing, suppress

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import MIGRATION
from rmctl.cli.client.outages import ActionDeadline
from rmctl.cli.client.patching import patch
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target
from rmctl.cli.client.watching import Topic, follow
from rmctl.cli.views.wire import Document, is_condition_true, status

ABORT_TIMEOUT_SECONDS = 5.0


def abort_all(session: Session, reason: str, seconds: float = ABORT_TIMEOUT_SECONDS) -> tuple[int, int]:
    """Abort every abortable migration, and wait until the aborts complete or the timeout expires.

    Return the number of migrations that were aborted and the number still in progress. The latter continue when the
    server next starts.
    """
    remaining = _active(session.client.get(paths.collection(MIGRATION, ALL_PROJECTS)).get("items") or ())
    abortable = [_target_of(migration) for migration in remaining if _can_be_aborted(migration)]
    for target in abortable:
        patch(session, target, {"abort": {"reason": reason}})
    topic = Topic(MIGRATION, project=ALL_PROJECTS)
    with suppress(TimeoutError), closing(follow(session, [topic], ActionDeadline(seconds))) as updates:
        while any(_target_of(migration) in abortable for migration in remaining):
            remaining = _active(next(updates).documents)
    return len(abortable) - sum(_target_of(migration) in abortable for migration in remaining), len(remaining)


def _active(migrations: Iterable[Document]) -> list[Document]:
    return [migration for migration in migrations if not status(migration).get("outcome")]


def _target_of(migration: Document) -> Target:
    metadata = migration["metadata"]
    return Target(MIGRATION, metadata["name"], metadata.get("namespace") or metadata.get("project") or "")


def _can_be_aborted(migration: Document) -> bool:
    """Return True if the migration is abortable, or has not been reconciled yet and so has no conditions."""
    return not status(migration).get("conditions") or is_condition_true(migration, "Abortable")
