"""When a stop begins, when its SIGTERM follows, and which jobs a rebalance recommendation spares."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.fleet import drains, interruptions
from rmctl.controllers.providers.agent_commands import Command, SignalJob, StopJob
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.records.effect import Applied, ApplyResult
from rmctl.store import resources
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import FIXED, SMALL, Agent, ElasticFleet, a_tier, ref_of

WARNING = {"signal": "USR1", "seconds": 40}
RUN = {"timeLimitSeconds": 36000, "requeue": True}


@dataclass
class Stage:
    """A fleet whose jobs ignore both signals, and so use all of their time."""

    fleet: ElasticFleet
    began: float = 0.0
    signals: dict[str, dict[str, float]] = field(default_factory=dict)
    """By job, when it got its warning and SIGTERM, in seconds since `began`."""
    exits: dict[str, tuple[Agent, float]] = field(default_factory=dict)

    def receive(self, agent: Agent, command: StopJob | SignalJob) -> None:
        (start,) = (start for start in agent.starts if start.instance == command.instance)
        now = self.fleet.clock.time - self.began
        times = self.signals.setdefault(start.spec.job_name, {})
        if isinstance(command, SignalJob) or command.warn_seconds is not None:
            assert "warning" not in times
            times["warning"] = now
        if isinstance(command, StopJob):
            due = now + (command.warn_seconds or 0.0)
            times["sigterm"] = min(times.get("sigterm", due), due)
            grace = start.spec.stop_grace_seconds if command.grace_seconds is None else command.grace_seconds
            self.exits[command.instance] = (agent, self.began + times["sigterm"] + grace)
            agent.report(command.instance, state="stopping")

    def advance(self, seconds: int, step: int = 1) -> None:
        for _ in range(0, seconds, step):
            for instance, (agent, at) in list(self.exits.items()):
                if at <= self.fleet.clock.time:
                    agent.report(instance, state="exited", code=0, cause="stopped")
                    del self.exits[instance]
            self.fleet.advance(step, step)

    def deploy(self, *entries: dict[str, Any]) -> None:
        jobs = [{"command": ["x"], **entry} for entry in entries]
        self.fleet.apply("bundle/b", {"pool": "local", "jobs": jobs, "persistentVolumes": False})
        self.fleet.wait(self.fleet.is_running, 60)
        self.fleet.advance(1)
        self.began = self.fleet.clock.time

    def job(self, name: str) -> Any:
        return self.fleet.get(f"job/b/primary/{name}").status

    def interrupt(self, node: str, seconds: float | None = None, kind: str = "spot-interruption") -> None:
        deadline = {} if seconds is None else {"deadline": rfc3339(self.fleet.clock.time + seconds)}
        self.fleet.write(lambda tx: interruptions.record(tx, node, {"kind": kind, **deadline}))

    def force(self, node: str, seconds: int) -> None:
        self.fleet.write(
            lambda tx: drains.request(tx, node, {"force": True, "reason": "x", "timeoutMs": seconds * 1000})
        )

    def protect(self, name: str, seconds: float) -> None:
        until = {PROTECTED_UNTIL: rfc3339(self.fleet.clock.time + seconds)}
        self.fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations=until))


def staged(fleet: ElasticFleet, monkeypatch: pytest.MonkeyPatch) -> Stage:
    stage, execute = Stage(fleet), Agent.execute

    def slowly(agent: Agent, command: Command) -> ApplyResult:
        if not isinstance(command, StopJob | SignalJob):
            return execute(agent, command)
        stage.receive(agent, command)
        return Applied(command.instance)

    monkeypatch.setattr(Agent, "execute", slowly)
    return stage


@pytest.fixture
def stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stage]:
    fleet = ElasticFleet(tmp_path, None)
    fleet.apply("pool/local", {"tiers": [FIXED]})
    fleet.join("a", vcpu=8)
    yield staged(fleet, monkeypatch)
    fleet.store.close()


@pytest.fixture
def cloud(tmp_path: Path, clouds: Clouds, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stage]:
    fleet = ElasticFleet(tmp_path, clouds)
    shape = SMALL | {"totalCapacity": 8, "totalCores": 8}
    fleet.apply("pool/local", {"tiers": [a_tier(launchMode="spot", candidateInstanceTypes=[shape], maxNodes=1)]})
    yield staged(fleet, monkeypatch)
    fleet.store.close()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"warning": WARNING}, {"warning": 50, "sigterm": 90}),
        ({"warning": WARNING | {"seconds": 600}}, {"warning": 0, "sigterm": 90}),
        ({"warning": WARNING, "stopGraceSeconds": 60}, {"warning": 20, "sigterm": 60}),
        ({"warning": WARNING, "stopGraceSeconds": 600}, {"warning": 0, "sigterm": 0}),
        ({"stopGraceSeconds": 100}, {"sigterm": 20}),
    ],
)
def test_a_stop_fits_before_the_reclaim(stage: Stage, fields: dict[str, Any], expected: dict[str, float]) -> None:
    stage.deploy({"jobName": "train", **RUN, **fields})
    stage.fleet.join("b")
    stage.interrupt("a", 120)
    stage.advance(110, step=10)
    assert stage.signals == {"train": expected}
    assert (stage.job("train").phase, stage.fleet.list("migration")) == ("stopping", ())
    assert stage.fleet.get("drain/a").status.timeout_ms == 90_000


@pytest.mark.night
def test_a_forced_drain_allows_a_long_warning_and_a_long_grace_period(stage: Stage) -> None:
    stage.deploy({"jobName": "train", **RUN, "warning": WARNING | {"seconds": 200}, "stopGraceSeconds": 700})
    stage.fleet.join("b")
    stage.force("a", 300)
    stage.advance(100, step=100)
    stage.advance(890, step=10)
    assert (stage.signals, stage.fleet.agents["b"].starts) == ({"train": {"warning": 100, "sigterm": 300}}, [])
    stage.advance(30, step=10)
    assert (stage.job("train").node, stage.fleet.get("drain/a").status.phase) == ("b", "done")


def test_a_job_that_can_move_is_not_evicted_early(stage: Stage) -> None:
    stage.deploy({"jobName": "web", "stopGraceSeconds": 600, "migrationStrategy": "overlap"})
    stage.fleet.join("b")
    stage.interrupt("a", 120)
    stage.advance(2)
    assert (len(stage.fleet.agents["b"].starts), stage.job("web").restarts.reclaimed) == (1, 0)


@pytest.mark.parametrize("cause", ["move", "overlap", "update", "scale"])
def test_a_planned_stop_begins_with_the_warning(stage: Stage, cause: str) -> None:
    strategy = "overlap" if cause == "overlap" else "stopThenStart"
    web = {"jobName": "web", "command": ["x"], "warning": WARNING, "preemptible": True, "migrationStrategy": strategy}
    stage.deploy(web)
    stage.fleet.join("b")
    if cause in ("move", "overlap"):
        stage.fleet.write(lambda tx: drains.request(tx, "a", {}))
    else:
        stage.fleet.apply("bundle/b", {"jobs": [web | ({"command": ["y"]} if cause == "update" else {"count": 0})]})
    stage.advance(60, step=10)
    assert (stage.signals, [at - stage.began for _, at in stage.exits.values()]) == (
        {"web": {"warning": 0, "sigterm": 40}},
        [70],
    )


def test_an_end_time_is_announced_once(stage: Stage) -> None:
    end = int(stage.fleet.clock.time) + 100
    stage.deploy({"jobName": "train", **RUN, "warning": WARNING})
    stage.fleet.apply("bundle/b", {"endDateTime": rfc3339(end)})
    stage.advance(110)
    assert stage.signals == {"train": {"warning": end - stage.began - 40, "sigterm": end - stage.began}}


def test_a_deletion_sends_no_warning(stage: Stage) -> None:
    stage.deploy({"jobName": "train", **RUN, "warning": WARNING})
    stage.fleet.delete("bundle/b")
    assert stage.signals == {"train": {"sigterm": 0}}


@pytest.mark.parametrize("overtaker", ["evict", "delete"])
def test_every_rank_is_warned_once_and_an_urgent_stop_ends_the_wait(stage: Stage, overtaker: str) -> None:
    stage.fleet.join("b", vcpu=8)
    ranks = {"gang": True, "count": 2, "requirements": {"requiredCapacity": 8}}
    stage.deploy({"jobName": "train", **RUN, **ranks, "warning": WARNING})
    stage.interrupt(stage.job("train-2").node, 120)
    stage.advance(60, step=10)
    assert stage.signals == {name: {"warning": 50, "sigterm": 90} for name in ("train", "train-2")}
    if overtaker == "evict":
        stage.force(stage.job("train-2").node, 0)
    else:
        stage.fleet.delete("bundle/b")
    assert stage.signals == {name: {"warning": 50, "sigterm": 60} for name in ("train", "train-2")}


def test_a_gang_whose_rank_has_crashed_is_not_warned(stage: Stage) -> None:
    stage.deploy({"jobName": "train", **RUN, "gang": True, "count": 2, "warning": WARNING})
    stage.fleet.exit("job/b/primary/train", 1)
    assert stage.signals == {"train-2": {"sigterm": 0}}


@pytest.mark.req("F285", "F289")
def test_a_recommendation_evicts_only_plain_services_and_a_notice_evicts_the_rest(cloud: Stage) -> None:
    data = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}
    cloud.deploy({"jobName": "train", **RUN}, {"jobName": "tv"}, {"jobName": "db", **data}, {"jobName": "web"})
    cloud.protect("job/b/primary/tv", 7200)
    node = cloud.job("web").node
    cloud.interrupt(node, kind="rebalance")
    cloud.advance(660, step=30)
    cloud.advance(3000, step=300)
    assert cloud.signals == {"web": {"sigterm": 300}}
    assert (cloud.fleet.get(f"interruption/{node}").status.outcome, cloud.fleet.is_running()) == ("lapsed", True)

    cloud.interrupt(node, 120)
    cloud.advance(90, step=30)
    assert cloud.signals.keys() == {"web", "train", "tv", "db"}


@pytest.mark.parametrize("seconds", [pytest.param(100, id="during its drain"), pytest.param(400, id="after its drain")])
def test_a_run_keeps_its_instance_until_a_notice_follows_the_recommendation(cloud: Stage, seconds: int) -> None:
    cloud.deploy({"jobName": "train", **RUN}, {"jobName": "web"})
    node = cloud.job("train").node
    cloud.interrupt(node, kind="rebalance")
    cloud.advance(seconds, step=50)
    assert ("train" in cloud.signals, cloud.fleet.get(f"node/{node}").status.terminate) == (False, None)
    cloud.interrupt(node, 120)
    cloud.advance(90, step=30)
    assert cloud.signals["train"] == {"sigterm": seconds + 90}


@pytest.mark.req("F285", "F289")
def test_a_recommendation_empties_and_terminates_an_instance_with_only_plain_services(cloud: Stage) -> None:
    cloud.deploy({"jobName": "web"})
    node = cloud.job("web").node
    cloud.interrupt(node, kind="rebalance")
    cloud.advance(300, step=100)
    assert cloud.signals == {"web": {"sigterm": 300}}
    assert cloud.fleet.get(f"node/{node}").status.terminate.issued_at == cloud.began + 300


def test_a_recommendation_does_not_shorten_an_operators_forced_drain(stage: Stage) -> None:
    stage.deploy({"jobName": "train", **RUN})
    stage.force("a", 500)
    stage.interrupt("a", kind="rebalance")
    stage.advance(500, step=100)
    assert stage.signals == {"train": {"sigterm": 500}}


@pytest.mark.parametrize(("count", "strategy"), [(2, "allAtOnce"), (0, "backupFirst")])
def test_a_protected_job_outlasts_a_lower_count(stage: Stage, count: int, strategy: str) -> None:
    enc = {"jobName": "enc", "command": ["x"], "count": 3}
    stage.deploy(enc)
    stage.protect("job/b/primary/enc-3", 100)
    stage.fleet.apply("bundle/b", {"jobs": [enc | {"count": count}], "update": {"strategy": strategy}})
    stage.advance(90, step=30)
    assert "enc-3" not in stage.signals
    assert "keeps running until the protection ends at" in stage.fleet.condition("bundle/b")[1]
    stage.advance(10, step=10)
    assert stage.signals["enc-3"] == {"sigterm": 100}


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"onDisconnect": "stop"},
        pytest.param({"requirements": {"requiredHostPorts": ["80/tcp"]}}, marks=pytest.mark.night),
    ],
    ids=str,
)
def test_a_renamed_entry_waits_until_the_protected_job_has_stopped(stage: Stage, fields: dict[str, Any]) -> None:
    stage.deploy({"jobName": "old", **fields})
    stage.protect("bundle/b", 1000)
    stage.fleet.apply("bundle/b", {"jobs": [{"jobName": "new", "command": ["x"], **fields}]})
    stage.advance(990, step=330)
    assert (stage.signals, len(stage.fleet.agents["a"].starts)) == ({}, 1)
    stage.advance(30, step=10)
    # As in any rename, a job that may run twice stays until the rollout has watched its successor.
    sigterm, starts = (1000, 1) if fields else (1010, 2)
    assert (stage.signals, len(stage.fleet.agents["a"].starts)) == ({"old": {"sigterm": sigterm}}, starts)
    stage.advance(50, step=10)
    assert (stage.job("new").phase, stage.fleet.condition("bundle/b")[0]) == ("running", "AllRunning")
