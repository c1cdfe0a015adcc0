"""Every machine provider launches at most one instance per effect, no matter which responses are lost."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.cloud.provider_requests import terminate_effect
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS
from rmctl.resources.records.effect import Effect
from rmctl.store import effects, events
from tests.simulation.model.cloud import Fault, Odds
from tests.support.cloud_stage import FLEET, Clouds, CloudStage, cloud_stage, join_token

PROVIDERS = ("simulated", "aws", "oci")


@pytest.fixture(params=PROVIDERS)
def stage(request: pytest.FixtureRequest, tmp_path: Path, clouds: Clouds) -> Iterator[CloudStage]:
    with cloud_stage(request.param, tmp_path, clouds) as stage:
        yield stage


def test_an_instance_is_launched_listed_and_terminated(stage: CloudStage) -> None:
    stage.world.odds = Odds(shutdown_seconds=10)
    stage.launch()
    run = stage.finish()
    (machine,) = stage.driver.list_all(stage.region)
    assert (run.state, run.external_ref) == ("applied", machine.provider_id)
    assert (machine.node, machine.effect, machine.state) == ("m1", run.id, "running")
    stage.record_effect(terminate_effect(stage.provider, 1, "m1", machine.provider_id))
    assert stage.finish("terminate/1").state == "applied"
    assert ([listed.state for listed in stage.driver.list_all(stage.region)], stage.world.live_instances) == (
        ["ending"],
        [],
    )
    stage.clock.time += 10
    assert [listed.state for listed in stage.driver.list_all(stage.region)] == ["ended"]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("happens", ["no", "now", "late"])
def test_a_lost_response_never_launches_a_second_instance(stage: CloudStage, happens: Any, restarts: bool) -> None:
    """The connection drops, or the provider reports an internal error."""
    if stage.site is not None:
        stage.site.drops = restarts
    stage.world.odds = Odds(lag_seconds=30.0)
    stage.world.faults["launch"].extend([Fault("UNKNOWN", happens)] * 2)
    stage.launch()
    stage.attempt()
    assert stage.get_effect().state == "indeterminate"
    if restarts:
        stage.restart()
    run = stage.finish()
    stage.clock.time += 2 * SETTLE_SECONDS
    (instance,) = stage.world.live_instances
    assert (run.state, run.external_ref, len(stage.world.instances)) == ("applied", f"{stage.region}/{instance.id}", 1)


def test_a_retry_sends_the_same_bytes(stage: CloudStage) -> None:
    """With a different token or user data, the provider would treat the retry as a new request."""
    stage.world.faults["launch"].extend([Fault("UNKNOWN"), Fault("THROTTLED"), Fault("UNKNOWN")])
    stage.launch()
    stage.attempt()
    stage.restart()
    assert stage.finish().state == "applied"
    assert stage.world.calls["launch"] == 4
    if stage.site is not None:
        assert len({body for action, body in stage.site.requests if action in ("RunInstances", "POST instances")}) == 1


@pytest.mark.parametrize("code", ["NO_CAPACITY", "QUOTA", "CREDENTIALS"])
def test_a_rejected_launch_is_final_and_records_its_code(stage: CloudStage, code: Any) -> None:
    stage.world.faults["launch"].append(Fault(code))
    stage.launch()
    stage.attempt()
    run = stage.get_effect()
    assert (run.state, run.code, run.attempts, stage.world.instances) == ("rejected", code, 1, {})


def test_a_rejection_is_final_only_when_no_earlier_call_can_succeed(stage: CloudStage) -> None:
    """The first call takes effect after the second has been rejected."""
    stage.world.faults["launch"].extend([Fault("UNKNOWN", "late"), Fault("NO_CAPACITY")])
    stage.launch()
    stage.attempt()
    stage.clock.time = stage.get_effect().available_at
    stage.attempt()
    assert (stage.get_effect().state, stage.get_effect().code) == ("indeterminate", "NO_CAPACITY")
    assert (stage.finish().state, len(stage.world.instances)) == ("applied", 1)


def test_a_rejection_after_a_lost_call_with_no_effect_eventually_becomes_final(stage: CloudStage) -> None:
    stage.world.faults["launch"].extend([Fault("UNKNOWN"), Fault("NO_CAPACITY")])
    stage.launch()
    start = stage.clock.time
    run = stage.finish()
    assert (run.state, run.code, stage.world.calls["launch"], stage.world.instances) == (
        "rejected",
        "NO_CAPACITY",
        2,
        {},
    )
    assert SETTLE_SECONDS <= stage.clock.time - start <= SETTLE_SECONDS + 30


@pytest.mark.parametrize("happens", ["now", "late"])
def test_a_node_deleted_during_its_launch_still_records_its_instance(stage: CloudStage, happens: Any) -> None:
    stage.world.odds = Odds(lag_seconds=60.0)
    stage.world.faults["launch"].append(Fault("UNKNOWN", happens))
    stage.launch()
    stage.attempt()
    stage.delete_node()
    assert (stage.finish().state, len(stage.world.live_instances), stage.world.calls["launch"]) == ("applied", 1, 1)


def test_a_deleted_node_waits_until_no_instance_can_appear(stage: CloudStage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN"))
    stage.launch()
    stage.attempt()
    stage.delete_node()
    start = stage.clock.time
    run = stage.finish()
    assert (run.state, run.code, stage.world.instances) == ("rejected", "cancelled", {})
    assert stage.clock.time - start >= SETTLE_SECONDS


def test_a_failed_list_leaves_the_launch_indeterminate(stage: CloudStage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    stage.delete_node()
    stage.clock.time += 2 * SETTLE_SECONDS
    stage.world.faults["list"].append(Fault("UNKNOWN"))
    stage.attempt()
    assert stage.get_effect().state == "indeterminate"
    assert stage.finish().state == "applied"
    stage.world.faults["list"].append(Fault("THROTTLED"))
    with pytest.raises(CallFailed):
        stage.driver.list_all(stage.region)


def test_an_instance_terminated_before_discovery_counts_as_a_rejected_launch(stage: CloudStage) -> None:
    """A provider can report insufficient capacity after it has accepted the launch."""
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    (instance_id,) = stage.world.instances
    stage.world.end(instance_id, "NO_CAPACITY")
    run = stage.finish()
    assert (run.state, run.code, len(stage.world.instances)) == ("rejected", "NO_CAPACITY", 1)
    (listed,) = stage.driver.list_all(stage.region)
    assert (listed.state, listed.reason) == ("ended", "NO_CAPACITY")


def test_a_retry_after_the_instance_was_terminated_does_not_launch_another(stage: CloudStage) -> None:
    stage.world.odds = Odds(lag_seconds=1e9)  # never listed, so only the token prevents a duplicate
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    (instance_id,) = stage.world.instances
    stage.world.end(instance_id)
    run = stage.finish()
    assert (run.state, run.code, len(stage.world.instances)) == (
        "rejected",
        "EXPIRED" if stage.kind == "oci" else "TERMINATED",
        1,
    )


def test_a_token_mismatch_is_indeterminate_before_it_is_rejected(stage: CloudStage) -> None:
    stage.world.faults["launch"].append(Fault("MISMATCH"))
    stage.launch()
    stage.attempt()
    assert stage.get_effect().state == "indeterminate"
    run = stage.finish()
    assert (run.state, run.code, stage.world.calls["launch"]) == ("rejected", "EXPIRED", 1)


def test_a_launch_with_an_expired_token_is_never_resent(stage: CloudStage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN"))
    stage.launch()
    stage.attempt()
    stage.clock.time += 24 * 3600.0
    stage.restart()
    run = stage.finish()
    assert (run.state, run.code, stage.world.calls["launch"]) == ("rejected", "EXPIRED", 1)


def test_the_driver_backs_off_from_a_throttled_region(stage: CloudStage) -> None:
    stage.world.faults["launch"].extend([Fault("THROTTLED")] * 3)
    stage.launch(1)
    stage.launch(2)
    stage.attempt()
    assert ({stage.get_effect("run/1").state, stage.get_effect("run/2").state}, stage.world.calls["launch"]) == (
        {"pending"},
        1,
    )
    assert stage.finish("run/1").state == stage.finish("run/2").state == "applied"
    assert len(stage.world.instances) == 2


@pytest.mark.parametrize("happens", ["no", "now", "late"])
def test_a_termination_is_retried_until_it_is_confirmed(stage: CloudStage, happens: Any) -> None:
    stage.launch()
    machine = stage.finish().external_ref or ""
    stage.world.faults["terminate"].extend([Fault("UNKNOWN", happens), Fault("CREDENTIALS"), Fault("THROTTLED")])
    stage.record_effect(terminate_effect(stage.provider, 1, "m1", machine))
    assert (stage.finish("terminate/1").state, stage.world.live_instances) == ("applied", [])
    stage.record_effect(terminate_effect(stage.provider, 2, "m1", machine))
    assert stage.finish("terminate/2").state == "applied"


def test_a_new_instance_that_is_not_visible_yet_is_still_terminated(stage: CloudStage) -> None:
    stage.world.odds = Odds(lag_seconds=60.0)
    stage.launch()
    stage.record_effect(terminate_effect(stage.provider, 1, "m1", stage.finish().external_ref or ""))
    assert (stage.finish("terminate/1").state, stage.world.live_instances) == ("applied", [])


def test_a_nonexistent_instance_counts_as_terminated_after_the_settle_time(stage: CloudStage) -> None:
    stage.record_effect(terminate_effect(stage.provider, 1, "m1", f"{stage.region}/i-0123456789abcdef0"))
    start = stage.clock.time
    assert stage.finish("terminate/1").state == "applied"
    assert stage.clock.time - start >= SETTLE_SECONDS


@pytest.mark.parametrize("named", [False, True])
def test_a_legacy_terminate_effect_terminates_its_nodes_instances(stage: CloudStage, named: bool) -> None:
    """Without a provider ID, it terminates only the instances that were launched for the node."""
    stage.launch()
    machine = stage.finish().external_ref if named else None
    if not named:
        stage.finish()
    stage.record_effect(
        Effect("Terminate", "terminate/1", stage.provider, {"providerId": machine, "node": "m1"}, target="m1")
    )
    assert (stage.finish("terminate/1").state, stage.world.live_instances) == ("applied", [])


@pytest.mark.parametrize("stage", ["simulated", "aws"], indirect=True)
def test_a_protected_instance_is_terminated_once_its_protection_is_lifted(stage: CloudStage) -> None:
    stage.launch()
    machine = stage.finish().external_ref or ""
    stage.world.live_instances[0].protected = True
    stage.record_effect(terminate_effect(stage.provider, 1, "m1", machine))
    delays = []
    for _ in range(8):
        stage.attempt()
        termination = stage.get_effect("terminate/1")
        delays.append(termination.available_at - stage.clock.time)
        stage.clock.time = termination.available_at
    assert (termination.state, termination.code, delays) == ("pending", "PROTECTED", [5, 10, 20, 40, 80, 160, 300, 300])
    stage.world.live_instances[0].protected = False
    assert (stage.finish("terminate/1").state, stage.world.live_instances) == ("applied", [])


def test_a_list_includes_every_page_and_only_this_fleet(stage: CloudStage) -> None:
    stage.restart(page=5)
    for number in range(1, 13):
        stage.launch(number)
    stage.attempt()
    others = stage.driver_of("another-fleet", page=5)
    assert others.list_all(stage.region) == ()
    listed = stage.driver.list_all(stage.region)
    assert {machine.effect for machine in listed} == {stage.get_effect(f"run/{number}").id for number in range(1, 13)}
    assert len(listed) == 12


def test_user_tags_are_applied_but_cannot_override_system_tags(stage: CloudStage) -> None:
    stage.launch(tags={"team": "video", "rmctl:effect": "another", "rmctl:fleet": "another"})
    run = stage.finish()
    (instance,) = stage.world.live_instances
    system_tags = {"rmctl:effect": run.id, "rmctl:fleet": FLEET, "rmctl:node": "m1", "rmctl:pool": "local"}
    assert instance.tags == {"Name": "m1", "team": "video", "rmctl:tier": "cloud", **system_tags}


def test_the_join_token_is_sent_but_never_stored(stage: CloudStage) -> None:
    stage.launch()
    run = stage.finish()
    (instance,) = stage.world.live_instances
    sent = instance.request.user_data
    if stage.site is not None:
        stored = json.loads(sent)
        encoded = stored["UserData"] if stage.kind == "aws" else stored["metadata"]["user_data"]
        sent = base64.b64decode(encoded).decode()
    assert sent == f"#!/bin/sh\n: {join_token(run.id)}\n"
    with stage.store.read() as tx:
        records = repr([effects.list_of(tx, stage.node.uid), events.list_for(tx, uid=stage.node.uid)])
    assert join_token(run.id) not in records
