"""A condition or `why` suggests a command only while the server would accept it."""

from __future__ import annotations

import pytest

from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.uncordoning import uncordon
from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.resources.records.copies import CopyRef
from rmctl.resources.records.effect import Deferred
from rmctl.store import events, resources
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.copies import FakeCopy
from tests.support.disruptions import protect, variants
from tests.support.elastic_fleet import ref_of
from tests.support.shop_bundle import DB, SHOP, WEB, declare_lost, service
from tests.support.shop_volume import DATA, PG, YEARLY, run, shop_with_data

pytestmark = pytest.mark.slow


def reconnect(fleet, agent):
    fleet.agents[agent.name] = agent
    fleet.restart_agent(agent.name)


def time_out_a_drain(fleet):
    fleet.write(lambda tx: drains.request(tx, "a", {"timeoutMs": 2000, "whenEmpty": "keep"}))
    fleet.advance(5)


def test_a_drain_that_has_timed_out_notices_that_its_node_is_back(fleet):
    fleet.apply(SHOP, a_bundle(a_job_entry("web")))
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(20, step=5)
    time_out_a_drain(fleet)
    assert "rmctl node lost a" in fleet.condition("drain/a", "Stalled")[1]
    reconnect(fleet, agent)
    fleet.advance(1)
    assert "rmctl node lost a" not in fleet.condition("drain/a", "Stalled")[1]


@pytest.mark.parametrize(("seconds", "phase"), [(20, "silent"), (600, "lost")])
def test_a_drain_that_has_timed_out_offers_force_only_while_its_node_responds(fleet, seconds, phase):
    fleet.apply(SHOP, a_bundle(a_job_entry("web", onDisconnect="hold")))
    protect(fleet, WEB)
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(seconds, step=20)
    time_out_a_drain(fleet)
    assert fleet.get("node/a").status.phase == phase
    advice = "Run `rmctl drain a --keep-node` to retry, or `rmctl uncordon a` to make the node schedulable"
    assert fleet.condition("drain/a", "Stalled")[1].endswith(advice)
    reconnect(fleet, agent)
    fleet.advance(1)
    assert "`--force --reason TEXT`" in fleet.condition("drain/a", "Stalled")[1]


def force_a_drain_of_a_disconnected_node(fleet, seconds, entry):
    """Return the node's agent, once the drain has evicted the protected job."""
    fleet.apply(SHOP, a_bundle(a_job_entry("web", onDisconnect="hold", **entry)))
    protect(fleet, WEB)
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(seconds, step=20)
    fleet.write(lambda tx: drains.request(tx, "a", {"force": True, "reason": "fire", "timeoutMs": 2000}))
    fleet.advance(5)
    return agent


@variants(("seconds", "entry"), (20, {"runToCompletion": True}), (20, {}), (600, {}))
def test_a_forced_drain_says_that_it_is_waiting_for_an_unresponsive_node(fleet, seconds, entry):
    force_a_drain_of_a_disconnected_node(fleet, seconds, entry)
    assert fleet.condition("drain/a")[1] == (
        "is evicting the remaining jobs on a, which is not responding: "
        "waiting for it to return, or for `rmctl node lost a`"
    )
    declare_lost(fleet, "a")
    fleet.advance(3)
    assert fleet.condition("drain/a")[0] == "Done"


@variants(("seconds", "entry"), (20, {}), (600, {}), (20, {"runToCompletion": True, "requeue": True}))
def test_an_uncordon_does_not_claim_to_spare_a_job_that_has_been_evicted(fleet, seconds, entry):
    agent = force_a_drain_of_a_disconnected_node(fleet, seconds, entry)
    evicted = fleet.get(WEB).status.instance_id
    response = fleet.store.write(lambda tx: uncordon(tx, "a", WriteOptions("test"), "ana", abort_moves=False))
    assert [job["message"] for job in response["jobs"]] == ["has already been told to stop, which cannot be undone"]
    reconnect(fleet, agent)
    assert not agent.instances[evicted].alive


def test_an_uncordon_spares_a_run_whose_eviction_was_waiting_for_its_node(fleet):
    agent = force_a_drain_of_a_disconnected_node(fleet, 20, {"runToCompletion": True})
    response = fleet.store.write(lambda tx: uncordon(tx, "a", WriteOptions("test"), "ana", abort_moves=False))
    assert [job["message"] for job in response["jobs"]] == ["stays on a"]
    reconnect(fleet, agent)
    assert [instance.alive for instance in agent.instances.values()] == [True]


def test_forcing_is_not_the_first_advice_for_the_last_ready_job(fleet):
    fleet.join("b")
    fleet.apply(SHOP, a_bundle(a_job_entry("web", count=2)))
    fleet.exit(f"{WEB}-2", 1)
    fleet.write(lambda tx: drains.request(tx, "a", {}))
    assert [job.obstacle for job in fleet.get("drain/a").status.jobs] == ["LastReady"]
    assert fleet.why("drain/a").steps == (
        "rmctl why bundle/shop",
        "rmctl uncordon a",
        "rmctl drain a --force --reason TEXT   # causes downtime",
    )


def test_a_drain_that_has_timed_out_notices_that_a_protection_has_ended(fleet):
    fleet.apply(SHOP, a_bundle(a_job_entry("web"), a_job_entry("db")))
    protect(fleet, WEB, 20)
    time_out_a_drain(fleet)
    assert "--clear" in fleet.condition("drain/a", "Stalled")[1]
    fleet.advance(40, step=5)
    assert "--clear" not in fleet.condition("drain/a", "Stalled")[1]
    assert [job.obstacle for job in fleet.get("drain/a").status.jobs] == [None, "NoFit"]


@variants("action", "move", "backup")
def test_an_aborted_migration_suggests_no_other_while_the_volume_is_busy(fleet, action):
    shop_with_data(fleet)
    fleet.apply(PG, {"backup": YEARLY})
    spec, labels = {"job": "shop/primary/db", "abort": {"reason": "no"}}, {JOB_UID_LABEL: fleet.get(DB).uid}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/m"), spec, labels=labels))
    fleet.advance(3)
    assert fleet.why("migration/m").steps[-1] == "rmctl migrate shop/primary/db"
    fleet.copy_result = lambda *_: Deferred("copying", 60)
    run(fleet, action)
    assert fleet.why("migration/m").steps[-1] == "rmctl why volume/shop/primary/pg_data"


def request_migration(fleet, name, job):
    spec, labels = {"job": job.removeprefix("job/")}, {JOB_UID_LABEL: fleet.get(job).uid}
    fleet.write(lambda tx: resources.create(tx, ref_of(f"migration/{name}"), spec, labels=labels))


def abort_a_move_to_a_disconnected_node(fleet):
    """Return the job, whose next migration cannot begin before the new instance has stopped, and that node's agent."""
    job = f"{WEB}-2"
    fleet.apply(SHOP, a_bundle(a_job_entry("web", count=2, migrationStrategy="overlap")))
    fleet.join("b")
    agent, fleet.becomes_ready = fleet.agents["b"], False
    request_migration(fleet, "first", job)
    fleet.disconnect("b")
    fleet.apply("migration/first", {**fleet.get("migration/first").document, "abort": {"reason": "no"}})
    assert fleet.get(job).status.move.phase == "aborted"
    return job, agent


def test_no_migration_is_suggested_while_another_is_waiting_to_begin(fleet):
    job, _ = abort_a_move_to_a_disconnected_node(fleet)
    request_migration(fleet, "second", job)
    assert fleet.why("migration/first").steps[-1] == "rmctl why migration/second"
    assert "rmctl migrate" not in fleet.condition(SHOP, "ResilienceDegraded")[1]


def test_a_bundle_suggests_a_migration_again_once_an_aborted_move_is_cleaned_up(fleet):
    _, agent = abort_a_move_to_a_disconnected_node(fleet)
    assert "rmctl migrate" not in fleet.condition(SHOP, "ResilienceDegraded")[1]
    reconnect(fleet, agent)
    fleet.advance(2)
    assert "rmctl migrate shop/primary/web-2" in fleet.condition(SHOP, "ResilienceDegraded")[1]


def test_an_adoption_is_suggested_only_once_the_current_copy_can_be_closed(fleet):
    shop_with_data(fleet)
    unknown, agent = CopyRef("rmctl-1", "default", "shop.primary.pg_data", "0000000000100000"), fleet.agents["a"]
    fleet.agents["b"].copies.by_name[unknown.name] = FakeCopy(unknown, "current", True, DATA)
    fleet.agents["b"].report_copies()
    fleet.advance(1)
    advice = fleet.condition(PG)[1]
    assert "rmctl volume adopt" in advice
    fleet.disconnect("a")
    fleet.advance(20, step=5)
    assert fleet.condition(PG)[1].endswith("; a has to reconnect first")
    fleet.advance(60, step=5)
    assert "run `rmctl node lost a`, then run `rmctl volume adopt" in fleet.condition(PG)[1]
    reconnect(fleet, agent)
    fleet.advance(1)
    assert fleet.condition(PG)[1] == advice
    with fleet.store.read() as tx:
        messages = [event.message for event in events.list_for(tx, uid=fleet.get(DB).uid, limit=100)]
    (stopping,) = (message for message in messages if message.startswith("is stopping: volume/"))
    assert stopping.endswith("see `rmctl why volume/shop/primary/pg_data`")


def test_no_restart_is_suggested_while_a_crash_looping_job_is_running_to_completion(fleet):
    fleet.apply(SHOP, a_bundle(a_job_entry("web", runToCompletion=True)))
    for _ in range(2):
        fleet.exit(WEB, 1)
        fleet.wait(lambda: fleet.get(WEB).status.phase == "running", 60)
    assert fleet.why(WEB).steps == ("rmctl logs shop/primary/web --previous", "rmctl logs shop/primary/web -f")


@pytest.mark.parametrize("essential", [True, False])
def test_a_failed_bundle_that_has_reached_its_end_suggests_a_later_one(fleet, essential):
    entry = a_job_entry("web", requirements={"essential": essential, "maxRestartsPerHour": 0})
    fleet.apply(SHOP, a_bundle(entry, endDateTime=rfc3339(int(fleet.clock.time) + 10)))
    fleet.exit(WEB, 1)
    fleet.advance(2)
    assert "--failed" in fleet.condition(SHOP, "Stalled")[1]
    fleet.advance(15)
    assert fleet.condition(SHOP, "Stalled")[1].endswith("To run it again, set a later endDateTime")
    assert [step for name in (SHOP, WEB) for step in fleet.why(name).steps if "restart" in step] == []


def test_a_bundle_makes_the_move_of_a_job_with_data_depend_on_its_volumes(fleet):
    fleet.apply(SHOP, a_bundle(service("db", "pg_data", count=2)))
    fleet.advance(2)
    message = fleet.condition(SHOP, "ResilienceDegraded")[1]
    assert message.endswith("migrate shop/primary/db-2 once its volumes are idle")
