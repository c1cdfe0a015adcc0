"""A node service runs one job on each node, and rolls out changes node by node."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from rmctl.controllers.fleet.job_summary import summarized
from rmctl.controllers.kinds.node_service import NodeServiceController, NodeServiceView
from rmctl.controllers.runtime.decision import Apply, Decision, Delete, Facts
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Blocker, Job, JobSpec, JobStatus, LastExit
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.node_service import NodeService, NodeServiceSpec, NodeServiceStatus, ServiceRollout
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from tests.support.controllers_bundle import SpecHistory

NOW = 1_000_000.0


@dataclass
class Stage:
    """A node service, its jobs and the nodes it selects. `run` reconciles once and applies the decision."""

    nodes: dict[str, Node] = field(default_factory=dict)
    jobs: dict[str, Job] = field(default_factory=dict)
    templates: dict[str, TemplateSpec] = field(default_factory=dict)
    document: dict[str, Any] = field(default_factory=dict)
    status: NodeServiceStatus = field(default_factory=NodeServiceStatus)
    generation: int = 0
    deleted: bool = False
    specs: SpecHistory = field(default_factory=SpecHistory)

    @classmethod
    def of(cls, *nodes: str, **fields: Any) -> Stage:
        """Build a stage whose job is ready on every node."""
        stage = cls()
        for node in nodes:
            stage.join(node)
        stage.change(**fields).run()
        for node in nodes:
            stage.ready(node)
        stage.run()
        return stage

    @property
    def service(self) -> NodeService:
        spec = NodeServiceSpec.model_validate(self.document)
        deletion = NOW if self.deleted else None
        return NodeService(
            *(Ref("node-service", "ship"), "s", self.generation, 1, spec, self.status, self.document),
            finalizers=("rmctl/jobs",),
            deletion_timestamp=deletion,
        )

    def join(self, name: str, phase: Any = "running") -> Stage:
        spec, status = NodeSpec(pool="local"), NodeStatus(phase=phase)
        self.nodes[name] = Node(Ref("node", name), name, 1, 1, spec, status)
        return self

    def change(self, *command: str, **fields: Any) -> Stage:
        job = {"command": ["ship", *command], "requirements": {"requiredCapacity": 0.5}}
        self.document = {"pools": "all", "job": job, **fields}
        self.generation += 1
        return self

    def run(self) -> Decision:
        jobs = {name: summarized(job) for name, job in self.jobs.items()}
        view = NodeServiceView(tuple(self.nodes.values()), jobs, self.templates, change=self.specs.origin(self.service))
        decision = NodeServiceController().decide(self.service, view, Facts(now=NOW))
        assert isinstance(decision.status, NodeServiceStatus)
        self.status = decision.status
        for child in decision.children:
            self._write(child)
        return decision

    def _write(self, child: Apply | Delete) -> None:
        old = self.jobs.get(child.ref.name)
        if isinstance(child, Delete):
            del self.jobs[child.ref.name]
            return
        spec, generation = JobSpec.model_validate(child.spec), 1 if old is None else old.generation + 1
        status = JobStatus() if old is None else old.status
        self.jobs[child.ref.name] = Job(
            child.ref, child.ref.name, generation, 1, spec, status, child.spec, dict(child.labels)
        )

    def ready(self, node: str) -> Stage:
        return self.report(node, condition("Ready", True, "Running", f"is running on {node}"), phase="running")

    def fails(self, node: str) -> Stage:
        last = LastExit(at=NOW + self.generation, code=3, ran_seconds=2)
        recovering = condition("Ready", False, "Recovering", "is restarting: exit 3 after 2s")
        return self.report(node, recovering, phase="backoff", consecutive_failures=1, last_exit=last)

    def waits(self, node: str) -> Stage:
        why = f"is waiting for a node: it is pinned to {node}, which has port 9100/tcp in use"
        blocker = Blocker(reason="NoFit", message="has port 9100/tcp in use")
        return self.report(node, condition("Ready", False, "NoFit", why), phase="pending", blocker=blocker)

    def report(self, node: str, *job_conditions: Any, **fields: Any) -> Stage:
        """Set the job's status, as observed at its current spec."""
        name = f"ship.primary.{node}"
        job = self.jobs[name]
        observed = {"observed_generation": job.generation, "run_fingerprint": run_fingerprint(job.spec)}
        self.jobs[name] = replace(job, status=JobStatus(conditions=job_conditions, **observed, **fields))
        return self

    def commands(self) -> dict[str, str]:
        """The last word of the command on each node."""
        return {job.spec.job_name: (job.spec.command or ("",))[-1] for job in self.jobs.values()}

    def condition_tuple(self, type_: str = "Ready") -> tuple[str, str, str] | None:
        current = conditions.find(self.status.conditions, type_)
        return None if current is None else (current.status, current.reason, current.message)


def test_each_node_gets_a_job_bound_to_it():
    stage = Stage().join("a").change()
    (child,) = stage.run().children
    assert isinstance(child, Apply)
    job = stage.jobs["ship.primary.a"]
    assert (job.spec.node, job.spec.pool, job.spec.node_service, job.spec.restart_on) == ("a", "local", True, "always")
    assert job.labels["rmctl/bundle"] == "ship"
    assert stage.condition_tuple() == ("False", "Starting", "is running on 0 of 1 node; a: is starting")
    assert stage.ready("a").run().children == ()
    assert stage.condition_tuple() == ("True", "AllRunning", "is running on 1 node")
    assert (stage.status.desired, stage.status.running, stage.status.updated) == (1, 1, 1)


def test_job_is_deleted_with_its_node():
    stage = Stage.of("a", "b")
    del stage.nodes["b"]
    assert stage.run().children == (Delete(Ref("job", "ship.primary.b", "default")),)
    assert stage.condition_tuple() == ("True", "AllRunning", "is running on 1 node")


def test_a_lost_node_does_not_count_and_keeps_its_job():
    stage = Stage.of("a", "b").join("b", "lost")
    assert stage.run().children == ()
    assert stage.condition_tuple() == ("True", "AllRunning", "is running on 1 node")


def test_node_with_a_stopped_job_does_not_count():
    stage = Stage.of("a", "b").report("b", condition("Ready", True, "Dormant", "is stopped"), phase="dormant")
    stage.run()
    assert stage.condition_tuple() == ("True", "AllRunning", "is running on 1 node and stopped on 1")


def test_a_node_without_the_job_is_named_with_the_reason():
    stage = Stage.of("a", "b", "c").waits("b")
    stage.run()
    assert stage.condition_tuple() == ("False", "Starting", "is running on 2 of 3 nodes; b: has port 9100/tcp in use")
    assert [(entry.node, entry.reason) for entry in stage.status.waiting] == [("b", "has port 9100/tcp in use")]


@pytest.mark.parametrize("limit", [1, 2])
def test_rollout_updates_max_unavailable_nodes_at_a_time(limit):
    stage = Stage.of("a", "b", "c", "d").change("new", update={"maxUnavailable": limit, "minReadySeconds": 0})
    decision = stage.run()
    assert decision.events == (Event("RolloutStarted", f"rolling out a new version to 4 nodes, {limit} at a time"),)
    updated = ["a", "b", "c", "d"][:limit]
    assert [node for node, last in stage.commands().items() if last == "new"] == updated
    assert stage.run().children == ()
    stage.ready("a").run()
    assert sum(last == "new" for last in stage.commands().values()) == limit + 1
    for _ in range(4):
        for node in stage.nodes:
            stage.ready(node)
        stage.run()
    assert set(stage.commands().values()) == {"new"}
    assert (stage.condition_tuple(), stage.condition_tuple("Stalled")) == (
        ("True", "AllRunning", "is running on 4 nodes"),
        None,
    )


def test_nodes_without_a_running_job_are_updated_immediately():
    stage = Stage.of("a", "b", "c").waits("b").waits("c").change("new")
    stage.run()
    assert set(stage.commands().values()) == {"new"}


@pytest.mark.parametrize("trouble", ["waits", "fails"])
def test_node_that_was_already_down_does_not_block_the_rollout(trouble):
    stage = Stage.of("a", "b", "c")
    getattr(stage, trouble)("a").change("new").run()
    assert stage.commands() == {"a": "new", "b": "new", "c": "ship"}
    getattr(stage, trouble)("a").ready("b").run()
    assert set(stage.commands().values()) == {"new"}


def test_node_lost_during_a_rollout_does_not_block_it():
    stage = Stage.of("a", "b").change("new")
    stage.run()
    stage.join("a", "lost").run()
    assert stage.commands() == {"a": "new", "b": "new"}


def test_a_second_version_that_fails_everywhere_is_stalled_too():
    stage = Stage().join("a").change("bad")
    stage.run()
    stage.fails("a").change("worse").run()
    stage.fails("a").run()
    assert stage.condition_tuple() == ("False", "RolloutFailed", "failed on a: exit 3 after 2s")


def test_first_failure_halts_the_rollout_until_the_spec_changes():
    stage = Stage.of("a", "b", "c").change("bad")
    stage.run()
    decision = stage.fails("a").run()
    assert decision.events == (Event("RolloutFailed", "a: exit 3 after 2s", "Warning"),)
    remedy = (
        "Apply a fix, roll back with `rmctl undo node-service/ship`, "
        "or continue anyway with `rmctl promote node-service/ship`"
    )
    assert stage.condition_tuple("Stalled") == ("True", "RolloutFailed", f"a: exit 3 after 2s. {remedy}")
    assert stage.condition_tuple() == ("False", "RolloutFailed", "failed on a: exit 3 after 2s; 2 nodes not updated")
    assert stage.ready("a").run().children == ()
    assert stage.commands() == {"a": "bad", "b": "ship", "c": "ship"}
    stage.change().run()
    assert (stage.commands()["a"], stage.condition_tuple("Stalled")) == ("ship", None)


def test_node_that_joins_after_a_failed_rollout_gets_the_last_good_version():
    stage = Stage.of("a", "b").change("bad")
    stage.run()
    stage.fails("a").run()
    stage.join("c").run()
    assert stage.commands() == {"a": "bad", "b": "ship", "c": "ship"}


def test_a_first_version_that_fails_everywhere_is_stalled_until_it_runs():
    stage = Stage().join("a").join("b").change()
    stage.run()
    stage.fails("a").fails("b").run()
    assert stage.condition_tuple() == ("False", "RolloutFailed", "failed on a: exit 3 after 2s")
    stage.ready("a").ready("b").run()
    assert (stage.condition_tuple(), stage.condition_tuple("Stalled")) == (
        ("True", "AllRunning", "is running on 2 nodes"),
        None,
    )


def test_failure_outside_a_rollout_does_not_stall_the_service():
    stage = Stage.of("a", "b").fails("a")
    stage.run()
    assert (stage.condition_tuple("Stalled"), stage.status.running) == (None, 1)


def test_a_job_that_keeps_crashing_makes_the_service_crash_loop():
    stage = Stage.of("a", "b")
    crashing = condition("Ready", False, "CrashLooping", "keeps crashing: exit 3")
    stage.report("a", crashing, condition("CrashLooping", True, "RepeatedExit"), phase="backoff").run()
    assert stage.condition_tuple() == ("False", "CrashLooping", "is running on 1 of 2 nodes; a: keeps crashing: exit 3")
    assert stage.condition_tuple("CrashLooping") == ("True", "RepeatedExit", "is crashing on 1 of 2 nodes")
    stage.ready("a").run()
    assert stage.condition_tuple("CrashLooping") is None


def test_a_template_gives_the_job_its_defaults():
    stage = Stage(templates={"ship": TemplateSpec.model_validate({"command": ["from-template"]})}).join("a")
    stage.change(job={"requirements": {"requiredCapacity": 1}}).run()
    assert stage.commands() == {"a": "from-template"}


def test_a_service_without_a_command_is_stalled_and_keeps_its_jobs():
    stage = Stage.of("a").change(job={"requirements": {"requiredCapacity": 1}})
    assert stage.run().children == ()
    stalled = stage.condition_tuple("Stalled")
    assert stalled is not None
    assert stalled[2].startswith(
        'spec.job.command: required (not provided by template "ship", which does not exist). Fix the cause'
    )


def test_deletion_removes_the_jobs_before_the_finalizer():
    stage = Stage.of("a")
    stage.deleted = True
    assert stage.run().children == (Delete(Ref("job", "ship.primary.a", "default")),)
    assert stage.run().finalizers == ()


def test_version_label_matches_earlier_releases():
    stage = Stage.of("a", update={"canary": 1, "minReadySeconds": 5, "onFailure": "undo", "readyTimeoutSeconds": 9})
    assert stage.jobs["ship.primary.a"].labels["rmctl/version"] == "0d931d9e7b180a8b"


@pytest.mark.parametrize(("failed", "on_b"), [("", "new"), ("a: exit 3 after 2s", "ship")])
def test_a_rollout_that_an_older_release_began_continues_or_stays_halted(failed, on_b):
    stage = Stage.of("a", "b").change("new")
    stage.run()
    stored = ServiceRollout(target=stage.status.rollout.target, updating=("ship.primary.a",), failed=failed)
    stage.status = stage.status.model_copy(update={"rollout": stored})
    assert stage.waits("a").run().children == ()
    stage.ready("a").run()
    assert (stage.commands(), stage.status.rollout.failed) == ({"a": "new", "b": on_b}, failed)


def test_canary_pauses_the_rollout():
    stage = Stage.of("a", "b", "c").change("new", update={"canary": 1})
    stage.run()
    assert stage.ready("a").run().children == ()
    paused = "1 of 3 nodes updated; paused after the canary on a: run `rmctl promote node-service/ship` to continue"
    assert stage.condition_tuple() == ("False", "RollingOut", paused)


def test_the_status_keeps_the_latest_restart_time_when_the_spec_is_reverted() -> None:
    stage = Stage.of("a", "b", restartedAt=rfc3339(NOW))
    stage.change().run()
    assert stage.status.restarted_at == NOW
