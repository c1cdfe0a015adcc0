"""A per-test store and definition host, with real runner processes."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from rmctl.api.http.owners.write_path import ApiWritePath
from rmctl.cli.server.settings import Blobs
from rmctl.cli.server.step_uploads import upload_directory
from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits
from rmctl.controllers.definitions.server.host import DefinitionHost
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources import conditions
from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, events, queue, resources
from rmctl.store.auth.secrets import SecretFiles
from tests.support.stores import open_store
from tests.support.waiting import until

HEAD = """
import os, signal, subprocess, sys, threading, time
from pathlib import Path
from rmctl import Spec, Status, condition_true, resource_manager

class TheSpec(Spec):
    directory: str = ""
    size: int = 1

class TheStatus(Status):
    pid: int = 0
    size: int = 0

def ready(ctx, resource):
    return ctx.settled({"pid": os.getpid(), "size": resource.spec.size}, conditions=[condition_true("Ready", "Fine")])
"""
RECONCILE = """
@resource_manager("{kind}", spec=TheSpec, status=TheStatus, deadline={deadline})
def reconcile(ctx, resource):
    {body}
    return ready(ctx, resource)
"""


class HostHarness:
    """Definition files go in `files`. Nothing is reconciled until the test calls `run`."""

    def __init__(
        self,
        directory: Path,
        *,
        limits: RunnerLimits | None = None,
        projects: Mapping[str, Path] | None = None,
    ) -> None:
        self.directory = directory
        self.files = directory / "rm" / "resource-managers"
        self.workflows = directory / "rm" / "workflows"
        self.workflows.mkdir(parents=True, exist_ok=True)
        self.files.mkdir(parents=True, exist_ok=True)
        self.environment = Threads()
        self.store = open_store(directory / "data", self.environment)
        self.host = DefinitionHost(
            self.store,
            self.environment,
            SearchPath(directory / "rm", projects or {}),
            limits or RunnerLimits(load_seconds=60, grace_seconds=0.5),
            upload=partial(upload_directory, self.store, Blobs()),
            write_path=ApiWritePath(self.store, SecretFiles(directory / "secrets", self.environment.token)),
        )

    def put(self, kind: str, body: str = "pass", *, deadline: float = 600, head: str = "") -> Path:
        path = self.files / f"{kind}.resource_manager.py"
        path.write_text(HEAD + head + RECONCILE.format(kind=kind, deadline=deadline, body=body))
        self.host.definitions.refresh()
        return path

    def create(self, kind: str, name: str, spec: dict[str, Any] | None = None, *, project: str = "default") -> Ref:
        ref = Ref(kind, name, project)
        self.store.write(lambda tx: resources.create(tx, ref, spec or {}))
        return ref

    def run(self, *, limit: int = 1) -> int:
        """Reconcile ready keys up to the given limit, and return how many were reconciled."""
        for number in range(limit):
            claims = self.store.write(lambda tx: self.host.reconciler.claim_keys(tx, 1))
            if not claims:
                return number
            self.host.reconciler.run(claims[0])
        return limit

    def enqueue(self, ref: Ref) -> None:
        self.store.write(lambda tx: queue.enqueue(tx, ref))

    def get(self, ref: Ref) -> ManagedResource[Any, Any]:
        with self.store.read() as tx:
            return resources.get(tx, ref)

    def pid(self, ref: Ref) -> int:
        """The pid of the runner that ran the last successful reconcile."""
        return int(self.get(ref).status.own["pid"])

    def ready(self, ref: Ref) -> str:
        ready = conditions.find(self.get(ref).status.conditions, "Ready")
        return f"{ready.status}/{ready.reason}" if ready else ""

    def events(self, ref: Ref) -> list[str]:
        """The resource's events, newest first, excluding ResourceCreated."""
        with self.store.read() as tx:
            recorded = events.list_for(tx, ref)
            return [f"{event.type}: {event.message}" for event in recorded if event.type != "ResourceCreated"]

    def effects(self, ref: Ref) -> list[tuple[str, str, int]]:
        with self.store.read() as tx:
            return [
                (effect.key, effect.state, effect.attempts)
                for effect in effects.list_of(tx, resources.get(tx, ref).uid)
            ]

    def errors(self, ref: Ref) -> int:
        """The number of consecutive errors of a queued key."""
        with self.store.read() as tx:
            return next((row.errors for row in queue.list_all(tx) if row.name == ref.name), 0)


@contextmanager
def a_host_harness(
    directory: Path,
    *,
    limits: RunnerLimits | None = None,
    projects: Mapping[str, Path] | None = None,
) -> Iterator[HostHarness]:
    harness = HostHarness(directory, limits=limits, projects=projects)
    try:
        yield harness
    finally:
        harness.host.engine.stop()
        harness.host.reconciler.stop()
        harness.store.close()


def has_exited(pid: int) -> bool:
    """Whether the process has exited. Zombies count as exited."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def run_until_second_step(harness: HostHarness, run_id: str) -> tuple[threading.Thread, int]:
    """Start a run and wait until it is in its second step. Returns its thread and the runner's pid."""
    thread = threading.Thread(target=harness.host.engine.run, args=(run_id,))
    thread.start()
    pid = harness.directory / "pid"
    until(lambda: pid.exists() and pid.read_text())
    return thread, int(pid.read_text())
