"""Opens the sandbox in which a request's preview runs."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

from rmctl.api.http.problems import TimedOut
from rmctl.api.http.services import Services
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning import drain_preview
from rmctl.controllers.planning.sandbox import Sandbox
from rmctl.controllers.planning.survival import find_new_failures
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.store import changes
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft

SURVIVAL_SECONDS = 1.0
BRIEF_SECONDS = 2.0
"""The time limit for a preview that accompanies an action or a report. It runs on a reader thread."""


def copy_fleet(tx: Tx, services: Services) -> Fleet | None:
    """Return a copy of the fleet that is consistent with the snapshot. Call before any other read on `tx`."""
    if services.copy_fleet is None:
        return None
    with services.store.publishing:
        changes.head(tx)  # SQLite takes the snapshot at the first read
        return services.copy_fleet()


def open_sandbox(tx: Tx, fleet: Fleet) -> Sandbox:
    """A draft's sandbox has the draft's time limit, and yields to the writer as it does. Any other is brief."""
    deadline = time.monotonic() + BRIEF_SECONDS
    return Sandbox(tx, fleet, partial(_has_time, tx) if isinstance(tx, Draft) else lambda: time.monotonic() < deadline)


def preview_drain(tx: Tx, fleet: Fleet | None, nodes: Sequence[str], spec: DrainSpec) -> Document:
    if fleet is None:
        return {"jobs": [], "warnings": []}
    with open_sandbox(tx, fleet) as sandbox:
        preview = drain_preview.preview_drain(sandbox, nodes, spec)
        return preview | {"warnings": [*preview["warnings"], *survival_warnings(sandbox)]}


def survival_warnings(sandbox: Sandbox) -> list[str]:
    """Warn of the promised losses that a pool would no longer survive after the sandbox's changes."""
    deadline = time.monotonic() + SURVIVAL_SECONDS
    check = partial(find_new_failures, fleet=sandbox.fleet, has_time=lambda: time.monotonic() < deadline)
    return [] if sandbox.problem else sandbox.read(lambda reader: list(check(reader)))


def _has_time(draft: Draft) -> bool:
    try:
        draft.checkpoint()
    except TimedOut:
        return False
    return True
