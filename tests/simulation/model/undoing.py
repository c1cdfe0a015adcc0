"""Runs the server's undo on the virtual clock, with the same functions as the asyncio task `UndoWatcher`."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from rmctl.api.http.operations.undo import undo_all
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.operations.undo_verdict import GuardWait, verdict_of
from rmctl.api.http.operations.undo_watcher import _record_rejection, settle
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller
from rmctl.resources.names import Ref
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import undo_guards

if TYPE_CHECKING:
    from tests.simulation.world import World

CALLER = Caller("operator")
POLL_SECONDS = 1.0


def undo(ref: Ref, tx: Tx) -> None:
    """Run `rmctl undo`, which is rejected if no earlier generation became ready."""
    with suppress(Problem):
        tx.attempt(lambda part: undo_all(part, [UndoRequest(ref)], WriteOptions("rmctl", caller=CALLER), CALLER))


def watch_guards(world: World) -> None:
    while True:
        world.scheduler.sleep(POLL_SECONDS)
        with world.committed() as tx:
            due = [guard.id for guard in undo_guards.list_open(tx) if not isinstance(verdict_of(tx, guard), GuardWait)]
        for guard_id in due:
            if state := world.client.write(partial(_settle, guard_id)):
                world.counts[f"undo guards {state if isinstance(state, str) else 'unanswered'}"] += 1


def _settle(guard_id: str, tx: Tx) -> str | None:
    try:
        tx.attempt(partial(settle, guard_id=guard_id, options=WriteOptions("rmctl", caller=CALLER)))
    except Problem as problem:
        _record_rejection(tx, guard_id, problem.message)
    guard = undo_guards.find(tx, guard_id)
    return None if guard is None or guard.outcome is None else guard.outcome.state
