"""Properties of the bundle and node controllers: they converge, and a settled resource does not change."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rmctl.controllers.fleet.changes import Block
from rmctl.controllers.fleet.node_loss import Silence
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.controllers.runtime.decision import Apply, Decision, Facts
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus, NoSchedule
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from tests.support.builders import a_job_entry, a_pool
from tests.support.controllers_bundle import BundleStage
from tests.support.decisions import blocks_of
from tests.support.sampling import share

NOW = 1_000_000.0
READY = {
    "running": (True, "Running"),
    "starting": (False, "Starting"),
    "pending": (False, "NoFit"),
    "backoff": (False, "CrashLooping"),
    "dormant": (True, "Dormant"),
    "completed": (True, "Completed"),
    "dropped": (False, "Dropped"),
}
moves = st.lists(st.tuples(st.sampled_from(sorted(READY)), st.integers(0, 3), st.booleans()), max_size=12)
entries = [a_job_entry("a"), a_job_entry("b", requirements={"essential": False})]
changes = st.sampled_from(
    [{}, {"priority": 1}, {"restartedAt": "2026-01-01T00:00:00Z"}, {"jobs": [a_job_entry("a", command=["new"])]}]
)


@settings(max_examples=share(200), deadline=None)
@given(moves=moves, change=changes, strategy=st.sampled_from(["backupFirst", "allAtOnce"]))
@pytest.mark.slow
def test_a_bundle_stops_writing_once_its_jobs_converge(
    moves: list[tuple[str, int, bool]], change: dict[str, Any], strategy: str
) -> None:
    """Also checks that a bundle is marked as broken only if one of its jobs has failed."""
    stage = BundleStage.of(*entries, resiliencePolicy={}, update={"strategy": strategy}).up()
    for phase, number, seen in moves:
        name = sorted(stage.jobs)[number % len(stage.jobs)]
        terminal = "RestartCeiling: exit 1; its restart limit is 0" if phase == "dropped" else None
        stage.job(name, phase, READY[phase], terminal=terminal)
        if seen:
            stage.mark_observed()
        stage.run()
    stage.change(**change)
    for _ in range(3):
        stage.run()
    decision = stage.run()
    assert (decision.children, decision.events) == ((), ())
    broken = stage.bundle.status.broken
    assert (broken is not None) == (stage.bundle.status.state == "broken")
    if broken is not None:
        assert any(job.status.terminal for job in stage.jobs.values())
        assert all(job.spec.placing_stopped for job in stage.jobs.values() if not job.deleting)


@settings(max_examples=share(100), deadline=None)
@given(moves=moves)
def test_a_backup_first_rollout_never_updates_a_serving_primary_before_its_backup_is_ready(
    moves: list[tuple[str, int, bool]],
) -> None:
    stage = BundleStage.of(a_job_entry("a"), resiliencePolicy={}).up()
    stage.change(a_job_entry("a", command=["new"]))
    for phase, number, seen in moves:
        primary, backup = stage.jobs["ch.primary.a"], stage.jobs["ch.backup.a"]
        primary_serving = primary.status.phase == "running" and primary.spec.command != ("new",)
        backup_updated = backup.spec.command == ("new",) and backup.status.phase in ("running", "dormant", "completed")
        for child in stage.run().children:
            if isinstance(child, Apply) and child.ref.name == "ch.primary.a" and child.spec["command"] == ["new"]:
                assert not primary_serving or backup_updated
        stage.job(sorted(stage.jobs)[number % 2], phase, READY[phase])
        if seen:
            stage.mark_observed()


beats = st.lists(st.tuples(st.sampled_from([1.0, 5.0, 16.0, 50.0]), st.booleans(), st.booleans()), max_size=12)


def blocks_after(blocks: tuple[NoSchedule, ...], decision: Decision, now: float) -> tuple[NoSchedule, ...]:
    """Return the node's scheduling blocks after the decision is committed."""
    rows = {(row.reason, row.by): row for row in blocks}
    for change in blocks_of(decision):
        if isinstance(change, Block):
            rows[change.reason, change.cause] = NoSchedule(reason=change.reason, by=change.cause, since=now)
        else:
            del rows[change.reason, change.cause]
    return tuple(rows.values())


@settings(max_examples=share(200), deadline=None)
@given(beats=beats, silent=st.integers(0, 3), restart=st.integers(0, 12))
def test_a_node_is_lost_only_after_the_timeout_and_never_during_a_mass_outage(
    beats: list[tuple[float, bool, bool]], silent: int, restart: int
) -> None:
    """Holds across server restarts. Also checks that a second reconcile changes nothing."""
    spec = PoolSpec.model_validate(a_pool())
    pool = Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus())
    node = Node(Ref("node", "n"), "n", 1, 1, NodeSpec(pool="local"), NodeStatus())
    others = Silence(4, tuple(str(n) for n in range(silent)))
    now, last_heartbeat, started, connected = NOW, NOW, 0.0, True
    blocks: tuple[NoSchedule, ...] = ()
    for number, (seconds, beat, cut) in enumerate(beats):
        now += seconds
        if number == restart:
            started, last_heartbeat, connected = now, now, False
        elif beat:
            last_heartbeat, connected = now, True
        elif cut:
            connected = False
        facts = NodeFacts("n", "b", Inventory(4000, 4), last_heartbeat, connected=connected)
        view = ObservedNode(facts=facts, pool=pool, silence=others, server_started_at=started, blocks=blocks)
        decision = NodeController().decide(node, view, Facts(now=now))
        blocks = blocks_after(blocks, decision, now)
        view = replace(view, blocks=blocks)
        status = decision.status
        assert isinstance(status, NodeStatus)
        if status.phase == "lost" and node.status.phase != "lost":
            assert node.status.phase == "silent"
            assert now - max(last_heartbeat, started) >= 60
            assert silent < 2, "marked as lost while 3 of 4 nodes are silent"
        if status.phase == "running":
            assert now - max(last_heartbeat, started) < 15
        node = replace(node, status=status)
        again = NodeController().decide(node, view, Facts(now=now))
        assert (again.status, blocks_of(again), again.events, again.enqueue) == (status, (), (), ())
