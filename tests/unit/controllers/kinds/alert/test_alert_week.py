"""A week on the real controllers: a default alert ignores routine work, and reports each outage once and in time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import pytest

from rmctl.controllers.fleet.drains import reopen
from rmctl.resources.canonical_json import Document
from rmctl.store import resources
from tests.support.alerted_fleet import ALERT, DAY, DEAD, MINUTE, NODES, AlertedFleet, service
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of

SLOW_STEP_SECONDS = 60
SMALL = {"requiredCapacity": 0.25}
BATCH = {"timeLimitSeconds": DAY, "requirements": {"requiredCapacity": 3}}
STORAGE = {"image": "db:1", "container": {"volumes": {"/data": "data"}}}
DATABASE = a_bundle(a_job_entry(**STORAGE, requirements=SMALL), network="private", volumes=["data"])


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[AlertedFleet]:
    fleet = AlertedFleet(tmp_path)
    fleet.apply("bundle/shop", service(count=3, requirements=SMALL))
    fleet.apply("bundle/api", service(count=2, pool="cloud", requirements={"requiredCapacity": 2}))
    fleet.apply("app/site", {})
    fleet.run(4 * MINUTE)
    yield fleet
    fleet.store.close()


# Routine work


def deploy(fleet: AlertedFleet) -> None:
    fleet.apply("bundle/shop", service(2, count=3, requirements=SMALL))
    fleet.run(5 * MINUTE)


def deploy_slowly(fleet: AlertedFleet) -> None:
    """The rollout takes longer than any delay, but never stops making progress."""
    fleet.apply("bundle/shop", service(2, count=6, requirements=SMALL))
    fleet.run(MINUTE)
    fleet.startup_seconds = 4 * MINUTE
    fleet.apply("bundle/shop", service(3, count=6, requirements=SMALL))
    fleet.run(20 * MINUTE, 30)
    assert fleet.condition("bundle/shop")[0] == "RollingOut"
    fleet.startup_seconds = 20
    fleet.run(5 * MINUTE, 30)


def launch_and_retire(fleet: AlertedFleet) -> None:
    fleet.apply("bundle/new", service(pool="cloud"))
    fleet.run(4 * MINUTE)
    assert fleet.condition("bundle/new")[0] == "AllRunning"
    fleet.delete("bundle/new")


def reboot(fleet: AlertedFleet) -> None:
    node = fleet.node_of("shop")
    fleet.apply(f"drain/{node}", {"node": node})
    fleet.run(4 * MINUTE)
    agent = fleet.switch_off(node)
    fleet.run(10 * MINUTE, 20)
    assert fleet.condition(f"node/{node}")[0] == "Lost"
    fleet.reconnect(agent)
    fleet.write(lambda tx: reopen(tx, node, "uncordoned"))
    fleet.run(MINUTE)
    assert fleet.condition(f"node/{node}", "Schedulable")[0] == "Open"


def reclaim_spot(fleet: AlertedFleet) -> None:
    fleet.reclaim(fleet.node_of("api"))
    fleet.run(6 * MINUTE)


def queue_jobs(fleet: AlertedFleet) -> None:
    """The last job starts after an hour in the queue, during which it was not ready."""
    names = [f"train-{number}" for number in range(len(NODES) + 1)]
    for name in names:
        fleet.apply(f"bundle/{name}", a_bundle(a_job_entry(**BATCH)))
    fleet.run(MINUTE)
    fleet.run(60 * MINUTE, 5 * MINUTE)
    assert "Queued" in {fleet.condition(f"job/{name}/primary/web")[0] for name in names}
    for _ in range(2):
        for name in names:
            if fleet.get(f"job/{name}/primary/web").status.phase == "running":
                fleet.exit(f"job/{name}/primary/web", 0)
        fleet.run(MINUTE)


def fail_to_fetch(fleet: AlertedFleet) -> None:
    fleet.apply("app/site", {"fault": "unready"})
    fleet.run(5 * MINUTE, 30)
    fleet.apply("app/site", {"fault": ""})


def pause_briefly(fleet: AlertedFleet) -> None:
    fleet.pause("bundle/shop")
    fleet.run(10 * MINUTE, 30)
    fleet.pause("bundle/shop", is_paused=False)


ROUTINE = (deploy, launch_and_retire, reboot, reclaim_spot, queue_jobs, fail_to_fetch, pause_briefly, deploy_slowly)


# Outages. Each returns its repair.

Repair = Callable[[], object]


def lose_a_node(fleet: AlertedFleet) -> Repair:
    """It takes down a database, whose volume and job then wait for a person, and a replica of the shop."""
    fleet.apply("bundle/db", DATABASE)
    fleet.run(MINUTE)
    agent = fleet.switch_off(fleet.node_of("db"))
    return lambda: fleet.reconnect(agent)


def never_come_up(fleet: AlertedFleet) -> Repair:
    fleet.hung.add("report")
    fleet.apply("bundle/report", service(requirements=SMALL))
    return lambda: fleet.delete("bundle/report")


def forget_a_drained_node(fleet: AlertedFleet) -> Repair:
    fleet.join("n4")
    fleet.apply("drain/n4", {"node": "n4"})
    fleet.run(MINUTE)
    agent = fleet.switch_off("n4")
    return lambda: fleet.reconnect(agent)


def release_a_bad_version(fleet: AlertedFleet) -> Repair:
    fleet.apply("bundle/blog", service(count=2, requirements=SMALL))
    fleet.run(2 * MINUTE)
    fleet.hung.add("blog")
    fleet.apply("bundle/blog", service(2, count=2, requirements=SMALL))
    return lambda: fleet.delete("bundle/blog")


def forget_a_pause(fleet: AlertedFleet) -> Repair:
    fleet.pause("bundle/shop")
    return lambda: fleet.pause("bundle/shop", is_paused=False)


def with_fault(fault: str) -> Callable[[AlertedFleet], Repair]:
    def inject(fleet: AlertedFleet) -> Repair:
        fleet.apply("app/site", {"fault": fault})
        return lambda: fleet.apply("app/site", {"fault": ""})

    return inject


def block_a_deletion(fleet: AlertedFleet) -> Repair:
    fleet.apply("app/old", {"fault": "lingers"})
    fleet.run(10)
    fleet.delete("app/old")
    return lambda: fleet.write(lambda tx: resources.drop_finalizers(tx, resources.get(tx, ref_of("app/old"))))


def add_a_dead_destination(fleet: AlertedFleet) -> Repair:
    ref, spec = ALERT._replace(name="team"), {"to": [{"mail": DEAD}]}
    fleet.write(lambda tx: resources.create(tx, ref, spec))
    return lambda: fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, ref)))


def leave_a_pool_empty(fleet: AlertedFleet) -> Repair:
    fleet.apply("pool/lab", {"tiers": [{"name": "own", "kind": "local-servers", "scaleOut": "fixed"}]})
    return lambda: fleet.delete("pool/lab")


class Outage(NamedTuple):
    inject: Callable[[AlertedFleet], Repair]
    reported: str
    minutes: int


OUTAGES = (
    Outage(lose_a_node, "bundle/db NoCopyRunning", 2),
    Outage(never_come_up, "job/report/primary/web Starting", 16),
    Outage(forget_a_drained_node, "node/n4 Lost", 16),
    Outage(release_a_bad_version, "bundle/blog RolloutFailed", 16),
    Outage(forget_a_pause, "bundle/shop Paused", 16),
    Outage(with_fault("raises"), "app/site ReconcileFailed", 16),
    Outage(with_fault("unready"), "app/site FetchFailed", 16),
    Outage(block_a_deletion, "app/old Deleting", 16),
    Outage(add_a_dead_destination, "alert/team Undeliverable", 16),
    Outage(leave_a_pool_empty, "pool/lab NoNodes", 6),
)


def suffer(fleet: AlertedFleet, outage: Outage) -> None:
    """The outage lasts 40 minutes, by which time every effect of it has outlasted its own delay."""
    repair, began_at = outage.inject(fleet), fleet.clock.time
    fleet.run(2 * MINUTE)
    fleet.run(15 * MINUTE, 30)
    fleet.run(23 * MINUTE, SLOW_STEP_SECONDS)
    assert len(fleet.messages) == 1, [(each.at - began_at, each.problems, each.text) for each in fleet.messages]
    assert outage.reported in fleet.messages[0].problems
    assert fleet.messages[0].at - began_at <= outage.minutes * MINUTE
    repair()
    fleet.run(MINUTE)
    fleet.run(12 * MINUTE, SLOW_STEP_SECONDS)
    assert [message.text.partition("\n")[0] for message in fleet.messages[1:]] == ["Resolved:"], fleet.messages[1:]
    fleet.messages.clear()


def live_a_week(fleet: AlertedFleet, outages: tuple[Outage, ...]) -> None:
    ends_at = fleet.clock.time + 7 * DAY
    for work, outage in zip_longest(ROUTINE, outages):
        if work is not None:
            work(fleet)
            fleet.run(20 * MINUTE, 2 * MINUTE)
            assert fleet.messages == [], work.__name__
        if outage is not None:
            suffer(fleet, outage)
        fleet.run(DAY / 2, DAY / 4)
    fleet.run(ends_at - fleet.clock.time, (ends_at - fleet.clock.time) / 4)
    assert fleet.messages == []


def test_an_ordinary_week_sends_nothing(fleet: AlertedFleet) -> None:
    live_a_week(fleet, ())


def test_each_of_ten_outages_in_that_week_is_one_message_within_its_delay(fleet: AlertedFleet) -> None:
    live_a_week(fleet, OUTAGES)


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param(service(), id="sole replica"),
        pytest.param(service(onDisconnect="hold"), id="held"),
        pytest.param(a_bundle(a_job_entry(**BATCH)), id="finite run"),
        pytest.param(DATABASE | {"jobs": [a_job_entry(**STORAGE, requirements={"essential": False})]}, id="volume"),
        pytest.param(service() | {"resiliencePolicy": {"sameNode": "forbid"}}, id="backup replica"),
    ],
)
def test_a_lost_node_is_one_message(fleet: AlertedFleet, spec: Document) -> None:
    fleet.apply("bundle/victim", spec)
    fleet.run(MINUTE)
    node = fleet.node_of("victim")
    fleet.switch_off(node)
    fleet.run(3 * MINUTE)
    fleet.run(40 * MINUTE, 2 * MINUTE)
    reports = [message for message in fleet.messages if message.problems]
    assert len(reports) == 1, reports
    assert f"node/{node} Lost" in reports[0].problems


def test_a_probe_that_fails_again_after_two_minutes_is_reported_again(fleet: AlertedFleet) -> None:
    fleet.apply("bundle/site", service())
    fleet.run(MINUTE)
    status = fleet.get("job/site/primary/web").status
    for outages in (1, 2):
        fleet.agents[status.node].report(status.instance_id, ready=False)
        fleet.run(100)
        assert [message.problems for message in fleet.messages] == [["bundle/site NoCopyRunning"]] * outages
        fleet.agents[status.node].report(status.instance_id, ready=True)
        fleet.run(120)
