"""`why` reports for a migrating job: the cause, progress, deadlines and suggested next steps."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.explain.why import build_report
from rmctl.api.http.presenters.report import Report
from rmctl.controllers.registry import WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.drain import DrainedJob
from rmctl.resources.kinds.job import Deferral
from rmctl.resources.kinds.migration import PhaseTimes
from rmctl.resources.names import Ref
from rmctl.store import nodes, resources
from rmctl.store.store import Store
from tests.support.builders import a_job_spec
from tests.support.fake_environment import FakeClock

JOB = Ref("job", "b.primary.web", "default")
MIGRATION = Ref("migration", "3f9c1e2a", "default")
DRAIN = Ref("drain", "node-a")


class MigrationHarness:
    """A store with one job on node-a."""

    def __init__(self, directory: Path) -> None:
        self.clock = FakeClock()
        self.store = Store.open(directory, self.clock, WATCHES)
        self.put(JOB, a_job_spec(), condition("Ready", True, "Running", "runs on node-a"), node="node-a")

    def put(self, ref: Ref, spec: dict[str, Any], ready: Any, **status: Any) -> None:
        def write(tx) -> None:
            resource = resources.find(tx, ref) or resources.create(tx, ref, spec)
            fields = {"conditions": (ready,), "observed_generation": resource.generation, **status}
            resources.replace_status(tx, resource, resource.status.model_copy(update=fields))

        self.store.write(write)

    def move(self, *phases: str, limit: float | None = 30.0, strategy: str = "stopThenStart", **status: Any) -> None:
        """Store a migration whose phases started ten seconds apart, the last one just now."""
        now, last = self.clock.time, len(phases) - 1
        times = tuple(
            PhaseTimes(
                name=name,
                started_at=now - 10.0 * (last - at),
                ended_at=None if at == last else now - 10.0 * (last - at - 1),
                deadline=None if at < last or limit is None else now + limit,
            )
            for at, name in enumerate(phases)
        )
        fields = {"phases": times, "phase": phases[-1], "strategy": strategy, "source_node": "node-a", **status}
        ready = condition("Ready", False, phases[-1].capitalize(), "x")
        self.put(MIGRATION, {"job": "b/primary/web", "reason": "new disk"}, ready, **fields)
        self.put(JOB, {}, condition("Ready", True, "Moving", "runs on node-a, and moves"), migration=MIGRATION.name)

    def why(self, ref: Ref) -> Report:
        with self.store.read() as tx:
            return build_report(tx, resources.get(tx, ref))


@pytest.fixture
def moved(tmp_path: Path) -> Iterator[MigrationHarness]:
    harness = MigrationHarness(tmp_path)
    yield harness
    harness.store.close()


def sections(report: Report) -> dict[str, Any]:
    return {section.title: section.rows for section in report.sections}


def test_a_migrating_job_reports_the_cause_progress_and_next_steps(moved: MigrationHarness) -> None:
    moved.put(DRAIN, {"node": "node-a", "reason": "new kernel"}, condition("Ready", False, "Migrating", "x"))
    moved.move("pending", "placing", "preparing")
    report = moved.why(JOB)
    assert sections(report)["Reason for the move"] == (
        ("migration/3f9c1e2a", "", "new disk"),
        ("drain/node-a", "0 of 0 moved", "new kernel"),
    )
    assert sections(report)["Migration phases"] == (
        ("pending", "10s", "", ""),
        ("placing", "10s", "", ""),
        ("preparing", "0s", "of 30s", "current"),
        ("stoppingSource", "", "", "cannot be aborted from this point on"),
        ("startingTarget", "", "", ""),
    )
    assert report.steps == ("rmctl get migration/3f9c1e2a -w", "rmctl migration abort 3f9c1e2a --reason TEXT")


@pytest.mark.parametrize(
    ("strategy", "phase", "limit", "then"),
    [
        (
            "stopThenStart",
            "pending",
            None,
            "the move will wait indefinitely, and the job keeps running in the meantime",
        ),
        ("stopThenStart", "preparing", 30.0, "the move will be aborted in 30s, and the job will stay on node-a"),
        (
            "stopThenStart",
            "stoppingSource",
            30.0,
            "the old instance will be killed in 30s, then the new one will start",
        ),
        (
            "stopThenStart",
            "startingTarget",
            30.0,
            "the move will end in 30s; if the job is not running by then, it will be rescheduled",
        ),
        ("overlap", "startingTarget", 30.0, "the move will be aborted in 30s, and the job will stay on node-a"),
        ("overlap", "stoppingSource", 30.0, "the old instance will be killed in 30s; the new one is running"),
    ],
)
def test_each_phase_reports_what_happens_on_timeout(
    moved: MigrationHarness, strategy: str, phase: str, limit: float | None, then: str
) -> None:
    moved.move(phase, limit=limit, strategy=strategy)
    report = moved.why(MIGRATION)
    assert sections(report)["If this phase times out"] == (then,)
    committed = phase == "stoppingSource" or (strategy, phase) == ("stopThenStart", "startingTarget")
    assert any("abort" in step for step in report.steps) is not committed


@pytest.mark.parametrize(
    ("change", "steps"),
    [
        (
            lambda tx, job: resources.replace(tx, job, document=a_job_spec(active=False)),
            ("rmctl why job/b/primary/web",),
        ),
        (resources.request_deletion, ("rmctl get jobs",)),
    ],
)
def test_an_aborted_migration_suggests_no_retry_for_a_job_that_cannot_move(moved, change, steps) -> None:
    moved.move("pending", "aborted", outcome="aborted", reason="no node fits")
    moved.store.write(lambda tx: change(tx, resources.get(tx, JOB)))
    assert moved.why(MIGRATION).steps == steps


@pytest.mark.parametrize("reason", ["ReplacementFailed", "NoProgram"])
def test_a_failed_update_suggests_no_undo_without_a_good_version(moved: MigrationHarness, reason) -> None:
    moved.put(
        JOB,
        {},
        condition("Ready", False, reason),
        deferred=Deferral(cause="update", reason=reason, message="x"),
    )
    assert moved.why(JOB).steps[-1] == "rmctl edit bundle/b"


def test_an_interruption_does_not_refer_to_a_node_that_is_gone(moved: MigrationHarness) -> None:
    ref = Ref("interruption", "node-a")
    moved.put(ref, {"node": "node-a"}, condition("Ready", True, "NodeGone"), outcome="nodeGone")
    assert moved.why(ref).steps == ("rmctl get nodes",)


def test_a_failed_migration_shows_the_new_instances_last_output(moved: MigrationHarness) -> None:
    def write(tx) -> None:
        uid = resources.get(tx, JOB).uid
        ended = {"uid": uid, "node": "node-b", "attempt": 2, "state": "exited", "code": 3, "at": tx.now}
        nodes.put_instance(tx, nodes.Instance(id="x.1.2", key="primary@3f9c1e2a", **ended))
        nodes.put_log_tail(tx, nodes.LogTail(uid, "x.1.2", 2, b"no licence\n", False, tx.now))
        nodes.put_log_tail(tx, nodes.LogTail(uid, "x.1.1", 1, b"all is well\n", False, tx.now + 1))

    moved.store.write(write)
    moved.move("pending", "aborted", outcome="aborted", reason="the new instance ended", target_key="primary@3f9c1e2a")
    report = moved.why(MIGRATION)
    assert report.headline.endswith("did not move b/primary/web, which stayed on node-a: the new instance ended.")
    assert sections(report)["Last output from attempt 2"] == ("no licence",)
    assert report.steps == ("rmctl why job/b/primary/web", "rmctl migrate b/primary/web")


def test_a_job_that_blocks_a_drain_reports_the_reason(moved: MigrationHarness) -> None:
    stuck = DrainedJob(job_id="b/primary/web", status="stuck", reason="no node fits")
    waiting = condition("Ready", False, "Waiting", "waits, until noon: b/primary/web: no node fits")
    moved.put(DRAIN, {"node": "node-a"}, waiting, phase="waiting", jobs=(stuck,))
    assert sections(moved.why(JOB))["The job must move off its node because of"] == (
        ("drain/node-a", "stuck", "no node fits"),
    )
    report = moved.why(DRAIN)
    assert report.headline.startswith("drain/node-a waits, until noon")
    assert report.steps == ("rmctl drain node-a --force --reason TEXT", "rmctl uncordon node-a")
