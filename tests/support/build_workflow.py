"""Writes and runs a workflow named `build` on a `HostHarness`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rmctl.resources.records.workflow_run import RunRecord, RunRequest
from rmctl.resources.resource import ManagedResource
from rmctl.store import queue, workflow_runs
from tests.support.definition_host import HostHarness

HEAD = """
import os, signal, sys, threading, time
from pathlib import Path
from rmctl import workflow

def note(directory, text):
    with open(Path(directory, "seen"), "a") as file:
        file.write(text + "\\n")
    return text.upper()
"""
SLOW = """
@workflow("build")
def build(ctx, params):
    directory = Path(params["directory"])
    ctx.step("a", lambda: note(directory, "a"))
    def wait():
        (directory / "pid").write_text(str(os.getpid()))
        while not (directory / "go").exists():
            time.sleep(0.01)
        return note(directory, "b")
    ctx.step("b", wait)
    approval = ctx.checkpoint("approval")
    return approval
"""


def put(harness: HostHarness, text: str) -> None:
    (harness.workflows / "build.workflow.py").write_text(HEAD + text)


def request_run(harness: HostHarness, **more: Any) -> str:
    """Creates a site, requests a `build` run for it, and returns the run ID."""
    ref = harness.create("site", "s")
    owner: ManagedResource[Any, Any] = harness.get(ref)
    harness.store.write(lambda tx: queue.remove(tx, ref))
    request = RunRequest("k", "build", {"directory": str(harness.directory), **more})
    return harness.store.write(lambda tx: workflow_runs.ensure(tx, owner, request)).run_id


def run(harness: HostHarness, run_id: str) -> RunRecord:
    with harness.store.read() as tx:
        record = workflow_runs.by_id(tx, run_id)
    assert record is not None
    return record


def seen(harness: HostHarness) -> list[str]:
    return seen_in(harness.directory)


def seen_in(directory: Path) -> list[str]:
    path = directory / "seen"
    return path.read_text().split() if path.exists() else []
