"""Traces a run of the store, and checks its database after simulated power losses."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store import resources
from rmctl.store.errors import Refused
from rmctl.store.store import Store
from tests.powerloss.disk import Disk, Event, Fate, events

OPENED_EVERY = 10
HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
FATES: tuple[Fate, ...] = ("none", "all", "some", "some", "some", "some", "some", "some")


@dataclass
class Survey:
    """Checked states by outcome, and the largest number of acknowledged commits lost in any one state."""

    states: int = 0
    outcomes: Counter[str] = field(default_factory=Counter)
    max_lost: int = 0

    def __str__(self) -> str:
        counts = ", ".join(f"{count} {outcome}" for outcome, count in sorted(self.outcomes.items()))
        return f"{self.states} states: {counts}; at most {self.max_lost} acknowledged commits lost"


def trace(directory: Path, synchronous: str) -> list[Event]:
    """Runs the store under the tracer."""
    return trace_module("tests.powerloss.run", directory / f"data-{synchronous}", synchronous)


def trace_module(module: str, data: Path, *arguments: str) -> list[Event]:
    """Runs a workload that writes below `data`, and returns its events with paths relative to that directory.

    Raises RuntimeError if there is no C compiler.
    """
    if shutil.which("cc") is None:
        raise RuntimeError("no C compiler for the tracer: install gcc and libc6-dev")
    library, into = data.with_name("trace.so"), data.with_suffix(".trace")
    compiler = ["cc", "-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o", str(library), str(HERE / "trace.c"), "-ldl"]
    subprocess.run(compiler, check=True)
    data.mkdir()
    environment = os.environ | {"LD_PRELOAD": str(library), "TRACE_BELOW": str(data), "TRACE_INTO": str(into)}
    subprocess.run([sys.executable, "-m", module, str(data), *arguments], cwd=ROOT, env=environment, check=True)
    return list(events(into.read_bytes(), data))


def explore(traced: list[Event], states: int, seed: int, directory: Path) -> Survey:
    """Simulates power losses at random points in the trace."""
    random = Random(seed)
    at = Counter(random.randrange(len(traced)) for _ in range(states))
    disk, acknowledged, survey = Disk(), set[str](), Survey()
    for number, event in enumerate(traced):
        if event.path.name == "acknowledged":
            acknowledged |= set(event.data.decode().split())
        else:
            disk.apply(event)
        for _ in range(at[number]):
            disk.lose(random.choice(FATES), random, directory)
            _check(directory / "state.db", acknowledged, survey)
    return survey


def _check(path: Path, acknowledged: set[str], survey: Survey) -> None:
    survey.states += 1
    try:
        stored = _stored_names(path) if survey.states % OPENED_EVERY else _names_by_store(path.parent)
    except sqlite3.DatabaseError as error:
        survey.outcomes[f"damaged ({error})"] += 1
        return
    except Refused as refused:
        survey.outcomes["lost" if "has lost its latest changes" in str(refused) else str(refused)] += 1
        return
    lost = acknowledged - stored
    survey.max_lost = max(survey.max_lost, len(lost))
    survey.outcomes["lost" if lost else "whole"] += 1


def _names_by_store(directory: Path) -> set[str]:
    """Reads resource names through the store, which also verifies checksums and finishes schema migrations."""
    store = Store.open(directory, Threads(), WATCHES)
    try:
        with store.read() as tx:
            return {bundle.name for bundle in resources.list_all(tx, "bundle")}
    finally:
        store.close()


def _stored_names(path: Path) -> set[str]:
    """Reads resource names directly from SQLite. Raises DatabaseError if the file is corrupt."""
    if not path.exists():
        return set()
    file = sqlite3.connect(path)
    try:
        (health,) = file.execute("PRAGMA integrity_check").fetchone()
        if health != "ok":
            raise sqlite3.DatabaseError(health)
        created = file.execute("SELECT 1 FROM sqlite_master WHERE name = 'resources'").fetchone()
        return {name for (name,) in file.execute("SELECT name FROM resources")} if created else set()
    finally:
        file.close()
