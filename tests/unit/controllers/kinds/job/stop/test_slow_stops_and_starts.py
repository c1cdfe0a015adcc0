"""Jobs that take minutes to stop or to become ready: no timeout takes that for a failure, and `why` has the limit."""

from __future__ import annotations

import pytest

from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.instants import utc_time
from rmctl.resources.records.effect import PROBE_INCONCLUSIVE, Applied, Deferred
from rmctl.store.auth import secrets
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import Agent

BUNDLE, WORKER = "bundle/shop", "job/shop/primary/worker"


@pytest.fixture
def fleet(tmp_path, clouds, monkeypatch):
    """A job that has been signalled keeps running until `finish`."""
    execute = Agent.execute

    def slowly(agent, command):
        if not isinstance(command, StopJob):
            return execute(agent, command)
        agent.report(command.instance, state="stopping")
        return Applied(command.instance)

    monkeypatch.setattr(Agent, "execute", slowly)
    with array_fleet(tmp_path, clouds) as instance:
        instance.apply("pool/local", a_pool())
        instance.join("n1", vcpu=8)
        yield instance


def deploy(fleet, version, **fields):
    fleet.apply(BUNDLE, a_bundle(jobs=[a_job_entry("worker", env={"V": version}, **fields)]))
    fleet.advance(3)


def finish(fleet):
    agent = fleet.agents["n1"]
    for instance in [each for each in agent.instances.values() if each.state == "stopping"]:
        agent.report(instance.id, state="exited", code=0, cause="stopped")
    fleet.advance(3)


def rollout(fleet):
    return fleet.get(BUNDLE).status.rollout


def rows(fleet, section):
    return [row for each in fleet.why(WORKER).sections if each.id == section for row in each.rows]


def test_a_long_grace_period_neither_halts_a_rollout_nor_ends_the_permit(fleet):
    for version in "12":
        deploy(fleet, version, stopGraceSeconds=900)
    fleet.advance(880, step=20)
    assert (rollout(fleet).halt, fleet.get(WORKER).status.disruption is not None) == (None, True)
    finish(fleet)
    fleet.advance(5)  # the watch
    assert (rollout(fleet).is_active, fleet.condition(WORKER)[0]) == (False, "Running")


def test_a_stop_that_never_ends_still_halts_the_rollout(fleet):
    for version in "12":
        deploy(fleet, version, stopGraceSeconds=100)
    fleet.advance(700, step=20)
    assert rollout(fleet).halt.reason == "TimedOut"


def test_why_has_the_grace_period_that_a_stopping_instance_started_with(fleet):
    deploy(fleet, "1", stopGraceSeconds=900)
    assert rows(fleet, "deadline") == []
    deploy(fleet, "2", stopGraceSeconds=5)
    assert rows(fleet, "deadline") == ["is killed if it has not exited 15m after its stop signal (stopGraceSeconds)"]


@pytest.mark.parametrize(("probe", "seconds"), [({}, 60), ({"graceSeconds": 300}, 300)])
def test_why_says_when_a_starting_job_fails(fleet, probe, seconds):
    fleet.becomes_ready = False
    fleet.probe_result = Deferred("the new probe is failing too", 60, PROBE_INCONCLUSIVE)
    deploy(fleet, "1", readiness={"exec": ["true"], **probe})
    deploy(fleet, "1", readiness={"exec": ["true"], "graceSeconds": 7})  # takes effect at the next start
    deadline = utc_time(fleet.get(WORKER).status.started_at + seconds)
    assert rows(fleet, "deadline") == [f"fails if it is not ready by {deadline} (readiness.graceSeconds)"]


def test_a_job_that_is_already_restarting_is_not_told_to_restart_for_a_secret(fleet):
    key = ("default", "db", "word")
    for version in "12":
        fleet.secrets[key] = version
        fleet.write(lambda tx, version=version: secrets.put(tx, *key, f"digest-{version}"))
        fleet.advance(1)
        deploy(fleet, version, secretEnv={"WORD": {"secret": "db", "key": "word"}})
    advice = "bundle/shop has an unfinished rollout, which may leave jobs with the old value. Check it first"
    assert rows(fleet, "old-secrets")[1:] == [f"{advice}: rmctl why bundle/shop"]
