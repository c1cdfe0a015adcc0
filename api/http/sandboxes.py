"""Opens the sandbox in which a request's preview runs."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from rmctl.api.http.problems import RequestTimedOut
from rmctl.api.http.services import Services
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning import drain_preview
from rmctl.controllers.planning.improvement import preview as improvement
from rmctl.controllers.planning.improvement.planner import Planner
from rmctl.controllers.planning.loss_forecast import find_new_failures
from rmctl.controllers.planning.sandbox import ALL_KINDS, Sandbox
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.store import changes, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft

SURVIVAL_SECONDS = 1.0
REPLACEMENT_CPU_SECONDS = 30.0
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
    return Sandbox(tx, fleet, _time_limit(tx), is_abandoned=partial(_is_abandoned, tx))


def open_full_sandbox(tx: Tx, fleet: Fleet, share: float) -> Sandbox:
    """Open a sandbox that the planner can run in, with this share of the time for previewing replacements."""
    deadline, has_time = time.thread_time() + share * REPLACEMENT_CPU_SECONDS, _time_limit(tx)
    return Sandbox(tx, fleet, lambda: time.thread_time() < deadline and has_time(), preload=ALL_KINDS)


def _time_limit(tx: Tx) -> Callable[[], bool]:
    """A draft's sandbox has the draft's time limit, and yields to the writer as it does. Any other is brief."""
    deadline = time.monotonic() + BRIEF_SECONDS
    return partial(_has_time, tx) if isinstance(tx, Draft) else lambda: time.monotonic() < deadline


def preview_improvement(tx: Tx, fleet: Fleet, name: str) -> Document:
    """Raises NotFound if there is no such pool."""
    pool = resources.get(tx, Ref("pool", name))
    assert isinstance(pool, Pool)
    snapshot = tx.snapshot if isinstance(tx, Draft) else tx  # it stays readable when the draft's time is up
    return improvement.preview_improvement(Planner(snapshot, fleet, pool, _time_limit(tx)), pool)


def explain_instance(tx: Tx, fleet: Fleet | None, node: Node) -> tuple[tuple[str, str], ...]:
    pool = resources.by_name(tx, Pool, node.spec.pool)
    if fleet is None or pool is None:
        return ()
    return tuple(improvement.explain_instance(Planner(tx, fleet, pool, _time_limit(tx)), pool, node))


def preview_drain(
    tx: Tx, fleet: Fleet | None, nodes: Sequence[str], spec: DrainSpec, *, warnings_only: bool = False
) -> Document:
    if fleet is None:
        return {"jobs": [], "warnings": []}
    with open_sandbox(tx, fleet) as sandbox:
        if spec.start_at is not None:
            return drain_preview.preview_scheduled(sandbox, nodes, spec, spec.start_at)
        if warnings_only and (preview := drain_preview.preview_without_moves(sandbox, nodes, spec)):
            return preview
        preview = drain_preview.preview_drain(sandbox, nodes, spec)
        warnings = survival_warnings(sandbox)
        if sandbox.problem and not isinstance(tx, Draft):
            warnings.append(f"the check for outages was cut short, so warnings may be missing: {sandbox.problem}")
        return preview | {"warnings": [*preview["warnings"], *warnings]}


def survival_warnings(sandbox: Sandbox) -> list[str]:
    """Warn of the promised losses that a pool would no longer survive after the sandbox's changes."""
    deadline = time.monotonic() + SURVIVAL_SECONDS
    check = partial(find_new_failures, fleet=sandbox.fleet, has_time=lambda: time.monotonic() < deadline)
    return [] if sandbox.problem else sandbox.write(lambda tx: list(check(tx)))


def _is_abandoned(tx: Tx) -> bool:
    try:
        if isinstance(tx, Draft):
            _has_time(tx)
    except Stopped:
        return True
    return False


def _has_time(draft: Draft) -> bool:
    try:
        draft.checkpoint()
    except RequestTimedOut:
        return False
    return True
