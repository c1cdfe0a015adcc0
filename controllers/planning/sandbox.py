"""Runs the real controllers on a copy of the state, on a virtual clock, to predict what a change or a loss would do."""

from __future__ import annotations

import math
import random
import uuid
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, Self, TypeVar

from rmctl.controllers.fleet.changes import AddNode
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.job.core.instance_fields import without_instance
from rmctl.controllers.kinds.job.core.transitions import to_completed
from rmctl.controllers.planning.assumptions import Assumptions
from rmctl.controllers.planning.job_history import JobHistories
from rmctl.controllers.planning.launch_preview import Launches
from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.runtime.controller import Controller
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.outcomes import FAILING_REASON, Stopped
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import earliest, next_after
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import CAPACITY_WAITS, Job, JobStatus
from rmctl.resources.kinds.node import NodeStatus
from rmctl.resources.kinds.volume import VolumeStatus
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.values import changed
from rmctl.store import clock_jumps, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.notifications import EffectDue, EventRecorded, ResourceWritten
from rmctl.store.partial_copy import apply_draft, open_copy
from rmctl.store.resource_rows import AnyResource

T = TypeVar("T")
HORIZON_SECONDS = HOUR
TICK_SECONDS = 0.001
RECONCILE_SECONDS = 0.000_001
"""The clock must advance as a real one does, because the backlog and the work queue are ordered by time."""
MAX_RECONCILES_PER_STEP = 64
NEVER_RUN = frozenset({"alert", "schedule", "webhook"})
"""Custom kinds and workflows do not run either, because their lanes have no workers here."""
SCANNED_KINDS = ("node-service", "template", "volume", "edge", "route", "address")
"""The kinds that controllers list rather than look up, so they are copied in advance."""
ALL_KINDS = tuple(controller.kind for controller in CONTROLLERS)
OUT_OF_TIME = "the preview reached its time limit"


class Reconcile(NamedTuple):
    """A decision that is about to be committed. The reader and the view still show the state that it was based on."""

    resource: AnyResource
    reader: FleetReader
    view: Any
    decision: Decision


class Sandbox:
    """Nothing that happens here reaches the store or a driver. `Assumptions` responds to the effects instead."""

    def __init__(
        self,
        tx: Tx,
        fleet: Fleet,
        has_time: Callable[[], bool] = lambda: True,
        *,
        preload: Iterable[str] = SCANNED_KINDS,
        is_abandoned: Callable[[], bool] = lambda: False,
    ) -> None:
        """Take over `fleet`, which must be a copy that matches `tx`. If `tx` is a draft, its writes are applied."""
        self.fleet, self._has_time, self.clock = fleet, has_time, _VirtualClock(tx.now)
        self.is_abandoned = is_abandoned
        """Ends the current step early, since one with large bundles takes seconds."""
        self.launches, self.jobs = Launches(), JobHistories(self.clock.now)
        self.assumptions = Assumptions(fleet, self.launches)
        self.problem = ""
        """Why the prediction is incomplete."""
        self.on_reconcile: list[Callable[[Reconcile], None]] = []
        self.skipped = {*NEVER_RUN, "node-service"}
        """Kinds and UIDs that are not reconciled. A node service reads its jobs on every node, and no others."""
        self._has_changed = False
        self._deadlines: dict[Ref, float | None] = {}
        self._store = open_copy(tx.snapshot if isinstance(tx, Draft) else tx, self.clock, preload)
        fleet.attach(self._store)
        self._store.subscribe(self._follow)
        self._store.subscribe(self.jobs.follow)
        self.write(self.assumptions.begin)
        if isinstance(tx, Draft):
            self.write(partial(apply_draft, draft=tx, shared_kind="template"))
        self._domain = FleetDomain(fleet, self.clock)
        controllers = {controller.kind: _Watched(type(controller)(), self) for controller in CONTROLLERS}
        self._loop = ReconcileLoop(
            self._store,
            self._domain,
            self.clock,
            controllers,
            max_per_tx=MAX_RECONCILES_PER_STEP,
            started_at=0.0,
            is_logged=False,
        )
        self._loop.epoch.jump = clock_jumps.find(tx.snapshot if isinstance(tx, Draft) else tx)
        self._is_running = False
        self._store.add_commit_hook(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._store.close()

    def write(self, fn: Callable[[Tx], T]) -> T:
        """Change the copy. Nothing is reconciled until `settle`."""
        return self._store.write(fn)

    def read(self, fn: Callable[[FleetReader], T]) -> T:
        return self.write(lambda tx: fn(FleetReader(tx, self.fleet, 0.0)))

    def enqueue(self, refs: Iterable[Ref]) -> None:
        """Have resources reconciled even if they have not changed, and even if their kind is usually skipped."""

        def write(tx: Tx) -> None:
            for ref in refs:
                if not self.is_abandoned() and resources.find(tx, ref):
                    self.skipped.discard(ref.kind)
                    queue.enqueue(tx, ref)

        self.write(write)

    def complete(self, jobs: Sequence[Job]) -> None:
        """Assume that jobs succeed. An array or a gang would take many reconciles to get there."""

        def write(tx: Tx) -> None:
            for job in jobs:
                self.skipped.add(job.uid)
                for allocation in ledger.list_allocations(tx, uid=job.uid):
                    ledger.release(tx, allocation.id)
                resources.replace_status(tx, job, updated(to_completed(without_instance(job.status)), wait=None))

        self.write(write)

    def skip_to(self, time: float) -> None:
        """Move the clock of a settled sandbox forward. However far it moves, no node falls silent."""
        self.clock.time = time
        self.write(self.assumptions.keep_alive)

    def stop_if_abandoned(self) -> None:
        if self.is_abandoned():
            raise Stopped

    def may_continue(self) -> bool:
        if not self.problem and not self._has_time():
            self.problem = OUT_OF_TIME
        return not self.problem

    def settle(self, until: float = math.inf) -> None:
        """Run until only retries remain, for a virtual hour, or up to the time `until`.

        A retry is a timer that has already changed nothing.
        """
        horizon = min(self.clock.time + HORIZON_SECONDS, until)
        retries: set[Ref] = set()
        due: set[Ref] = set()
        while self._run_until_idle():
            retries, self._has_changed = set() if self._has_changed else retries | due, False
            rows = self.write(queue.list_all)
            timers = {Ref(row.kind, row.name, row.project): row.available_at for row in rows}
            waits = (at for ref, at in timers.items() if ref not in retries)
            wake_at = next_after(self.clock.time, (*waits, *self._deadlines.values(), self._domain.trigger.due_at))
            if (wake_at := earliest((wake_at, self.assumptions.next_at))) is None or wake_at > horizon:
                return
            self.clock.time = max(wake_at, self.clock.time) + TICK_SECONDS
            due = {ref for ref, at in timers.items() if at <= self.clock.time}

    def _run_until_idle(self) -> bool:
        while self.may_continue():
            reconciles, self._is_running = self._loop.reconcile_count, True
            acted = self.write(self.assumptions.act)
            self._is_running = False
            self.stop_if_abandoned()
            if not acted and reconciles == self._loop.reconcile_count and self._domain.trigger.due_at > self.clock.time:
                return True
            self.clock.time += TICK_SECONDS
        return False

    def applies(self, _notifications: Sequence[object]) -> bool:
        return self._is_running

    def run(self, tx: Tx) -> None:
        self._loop.run(tx)

    def committed(self, _result: None) -> None:
        """Unlike the real loop, the sandbox never pauses between transactions."""

    def _follow(self, notifications: Sequence[object]) -> None:
        for notification in notifications:
            self._has_changed |= isinstance(notification, ResourceWritten | EffectDue)
            match notification:
                case ResourceWritten(resource=Drain() as drain):  # it polls, which hides its deadline
                    self._deadlines[drain.ref] = drain.status.ends_at if drain.is_active else None
                case EventRecorded(ref=ref) if notification.type == FAILING_REASON:
                    self.problem = f"{ref} failed to reconcile in the preview; see the server's log"
                case _:
                    pass


class _Watched:
    """Reports a controller's decisions to the sandbox, and drops the timers that are no consequence of the change."""

    def __init__(self, controller: Controller[Any, Any], sandbox: Sandbox) -> None:
        self.kind, self._controller, self._sandbox = controller.kind, controller, sandbox

    def observe(self, resource: AnyResource, reader: FleetReader) -> tuple[FleetReader, Any] | None:
        is_skipped = not self._sandbox.skipped.isdisjoint((self.kind, resource.uid)) or self._sandbox.is_abandoned()
        return None if is_skipped else (reader, self._controller.observe(resource, reader))

    def decide(self, resource: AnyResource, observed: tuple[FleetReader, Any] | None, facts: Facts) -> Decision:
        self._sandbox.clock.time += RECONCILE_SECONDS
        if observed is None:
            return Decision(postponed=True)
        sandbox, decision = self._sandbox, self._controller.decide(resource, observed[1], facts)
        if isinstance(resource, Job):
            sandbox.assumptions.meet(resource, facts.now)
        sandbox.launches.requested |= {
            each.machine.node: each.machine for each in decision.changes if isinstance(each, AddNode)
        }
        for listener in sandbox.on_reconcile:
            listener(Reconcile(resource, *observed, decision))
        is_kept = not decision.requeue_after or _is_in_progress(self.kind, decision.status)
        # An idle instance that has failed still needs its timer, to be found silent.
        is_kept |= (
            self.kind == "node" and resource.name in sandbox.assumptions.dead and resource.status.phase == "running"
        )
        return decision if is_kept else changed(decision, requeue_after=None)


def _is_in_progress(kind: str, status: object) -> bool:
    """Return False for a resource whose timer only retries, or follows the calendar."""
    match status:
        case JobStatus(wait=wait) if wait is not None:
            return wait.reason not in CAPACITY_WAITS or wait.until is not None
        case JobStatus():
            return status.phase not in ("running", "scheduled") or bool(status.move or status.pending_stops)
        case VolumeStatus():
            return status.operation is not None or status.state == "Lost"
        case NodeStatus():
            return status.idle_since is None or status.phase != "running"
        case _:
            return kind not in ("pool", "reservation", "route", "address")


class _VirtualClock(Threads):
    """An environment without tasks, whose randomness is seeded so that a prediction can be repeated."""

    def __init__(self, now: float) -> None:
        super().__init__()
        self.time, self._random = now, random.Random(now)  # noqa: S311

    def now(self) -> float:
        return self.time

    monotonic = now

    def random(self) -> random.Random:
        return self._random

    def uuid(self) -> str:
        return str(uuid.UUID(int=self._random.getrandbits(128), version=4))
