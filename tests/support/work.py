"""Counts work in units that do not depend on the machine or its load."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from benchmarks.one_thread import SingleThreadedServer

INLINED = ("<listcomp>", "<dictcomp>", "<setcomp>")
"""These are calls only before Python 3.12."""
STEPS_PER_CALLBACK = 50


@dataclass
class Work:
    calls: float = 0
    """Calls of rmctl's own functions. Resuming a generator counts as one."""
    steps: float = 0
    """Instructions of SQLite's virtual machine, which reveal a scan that makes no calls."""
    reconciles: float = 0


@contextmanager
def counted_calls() -> Iterator[Work]:
    """Count the calls on this thread."""
    work = Work()

    def count_call(frame, event, _argument):
        if event == "call" and frame.f_code.co_name not in INLINED:
            work.calls += frame.f_globals.get("__name__", "").startswith("rmctl.")

    sys.setprofile(count_call)
    try:
        yield work
    finally:
        sys.setprofile(None)


@contextmanager
def work_per_job(server: SingleThreadedServer, jobs: int) -> Iterator[Work]:
    """The result is complete when the block ends."""
    before = server.passes.reconcile_count

    def count_steps():
        work.steps += STEPS_PER_CALLBACK

    driver = server.store.writer._connection.driver
    with counted_calls() as work:
        driver.set_progress_handler(count_steps, STEPS_PER_CALLBACK)
        try:
            yield work
        finally:
            driver.set_progress_handler(None, 0)
    work.calls, work.steps = work.calls / jobs, work.steps / jobs
    work.reconciles = (server.passes.reconcile_count - before) / jobs
