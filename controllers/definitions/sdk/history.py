"""Replays a run's recorded steps in the order in which they finished, and holds new steps back until then."""

from __future__ import annotations

import asyncio
import threading
from itertools import islice

from rmctl.resources.canonical_json import Document

STALL_SECONDS = 30.0
"""How long concurrent code may take to reach the next recorded step before that step counts as skipped."""
SETTLE_ITERATIONS = 20
"""Event loop iterations between two outcomes, in which the first propagates through `gather`, `wait` and the like."""


class History:
    """`ahead` holds the recorded steps that this execution has yet to reach, in order."""

    def __init__(self, recorded: Document) -> None:
        self.ahead = dict.fromkeys([*recorded.get("ended", ()), *recorded.get("doubt", ())])
        self.waived = frozenset(recorded.get("waive", ()))
        self.waiver: str | None = recorded.get("by")
        self._unfinished = frozenset(recorded.get("begun", ()))
        self._free = frozenset(recorded.get("free", ()))
        self._threads = frozenset(threading.enumerate())
        self._progress = threading.Condition()
        self._waiting: dict[str, asyncio.Future[bool]] = {}
        self._timer: asyncio.Handle | None = None
        self._ordered = True

    @property
    def is_holding_steps(self) -> bool:
        return bool(self._waiting)

    def reach(self, name: str) -> bool:
        """Block until a step may proceed. Return False if it is new work, and recorded steps were skipped."""
        with self._progress:
            recorded = name in self.ahead and name not in self._unfinished
            self.ahead.pop(name, None)
            self._progress.notify_all()
            if recorded or name in self._free:
                return True
            while self.ahead and frozenset(threading.enumerate()) - self._threads:
                if not self._progress.wait(STALL_SECONDS):
                    break
            return not self.ahead

    async def reach_async(self, name: str) -> bool:
        """Like `reach`. A recorded step also waits for those that finished before it."""
        if name in self._unfinished:
            self.ahead.pop(name, None)
        if name not in self.ahead and (not self.ahead or name in self._free):
            return True
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting[name] = turn
        self._schedule()
        try:
            return await turn
        finally:
            self._waiting.pop(name, None)
            self.ahead.pop(name, None)
            self._schedule()

    async def deliver(self, name: str) -> None:
        """Queue a new outcome like a recorded one, so that concurrent code sees the same sequence both times."""
        self.ahead[name] = None
        self._unfinished -= {name}
        await self.reach_async(name)

    def _schedule(self, iterations: int = SETTLE_ITERATIONS) -> None:
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        if not self._waiting:
            return
        if iterations:
            self._timer = loop.call_soon(self._schedule, iterations - 1)
            return
        candidates = list(islice(self.ahead, 1 if self._ordered else None))
        # The two tasks are the workflow and its supervisor. An unfinished step may be about to time out again.
        is_alone = len(asyncio.all_tasks()) <= 2 and self._unfinished.isdisjoint(self._waiting)
        if not candidates or is_alone or not self._waiting.keys().isdisjoint(candidates):
            self._release()
        else:
            self._timer = loop.call_later(STALL_SECONDS, self._release)

    def _release(self) -> None:
        """Release the earliest recorded step that is waiting or, if there is none, all new steps."""
        first = next((name for name in self.ahead if name in self._waiting), None)
        self._ordered &= first == next(iter(self.ahead), None)
        for name in list(self._waiting) if first is None else [first]:
            if not (turn := self._waiting.pop(name)).cancelled():
                turn.set_result(first is not None or not self.ahead)
