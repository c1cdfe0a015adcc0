"""The interruption controller: the drain that an interruption starts, and how an interruption ends."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from rmctl.controllers.fleet.changes import Block, CancelDrain, RequestDrain, Unblock
from rmctl.controllers.kinds.interruption import InterruptionController, InterruptionView
from rmctl.controllers.runtime.decision import Decision, Facts, Label
from rmctl.resources import conditions
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.interruption import Interruption, InterruptionSpec, InterruptionStatus
from rmctl.resources.kinds.job import Job, JobStatus, Restarts
from rmctl.resources.kinds.node import Node, NoSchedule
from rmctl.resources.names import Ref
from tests.support.controllers_node import NOW, a_node, facts
from tests.support.decisions import blocks_of, drains_of, labels_of
from tests.support.job_stage import a_job

WEB, API = (Ref("job", f"ch.primary.{job}", "default") for job in ("web", "api"))


def a_drain(uid: str = "d", phase: str = "migrating", **spec: Any) -> Drain:
    document = {"node": "node-a", **spec}
    status = DrainStatus(phase=phase, observed_generation=1)  # type: ignore[arg-type]
    return Drain(Ref("drain", "node-a"), uid, 1, 1, DrainSpec.model_validate(document), status, document)


@dataclass
class Stage:
    """An interruption and its controller's inputs. `run` reconciles once and applies the decision."""

    interruption: Interruption
    node: Node | None = field(default_factory=a_node)
    rule: Any = "drain"
    drain: Drain | None = None
    rows: list[NoSchedule] = field(
        default_factory=lambda: [NoSchedule(reason="draining", by="interruption/node-a", since=NOW)]
    )
    here: tuple[...] = ()
    living: frozenset[str] = frozenset()
    jobs: dict[Job] = field(default_factory=dict)
    heard: float = NOW
    started: float = 0.0
    now: float = NOW
    holds_volumes: bool = False

    def run(self, after: float = 0.0) -> Decision:
        self.now += after
        known = self.interruption.status.jobs
        view = InterruptionView(
            node=self.node,
            facts=facts(self.heard),
            server_started_at=self.started,
            rule=self.rule,
            drain=self.drain,
            blocks=tuple(self.rows),
            jobs_on_node=self.here,
            live_job_uids=self.living,
            holds_volumes=self.holds_volumes,
            jobs={ref: self.jobs[ref] for ref in {*self.here, *(job.ref for job in known)} if ref in self.jobs},
        )
        decision = InterruptionController().decide(self.interruption, view, Facts(now=self.now))
        assert InterruptionController().decide(self.interruption, view, Facts(now=self.now)) == decision
        for change in blocks_of(decision):
            self.rows = [row for row in self.rows if (row.reason, row.by) != (change.reason, change.cause)]
            if isinstance(change, Block):
                self.rows.append(NoSchedule(reason=change.reason, by=change.cause, since=self.now))
        for label in labels_of(decision):
            assert self.node is not None
            self.node = replace(self.node, labels={} if label.value is None else {label.key: label.value})
        for request in drains_of(decision):
            if isinstance(request, RequestDrain) and self.drain is None:
                self.drain = a_drain(**request.spec)
        status = decision.status
        assert isinstance(status, InterruptionStatus)
        stamped = status.model_copy(update={"observed_generation": self.interruption.generation})
        self.interruption = replace(self.interruption, status=stamped)
        return decision

    def phase(self, phase: str) -> None:
        assert self.node is not None
        self.node = replace(self.node, status=self.node.status.model_copy(update={"phase": phase}))

    def job(self, name: Ref, **status: Any) -> None:
        self.jobs[name] = a_job(JobStatus(**{"phase": "running", "node": "node-a", **status}), name=name.name)

    @property
    def ready(self) -> tuple[str, str, str]:
        ready = conditions.find(self.interruption.status.conditions, "Ready")
        assert ready is not None
        return ready.status, ready.reason, ready.message


def interrupted(**spec: Any) -> Stage:
    document = {"node": "node-a", **spec}
    parsed = InterruptionSpec.model_validate(document)
    return Stage(Interruption(Ref("interruption", "node-a"), "i", 1, 1, parsed, InterruptionStatus(), document))


@pytest.mark.req("F282", "F283", "F284", "F285", "F286")
@pytest.mark.parametrize(
    ("spec", "timeout_ms"),
    [
        ({"deadline": rfc3339(NOW + 120)}, 90_000),
        ({"deadline": rfc3339(NOW + 30)}, 0),
        ({"deadline": rfc3339(NOW - 5)}, 0),
        ({}, 90_000),
        ({"kind": "rebalance", "noticedAt": rfc3339(NOW - 7200)}, 300_000),
        ({"kind": "rebalance"}, 300_000),
        ({"kind": "rebalance", "deadline": rfc3339(NOW + 60)}, 30_000),
    ],
)
def test_notice_starts_a_forced_drain_that_ends_before_the_deadline(spec: dict[str, str], timeout_ms: int):
    [request] = drains_of(interrupted(**spec).run())
    assert isinstance(request, RequestDrain)
    assert (request.node, request.spec["timeoutMs"], request.spec["force"]) == ("node-a", timeout_ms, True)


@pytest.mark.req("F287")
def test_drain_inherits_the_strategies_and_reason_of_the_notice():
    env = interrupted(strategies={"ch/primary/web": "overlap"}, reason="rehearsal", deadline=rfc3339(NOW + 120))
    [request] = drains_of(env.run())
    assert isinstance(request, RequestDrain)
    assert request.spec == {
        "timeoutMs": 90_000,
        "force": True,
        "reason": f"the provider will reclaim the instance at {rfc3339(NOW + 120)}: rehearsal",
        "whenEmpty": "keep",
        "strategies": {"ch/primary/web": "overlap"},
    }


@pytest.mark.parametrize(("holds_volumes", "when_empty"), [(False, "terminate"), (True, "keep")])
def test_a_launched_instance_is_terminated_by_its_drain_unless_it_holds_volumes(holds_volumes: bool, when_empty: str):
    env = replace(interrupted(kind="rebalance"), node=a_node(provider="aws"), holds_volumes=holds_volumes)
    [request] = drains_of(env.run())
    assert isinstance(request, RequestDrain)
    assert request.spec["whenEmpty"] == when_empty


@pytest.mark.req("F295", "F296", "F299", "F383")
def test_notice_labels_the_node_and_creates_one_event_and_one_drain():
    env = interrupted(deadline=rfc3339(NOW + 120))
    decision = env.run()
    assert labels_of(decision) == (Label(Ref("node", "node-a"), "interruption", "spot-interruption"),)
    assert [event.type for event in decision.events] == ["NodeInterrupted"]
    again = env.run(1)
    assert (labels_of(again), again.events, drains_of(again), blocks_of(again)) == ((), (), (), ())
    status = env.interruption.status
    assert (status.node_id, status.kind, status.deadline, status.noticed_at, status.lapses_at) == (
        "node-a", "spot-interruption", NOW + 120, NOW, NOW + 420,
    )  # fmt: skip
    assert status.drain is not None
    assert (status.drain.uid, status.drain.phase) == ("d", "migrating")
    env.interruption = replace(env.interruption, generation=2)
    assert [event.type for event in env.run(1).events] == ["NodeInterrupted"]


@pytest.mark.parametrize(("rule", "reason", "closed"), [("cordon", "Cordoned", True), ("ignore", "Ignored", False)])
def test_pool_can_cordon_on_or_ignore_rebalance_recommendations(rule: str, reason: str, closed: bool):
    env = interrupted(kind="rebalance")
    env.rule = rule
    assert drains_of(env.run()) == ()
    assert (env.ready[:2], [row.by for row in env.rows]) == (("True", reason), ["interruption/node-a"] * closed)
    spot = interrupted()
    spot.rule = rule
    assert len(drains_of(spot.run())) == 1


def test_a_job_has_left_only_when_its_old_instance_has_ended():
    env = interrupted(deadline=rfc3339(NOW + 120))
    env.here = (WEB,)
    env.job(WEB)
    env.run()
    env.here, env.living = (), frozenset({env.jobs[WEB].uid})
    env.job(WEB, node="node-b")
    env.run()
    assert env.ready == ("False", "Draining", "1 job left on node-a")
    env.living = frozenset()
    env.run()
    assert env.ready == ("True", "Moved", "no jobs remain on node-a: 1 job moved")


@pytest.mark.req("F288")
def test_moved_and_lost_jobs_are_counted_separately():
    env = interrupted(deadline=rfc3339(NOW + 120))
    env.here = (WEB, API)
    env.job(WEB)
    env.job(API)
    env.run()
    assert env.run().requeue_after == 5
    assert env.ready == ("False", "Draining", "2 jobs left on node-a")
    env.here = (API,)
    env.job(WEB, node="node-b")
    env.run()
    assert env.ready == ("False", "Draining", "1 job left on node-a, 1 job moved")
    env.job(API, phase="stopping", restarts=Restarts(reclaimed=1))
    env.run()
    assert env.ready == ("False", "Draining", "1 job left on node-a, 1 job moved")
    env.here = ()
    env.job(API, phase="pending", node=None, restarts=Restarts(reclaimed=1))
    assert env.run().requeue_after == 5
    env.drain = a_drain(phase="done")
    assert env.run().requeue_after == 420
    assert env.ready == ("True", "Moved", "no jobs remain on node-a: 1 job moved, 1 job evicted")
    status = env.interruption.status
    assert (status.moved_jobs, status.lost_jobs, status.jobs) == (("ch/primary/web",), ("ch/primary/api",), ())


def test_jobs_on_a_lost_node_count_as_lost_until_it_returns():
    env = interrupted()
    env.here = (WEB,)
    env.job(WEB)
    env.run()
    env.phase("lost")
    assert env.run().requeue_after is None
    assert env.ready == ("True", "NodeGone", "node-a is gone: 1 job lost")
    env.phase("running")
    env.run()
    assert env.ready == ("False", "Draining", "1 job left on node-a")


def lapsing() -> Stage:
    env = interrupted(deadline=rfc3339(NOW + 120))
    env.run()
    env.drain = a_drain(phase="done")
    env.run()
    env.rows.append(NoSchedule(reason="draining", by="drain/node-a", since=NOW))
    return env


def test_notice_lapses_and_cancels_its_drain_if_the_machine_is_not_reclaimed():
    env = lapsing()
    env.heard = NOW + 419
    assert env.run(419.5).requeue_after == 0.5
    decision = env.run(0.5)
    assert drains_of(decision) == (
        CancelDrain("node-a", "interruption/node-a: the machine was not reclaimed, so its node is schedulable again"),
    )
    assert (env.rows, labels_of(decision)) == ([], (Label(Ref("node", "node-a"), "interruption", None),))
    assert (env.ready[:2], env.interruption.status.outcome) == (("True", "Lapsed"), "lapsed")
    again = env.run(1)
    assert (drains_of(again), again.events, labels_of(again), again.requeue_after) == ((), (), (), None)


def test_lapse_also_cancels_the_drain_of_a_second_notice():
    env = lapsing()
    env.interruption = replace(env.interruption, generation=2)
    env.run()
    env.drain = a_drain("second")
    env.run()
    env.heard = NOW + 419
    assert len(drains_of(env.run(420))) == 1


def test_changing_a_lapsed_interruption_reactivates_it():
    env = lapsing()
    env.heard = NOW + 419
    env.run(420)
    assert not env.interruption.is_active
    env.interruption = replace(env.interruption, generation=2, spec=InterruptionSpec(node="node-a"))
    assert env.interruption.is_active
    decision = env.run(1)
    assert (len(drains_of(decision)), len(labels_of(decision)), len(decision.events)) == (1, 1, 1)


@pytest.mark.parametrize("fields", [{"heard": NOW + 100}, {"heard": NOW + 200, "started": NOW + 300}])
def test_notice_does_not_lapse_without_a_heartbeat_after_its_deadline(fields: dict[str, float]):
    """This also holds after server downtime: the server must receive a heartbeat from the agent first."""
    env = lapsing()
    for name, value in fields.items():
        setattr(env, name, value)
    assert env.run(420).requeue_after == 5
    assert env.interruption.status.outcome is None
    env.phase("lost")
    assert env.run(5).requeue_after is None


def test_unrelated_drain_outlives_the_notice():
    before = interrupted(deadline=rfc3339(NOW + 120))
    before.drain = a_drain("earlier")
    before.run()
    after = lapsing()
    after.drain = a_drain("later")
    for env in (before, after):
        env.heard = NOW + 419
        assert drains_of(env.run(420)) == ()
        assert env.interruption.status.outcome == "lapsed"
        assert [row.by for row in env.rows] == ["drain/node-a"] * (env is after)


@pytest.mark.req("F294")
def test_a_withdrawn_interruption_frees_its_node_and_leaves_later_drains():
    env = lapsing()
    withdrawn = env.interruption.status.model_copy(update={"outcome": "withdrawn"})
    env.interruption = replace(env.interruption, status=withdrawn)
    decision = env.run()
    assert (drains_of(decision), blocks_of(decision)) == ((), (Unblock("node-a", "draining", "interruption/node-a"),))
    assert (env.ready[:2], decision.finalizers) == (("True", "Withdrawn"), ())


def test_deleting_an_interruption_cancels_its_drain():
    env = lapsing()
    env.interruption = replace(env.interruption, deletion_timestamp=NOW)
    decision = env.run()
    assert (len(drains_of(decision)), env.rows, decision.finalizers) == (1, [], ())


def test_an_interruption_ends_with_its_node():
    env = interrupted()
    env.run()
    env.node = None
    env.run()
    assert (env.ready[:2], env.interruption.status.outcome) == (("True", "NodeGone"), "nodeGone")
