"""Jobs on a cloud instance that is shutting down, or that its provider has ended without a notice."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet import drains, interruptions
from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.records.effect_kinds import CHECK_MACHINE
from rmctl.store import effects, events, resources
from tests.simulation.model.cloud import Odds
from tests.support.builders import POOL, a_job_entry
from tests.support.cloud_fleet import JOB, CloudAgent, CloudFleet, cloud_fleet
from tests.support.cloud_sites import OCI_NOT_AUTHORIZED
from tests.support.cloud_stage import Clouds

SHUTDOWN_SECONDS = 30
both = pytest.mark.parametrize("stage", ["aws", "oci"], indirect=True)


@pytest.fixture
def stage(request: pytest.FixtureRequest, tmp_path: Path, clouds: Clouds) -> Iterator[CloudFleet]:
    with cloud_fleet(tmp_path, clouds, getattr(request, "param", "oci")) as instance:
        instance.cloud.odds = Odds(shutdown_seconds=SHUTDOWN_SECONDS)
        yield instance


def start(stage: CloudFleet, on_disconnect: str) -> CloudAgent:
    """Run a job that is slow to stop and may not be restarted, and return its agent."""
    job = a_job_entry(onDisconnect=on_disconnect, requirements={"maxRestartsPerHour": 0})
    stage.deploy(stage.tier("spot"), job=job)
    stage.run(10, stage.is_running)
    (agent,) = stage.all_agents.values()
    agent.stops = False
    return agent


def evict(stage: CloudFleet, agent: CloudAgent, timeout_ms: int = 0) -> None:
    stage.store.write(lambda tx: drains.request(tx, agent.name, {"timeoutMs": timeout_ms, "force": True}))
    stage.settle()


def starts(stage: CloudFleet) -> int:
    return sum(row.started_at is not None for agent in stage.all_agents.values() for row in agent.instances.values())


def outcome(stage: CloudFleet) -> tuple[str, str, int]:
    status = stage.get(JOB).status
    return status.phase, status.last_exit.cause, status.restarts.last_hour


def checks(stage: CloudFleet) -> list[str]:
    with stage.store.read() as tx:
        return [effect.state for effect in effects.list_all(tx) if effect.kind == CHECK_MACHINE]


@pytest.mark.parametrize(
    ("stage", "on_disconnect"), [("aws", "stop"), ("oci", "hold"), ("oci", "replace")], indirect=["stage"]
)
def test_an_evicted_job_waits_while_its_agent_is_connected(stage: CloudFleet, on_disconnect: str) -> None:
    agent = start(stage, on_disconnect)
    evict(stage, agent)
    stage.run(SHUTDOWN_SECONDS - 5)
    assert (agent.machine.ended, starts(stage), stage.get(JOB).status.phase) == (True, 1, "stopping")
    stage.run(15, stage.is_running)
    assert (outcome(stage), stage.get(Ref("node", agent.name))) == (("running", "evicted", 0), None)


def test_a_job_that_is_evicted_while_its_target_boots_is_neither_stuck_nor_moved(stage: CloudFleet) -> None:
    agent = start(stage, "stop")
    stage.boots = lambda _machine: False
    evict(stage, agent, timeout_ms=5000)
    stage.run(15)
    drain = stage.get(Ref("drain", agent.name))
    with stage.store.read() as tx:
        messages = [event.message for event in events.list_for(tx, drain.ref, limit=2)]
    (job,) = drain.status.jobs
    assert messages == ["drain completed", f"drain is finishing: {job.job_id} evicted"]
    assert job.reason == "was evicted; it will restart elsewhere without penalty"


def test_a_connected_agent_keeps_its_job_even_if_the_instance_is_reported_as_terminated(stage: CloudFleet) -> None:
    agent = start(stage, "hold")
    evict(stage, agent)
    agent.outlives_instance = True
    stage.run(3 * SHUTDOWN_SECONDS)
    stage.audit.settle()
    stage.run(5)
    assert (stage.cloud.is_off(agent.machine), starts(stage)) == (True, 1)


@both
@pytest.mark.parametrize("on_disconnect", ["stop", "hold"])
def test_a_job_waits_for_the_end_of_a_shutdown_that_stops_the_agent_first(
    stage: CloudFleet, on_disconnect: str
) -> None:
    agent = start(stage, on_disconnect)
    evict(stage, agent)
    stage.disconnect(agent.name)
    stage.run(SHUTDOWN_SECONDS - 5)
    assert starts(stage) == 1
    report = stage.why(Ref("node", agent.name))
    assert "is shutting down; waiting for its provider" in report.headline
    assert "node lost" not in stage.text(Ref("node", agent.name)) + stage.text(JOB)
    stage.run(15, stage.is_running)
    assert outcome(stage) == ("running", "evicted", 0)


@pytest.mark.parametrize("cause", ["forced drain", "spot notice"])
def test_a_job_that_is_still_stopping_at_a_deadline_does_not_run_twice(stage: CloudFleet, cause: str) -> None:
    agent = start(stage, "stop")
    if cause == "forced drain":
        evict(stage, agent, timeout_ms=15_000)
    else:
        notice = {"deadline": rfc3339(stage.clock.time + 45)}
        stage.store.write(lambda tx: interruptions.record(tx, agent.name, notice))
    stage.run(20, lambda: agent.machine.ended)
    stage.run(SHUTDOWN_SECONDS - 5)
    assert starts(stage) == 1
    stage.run(15, lambda: stage.is_running() and stage.get(JOB).status.node != agent.name)


@pytest.mark.parametrize("on_disconnect", ["hold", "replace"])
def test_a_server_restart_during_the_shutdown_does_not_release_the_job(stage: CloudFleet, on_disconnect: str) -> None:
    bystander = Ref("bundle", "other", "default")
    agent = start(stage, on_disconnect)
    other = {"pool": POOL.name, "jobs": [a_job_entry(exclusive=True)]}
    stage.store.write(lambda tx: resources.create(tx, bystander, other))
    stage.run(10, lambda: starts(stage) == 2)
    evict(stage, agent)
    stage.restart_without_agents()
    for connected in reversed(list(stage.all_agents.values())):
        stage.connect(connected)
        stage.run(3, step=1)
    stage.run(10)
    assert (len(stage.cloud.instances), stage.get(JOB).status.phase) == (2, "stopping")
    stage.run(SHUTDOWN_SECONDS, stage.is_running)


@pytest.mark.parametrize(
    ("stage", "on_disconnect", "shutdown_seconds", "within"),
    [("aws", "replace", 0, 25), ("oci", "hold", 0, 25), ("aws", "stop", 300, 70), ("oci", "replace", 300, 70)],
    indirect=["stage"],
)
def test_an_instance_that_is_reclaimed_without_a_notice_is_not_charged_to_the_job(
    stage: CloudFleet, on_disconnect: str, shutdown_seconds: int, within: int
) -> None:
    agent = start(stage, on_disconnect)
    stage.cloud.end(agent.machine.id, "RECLAIMED", shutdown_seconds=shutdown_seconds)
    stage.disconnect(agent.name)
    stage.run(within, lambda: starts(stage) == 2)
    assert (outcome(stage), stage.get(Ref("node", agent.name))) == (("running", "reclaimed", 0), None)
    assert [reclaim.node for reclaim in stage.get(POOL).status.reclaims] == [agent.name]


@pytest.mark.parametrize("stage", ["aws"], indirect=True)
def test_an_instance_that_was_powered_off_from_within_counts_against_the_job(stage: CloudFleet) -> None:
    agent = start(stage, "hold")
    stage.site.state_reasons[None] = "Client.InstanceInitiatedShutdown"
    stage.cloud.end(agent.machine.id)
    stage.run(25, lambda: not stage.nodes())
    assert outcome(stage)[:2] == ("dropped", "nodeLost")


def test_a_silent_instance_that_is_running_keeps_its_job_and_is_polled_until_it_returns(stage: CloudFleet) -> None:
    agent = start(stage, "hold")
    stage.disconnect(agent.name)
    stage.run(100, step=20)
    assert (checks(stage), starts(stage)) == (["pending"], 1)
    stage.connect(agent)
    stage.run(5, lambda: checks(stage) == ["rejected"])
    assert stage.is_running()


def test_an_instance_that_the_server_may_not_see_does_not_count_as_ended(stage: CloudFleet) -> None:
    agent = start(stage, "hold")
    stage.site.errors[""] = OCI_NOT_AUTHORIZED
    stage.disconnect(agent.name)
    stage.run(2 * SETTLE_SECONDS, step=100)
    assert (checks(stage), stage.get(JOB).status.node) == (["pending"], agent.name)


def lose(stage: CloudFleet, job: dict[str, object], **tier: object) -> CloudAgent:
    """Run the job, and cut off its agent until its node is lost."""
    stage.deploy(stage.tier("spot", **tier), job=job)
    stage.run(10, stage.is_running)
    (agent,) = stage.all_agents.values()
    stage.disconnect(agent.name)
    stage.run(100, step=20)
    return agent


def test_a_lost_instance_makes_way_for_its_replacement_at_the_node_limit(stage: CloudFleet) -> None:
    agent = lose(stage, a_job_entry(), maxNodes=1)
    node = Ref("node", agent.name)
    due = int(stage.get(node).status.lost_at + 3600)
    assert f"will be terminated at {rfc3339(due)} unless it returns" in stage.why(node).headline
    stage.run(3500, step=1750)
    assert not agent.machine.ended
    stage.run(300, lambda: starts(stage) == 2, step=50)
    assert agent.machine.ended


def test_a_lost_instance_is_kept_for_a_job_that_holds(stage: CloudFleet) -> None:
    agent = lose(stage, a_job_entry(onDisconnect="hold"), maxNodes=1)
    stage.run(4000, step=1000)
    assert not agent.machine.ended
    assert "is kept for its jobs with `onDisconnect: hold`" in stage.why(Ref("node", agent.name)).headline


def test_a_stopped_instance_is_reported_until_it_is_started_again(stage: CloudFleet) -> None:
    agent = start(stage, "hold")
    node = Ref("node", agent.name)
    agent.machine.stopped = True
    stage.disconnect(agent.name)
    for phase, seconds in (("silent", 30), ("lost", 60)):
        stage.run(seconds, step=10)
        status = stage.get(node).status
        assert status.phase == phase
        assert f"was stopped at its provider: start {status.provider_id} there" in stage.why(node).headline
    agent.machine.stopped = False
    stage.run(120, lambda: "has stopped sending heartbeats" in stage.why(node).headline, step=30)
