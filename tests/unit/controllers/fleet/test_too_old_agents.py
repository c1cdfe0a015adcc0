"""A node whose agent is below `MIN_VERSION`, with all controllers and scripted agents."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.api.agents.messages import Hello, JobDirectory
from rmctl.controllers.providers.agent_commands import ForgetJob, Handover, RunTasks, SetTimeLimit, StopJob
from rmctl.controllers.providers.agent_driver import Connections
from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.resources.records.agent_report import Inventory
from rmctl.resources.records.effect import Deferred
from rmctl.resources.records.task_report import Task, TaskBatch
from rmctl.resources.version import MIN_VERSION
from rmctl.store.auth import node_credentials
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import clouds_in
from tests.support.elastic_fleet import ElasticFleet, a_tier, elastic_fleet
from tests.support.shop_bundle import DB
from tests.support.shop_volume import DATA, PG, YEARLY, mounted, run, shop_with_data

OLD = "0.6.0"
JOB = "job/b/primary/web"
SPARES = {"pool": "local", "targetCount": 1, "shape": {"instanceType": "m5.large", "region": "eu-central-1"}}


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[ElasticFleet]:
    (tmp_path / "clouds").mkdir()
    with clouds_in(tmp_path / "clouds") as clouds, elastic_fleet(tmp_path, clouds) as fleet:
        yield fleet


def run_on_old_agent(fleet: ElasticFleet, **fields: object) -> None:
    fleet.apply("pool/local", a_pool())
    fleet.join("a")
    fleet.apply("bundle/b", a_bundle(a_job_entry(**fields)))
    fleet.restart_agent("a", agent_version=OLD)


def states_on(fleet: ElasticFleet, node: str) -> list[str]:
    return [instance.state for instance in fleet.agents[node].instances.values()]


class Recorder(list):
    deliver = list.append


def test_an_old_agent_gets_what_lets_a_job_leave_but_no_work_and_no_forget() -> None:
    connections, sent = Connections(), Recorder()
    connections.register("a", sent, is_too_old=True)
    leaving = [StopJob("1", "f", "i"), RunTasks("2", "f", (SlotCommand("i"),)), Handover("3", "f", "i", "pause", 1)]
    work = [RunTasks("4", "f", (SlotCommand("i", TaskBatch(1, (Task(0, 1),))),)), SetTimeLimit("5", "f", "i", 1)]
    results = [connections.post("a", command, print) for command in (*leaving, *work)]
    connections.notify("a", ForgetJob("6", "f", "default", "b.primary.web", "u"))
    assert sent == leaving
    assert [type(result) for result in results[3:]] == [Deferred, Deferred]


@pytest.mark.parametrize(("version", "count"), [(OLD, 0), (MIN_VERSION, 1)])
def test_only_a_supported_agent_learns_that_a_job_is_gone(fleet: ElasticFleet, version: str, count: int) -> None:
    fleet.apply("pool/local", a_pool())
    fleet.write(lambda tx: node_credentials.issue_join(tx, "join", "a", pool="local", ttl=60))
    directories = (JobDirectory("default", "gone.primary.db", "u"),)
    inventory = Inventory(2000, 2, agent_version=version)
    welcome = fleet.facts.hello(Hello("a", "boot", inventory, join_token="join", directories=directories))
    assert len(welcome.stale_directories) == count
    assert len(fleet.facts.find_stale_directories("a", directories)) == count


@pytest.mark.parametrize("change", [{"env": {"A": "b"}}, {"timeLimitSeconds": 90_000}])
def test_a_change_waits_for_the_upgrade_and_stops_nothing(fleet: ElasticFleet, change: dict[str, object]) -> None:
    run_on_old_agent(fleet)
    fleet.apply("bundle/b", a_bundle(a_job_entry(**change)))
    fleet.advance(3600, step=600)
    assert (states_on(fleet, "a"), fleet.get(JOB).status.phase) == (["ready"], "running")
    assert fleet.condition("node/a", "Schedulable")[0] == "AgentTooOld"
    assert "old" in str(fleet.why(JOB))

    fleet.restart_agent("a", agent_version=MIN_VERSION)
    fleet.advance(30, step=10)
    status = fleet.get(JOB).status
    assert (status.deferred, status.time_limit_pending) == (None, None)
    assert fleet.condition("node/a")[0] == "Connected"


def test_a_job_leaves_only_when_it_crashes(fleet: ElasticFleet) -> None:
    run_on_old_agent(fleet)
    fleet.join("b")
    fleet.advance(3600, step=600)
    assert (fleet.get(JOB).status.node, fleet.condition(JOB)[0]) == ("a", "Running")
    fleet.exit(JOB, 1)
    fleet.advance(30, step=10)
    assert (fleet.get(JOB).status.node, fleet.condition(JOB)[0]) == ("b", "Running")


@pytest.mark.parametrize("strategy", ["stopThenStart", "overlap"])
def test_a_drain_moves_its_jobs(fleet: ElasticFleet, strategy: str) -> None:
    run_on_old_agent(fleet, migrationStrategy=strategy)
    fleet.join("b")
    fleet.apply("drain/a", {"node": "a"})
    fleet.advance(60, step=5)
    assert (states_on(fleet, "a"), fleet.get(JOB).status.node) == (["exited"], "b")
    assert fleet.get("drain/a").status.phase == "done"


def test_an_array_finishes_its_running_task_and_continues_elsewhere(tmp_path: Path) -> None:
    (tmp_path / "clouds").mkdir()
    with clouds_in(tmp_path / "clouds") as clouds, array_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        fleet.hold_tasks()
        fleet.submit(2, count=1)
        fleet.join("b")
        fleet.restart_agent("a", agent_version=OLD)
        assert fleet.slot_nodes() == ["a"]
        fleet.finish(0)
        fleet.advance(3)
        assert (fleet.slot_nodes(), fleet.starts) == (["b"], {0: 1, 1: 1})


def test_its_volume_stays_in_use_and_says_why_it_is_neither_backed_up_nor_moved(fleet: ElasticFleet) -> None:
    fleet.apply("pool/local", a_pool())
    fleet.join("a")
    shop_with_data(fleet)
    fleet.restart_agent("a", agent_version=OLD)
    fleet.apply(PG, {"backup": {**YEARLY, "stop": True}})
    assert "too old" in run(fleet, "backup").error
    fleet.apply("drain/a", {"node": "a", "moveVolumes": True})
    fleet.advance(60, step=10)
    assert "the agent on a is too old to move volumes" in str(fleet.why("drain/a"))
    assert (states_on(fleet, "a"), mounted(fleet).writes) == (["ready"], DATA)

    fleet.restart_agent("a", agent_version=MIN_VERSION)
    fleet.advance(120, step=10)
    assert (fleet.get(DB).status.node, mounted(fleet).writes) == ("b", DATA)


def test_an_image_with_an_old_agent_is_launched_once_per_job(fleet: ElasticFleet) -> None:
    fleet.boots_version = OLD
    fleet.apply("pool/local", {"tiers": [a_tier()]})
    fleet.apply("bundle/b", a_bundle())
    fleet.advance(30, step=10)
    fleet.advance(4 * 3600, step=600)
    (node,) = fleet.list("node")
    assert (len(fleet.cloud.instances), states_on(fleet, node.name)) == (1, [])
    assert f"the agent on {node.name} is too old" in fleet.condition(JOB)[1]

    fleet.boots_version = MIN_VERSION
    fleet.apply(f"drain/{node.name}", {"node": node.name})
    fleet.wait(fleet.is_running, 120)


def test_an_old_spare_is_not_ready_or_taken_and_is_replaced_once_it_is_drained(fleet: ElasticFleet) -> None:
    fleet.boots_version = OLD
    fleet.apply("pool/local", {"tiers": [a_tier()]})
    fleet.apply("spare-pool/local", SPARES)
    fleet.advance(30, step=10)
    fleet.advance(4 * 3600, step=600)
    (spare,) = fleet.list("node")
    assert (len(fleet.cloud.instances), fleet.get("spare-pool/local").status.ready) == (1, 0)
    assert fleet.condition("spare-pool/local", "Stalled")[0] == "AgentTooOld"

    fleet.boots_version = MIN_VERSION
    fleet.apply("bundle/b", a_bundle(a_job_entry(requirements={"onRuntimeFailure": "preferSpare"})))
    fleet.wait(fleet.is_running, 120)
    assert fleet.get(JOB).status.node != spare.name
    fleet.apply(f"drain/{spare.name}", {"node": spare.name})
    fleet.advance(120, step=10)
    assert fleet.condition("spare-pool/local")[0] == "AtTarget"
    assert spare.name not in fleet.agents
