"""Under any interleaving, a drain finishes and never terminates a machine that is in use or was uncordoned."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from sqlalchemy import delete

from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.uncordoning import uncordon
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.drain.controller import DrainController
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import JobStatus, MovePhase
from rmctl.resources.kinds.node import Node, NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import effects, nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.engine import open_engine
from rmctl.store.db.schema import prepare
from rmctl.store.db.tables import metadata as schema
from rmctl.store.errors import Conflict, InsufficientCapacity
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_spec, a_pool
from tests.support.controllers_node import facts
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import commit_decision
from tests.support.sampling import share
from tests.support.stores import bypass_writer

pytestmark = pytest.mark.slow

CLOCK = FakeClock()
ENGINE = open_engine(None)
prepare(ENGINE, CLOCK)
STORE = Store(ENGINE, CLOCK, WATCHES)
NODE, DRAIN = Ref("node", "m1"), Ref("drain", "m1")
CONTROLLERS: dict[Ref, Any] = {NODE: NodeController(), DRAIN: DrainController()}
JOBS = [Ref("job", f"b.primary.j{number}", "default") for number in range(2)]
EVENTS = ("uncordon", "request", "come", "another pass over the drain")
PHASES: tuple[MovePhase, ...] = (
    "placing", "preparing", "startingTarget", "stoppingSource", "done", "aborted", "lost",
)  # fmt: skip


@dataclass(frozen=True)
class PendingCommit:
    """A decision that has not been committed yet."""

    resource: Any
    decision: Decision


class DrainedMachine(RuleBasedStateMachine):
    """A cloud instance with one job, and a second job that may be placed on it. Commits may be based on stale reads."""

    def __init__(self) -> None:
        super().__init__()
        CLOCK.time = 1_000.0
        with bypass_writer(STORE) as tx:
            for table in reversed(schema.sorted_tables):
                tx.write(delete(table))
            resources.create(tx, POOL, a_pool())
            started = NodeStatus(provider_id="eu/i-1")
            resources.create(tx, NODE, {"pool": POOL.name, "provider": "aws"}, status=started)
            nodes.put_facts(tx, replace(facts(last_heartbeat=1e9), node="m1"))
            resources.create(tx, Ref("node", "m2"), {"pool": POOL.name}, labels={"rmctl/driver.process": "1"})
            for name in ("m1", "m2"):
                ledger.set_capacity(tx, name, POOL.name, {"vcpu": (9000, 9000)})
            for ref, node in zip(JOBS, ("m1", "m2"), strict=True):
                job = resources.create(tx, ref, a_job_spec(ref.name[-2:]), status=JobStatus(phase="running", node=node))
                if node == "m1":
                    ledger.reserve(tx, self.claim_of(job))
        self.uncordoned = False
        """Whether the operator's last action was an uncordon."""

    @staticmethod
    def claim_of(job: Any) -> Allocation:
        return Allocation(f"{job.uid}.1.1", job.uid, job.ref, f"{job.uid}.1.1", POOL.name, "m1", 1000)

    def drain(self) -> Drain | None:
        with bypass_writer(STORE) as tx:
            drain = resources.find(tx, DRAIN)
        return drain if isinstance(drain, Drain) else None

    def node(self) -> Node:
        with bypass_writer(STORE) as tx:
            node = resources.get(tx, NODE)
        assert isinstance(node, Node)
        return node

    @initialize(empty=st.booleans())
    def begin(self, empty: bool) -> None:
        """In half of the runs, start with an empty machine that is about to be terminated."""
        if empty:
            self.move_job(JOBS[0], back=False)
            self.request(600_000, force=False)
            self.reconcile(DRAIN, [])

    @rule(timeout=st.sampled_from([0, 60_000, 600_000]), force=st.booleans())
    def request(self, timeout: int, force: bool) -> None:
        if self.node().status.terminate is not None:
            return
        reason = {"force": True, "reason": "test"} if force else {}
        with bypass_writer(STORE) as tx:
            drains.request(tx, "m1", {"timeoutMs": timeout, **reason})
        self.uncordoned = False

    @rule(abort_moves=st.booleans())
    def uncordon(self, abort_moves: bool) -> None:
        try:
            with bypass_writer(STORE) as tx:
                uncordon(tx, "m1", WriteOptions("test"), "ana", abort_moves=abort_moves)
        except Problem:
            assert self.node().status.terminate is not None
        else:
            self.uncordoned = True

    @rule(seconds=st.sampled_from([1.0, 30.0, 90.0, 700.0]))
    def wait(self, seconds: float) -> None:
        CLOCK.time += seconds

    @rule(ref=st.sampled_from(JOBS), back=st.booleans())
    def move_job(self, ref: Ref, back: bool) -> None:
        """Move a job off the node or onto it. Placement must fail while the node is draining."""
        with bypass_writer(STORE) as tx:
            job = resources.get(tx, ref)
            if not back:
                ledger.release(tx, self.claim_of(job).id)
                resources.replace_status(tx, job, job.status.model_copy(update={"node": "m2"}))
        if not back:
            return
        drain = self.drain()
        draining = drain is not None and drain.is_active
        try:
            with bypass_writer(STORE) as tx:
                existing = ledger.find(tx, self.claim_of(job).id)
                ledger.reserve(tx, self.claim_of(job))
                resources.replace_status(tx, job, job.status.model_copy(update={"node": "m1"}))
        except InsufficientCapacity:
            return
        assert existing is not None or not draining, "a job was placed on a node that is being drained"

    @rule(phase=st.sampled_from(PHASES), number=st.integers(0, 5))
    def move(self, phase: MovePhase, number: int) -> None:
        """Force an active migration into an arbitrary phase."""
        with bypass_writer(STORE) as tx:
            active = [
                migration for migration in resources.list_all(tx, "migration") if not migration.status.is_finished
            ]
            if not active:
                return
            move = active[number % len(active)]
            outcome = phase if phase in ("done", "aborted", "lost") else None
            fields = {"phase": phase, "outcome": outcome, "strategy": "stopThenStart", "source_node": "m1"}
            resources.replace_status(tx, move, move.status.model_copy(update=fields))

    @rule(ref=st.sampled_from([NODE, DRAIN]), meanwhile=st.lists(st.sampled_from(EVENTS), max_size=2))
    def reconcile(self, ref: Ref, meanwhile: list[str]) -> None:
        """Reconcile `ref`, with the events in `meanwhile` interleaved between the decision and the commit."""
        decided = self.decide(ref)
        for event in meanwhile:
            self.apply_event(event)
        if decided is not None:
            self.commit(decided)

    def apply_event(self, event: str) -> None:
        match event:
            case "uncordon":
                self.uncordon(abort_moves=False)
            case "request":
                self.request(600_000, force=False)
            case "come":
                self.move_job(JOBS[1], back=True)
            case _:
                self.reconcile(DRAIN, [])

    def decide(self, ref: Ref) -> PendingCommit | None:
        with bypass_writer(STORE) as tx:
            resource = resources.find(tx, ref)
            if resource is None:
                return None
        fleet = Fleet(STORE)
        fleet.hydrate()
        with bypass_writer(STORE) as tx:
            view = CONTROLLERS[ref].observe(resource, FleetReader(tx, fleet, 0.0))
        decision = CONTROLLERS[ref].decide(resource, view, Facts(CLOCK.time))
        return PendingCommit(resource, decision)

    def commit(self, decided: PendingCommit) -> None:
        terminating = self.node().status.terminate is not None
        try:
            with bypass_writer(STORE) as tx:
                commit_decision(tx, decided.resource, decided.decision)
        except (Conflict, InsufficientCapacity):
            return
        if self.node().status.terminate is not None and not terminating:
            self.check_termination()

    def check_termination(self) -> None:
        with bypass_writer(STORE) as tx:
            allocations = ledger.list_allocations(tx, node="m1")
        drain = self.drain()
        assert not self.uncordoned, "a machine was terminated after an uncordon"
        assert drain is not None
        late = drain.status.ends_at is not None and CLOCK.time >= drain.status.ends_at
        assert not allocations or (drain.status.force and late), "a machine was terminated while a job was on it"

    @invariant()
    def terminates_with_an_effect_only(self) -> None:
        node = self.node()
        with bypass_writer(STORE) as tx:
            kinds = [effect.kind for effect in effects.list_of(tx, node.uid)]
        assert kinds == (["TerminateMachine"] if node.status.terminate else [])

    def teardown(self) -> None:
        """A drain must finish even if its migrations and the node controller make no progress."""
        for _ in range(8):
            CLOCK.time += 400.0
            self.reconcile(DRAIN, [])
        drain = self.drain()
        assert drain is None or drain.status.is_finished, "the drain never finished"


DrainedMachine.TestCase.settings = settings(max_examples=share(150), stateful_step_count=15, deadline=None)
test_no_machine_is_terminated_while_in_use_or_after_an_uncordon = pytest.mark.req("F98", "F271", "F273")(
    DrainedMachine.TestCase
)
