"""Every provider of machines launches at most one machine for an effect, whatever answers are lost."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.machine_requests import terminate_effect
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS
from rmctl.resources.records.effect import Effect
from rmctl.store import effects, events
from tests.simulation.cloud import Fault, Odds
from tests.support.cloud_stage import FLEET, Clouds, Stage, clouds_in, join_token, staged

PROVIDERS = ("simulated", "aws", "oci")


@pytest.fixture(scope="module")
def clouds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clouds]:
    with clouds_in(tmp_path_factory.mktemp("clouds")) as made:
        yield made


@pytest.fixture(params=PROVIDERS)
def stage(request: pytest.FixtureRequest, tmp_path: Path, clouds: Clouds) -> Iterator[Stage]:
    with staged(request.param, tmp_path, clouds) as made:
        yield made


def test_a_machine_is_launched_found_and_terminated(stage: Stage) -> None:
    stage.launch()
    run = stage.finish()
    (machine,) = stage.driver.list_all(stage.region)
    assert (run.state, run.external_ref) == ("applied", machine.provider_id)
    assert (machine.node, machine.effect, machine.state) == ("m1", run.id, "running")
    stage.order(terminate_effect(stage.provider, 1, "m1", machine.provider_id))
    assert stage.finish("terminate/1").state == "applied"
    assert ([one.state for one in stage.driver.list_all(stage.region)], stage.world.standing) == (["ended"], [])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("happens", ["no", "now", "late"])
def test_a_lost_answer_never_makes_a_second_machine(stage: Stage, happens: Any, restarts: bool) -> None:
    """The connection drops, or the provider reports an internal error."""
    if stage.site is not None:
        stage.site.drops = restarts
    stage.world.odds = Odds(lag_seconds=30.0)
    stage.world.faults["launch"].extend([Fault("UNKNOWN", happens)] * 2)
    stage.launch()
    stage.attempt()
    assert stage.found().state == "indeterminate"
    if restarts:
        stage.restart()
    run = stage.finish()
    stage.clock.time += 2 * SETTLE_SECONDS
    (made,) = stage.world.standing
    assert (run.state, run.external_ref, len(stage.world.made)) == ("applied", f"{stage.region}/{made.id}", 1)


def test_a_retry_sends_the_same_bytes(stage: Stage) -> None:
    """With another token or other user data the provider would take it for another request."""
    stage.world.faults["launch"].extend([Fault("UNKNOWN"), Fault("THROTTLED"), Fault("UNKNOWN")])
    stage.launch()
    stage.attempt()
    stage.restart()
    assert stage.finish().state == "applied"
    assert stage.world.calls["launch"] == 4
    if stage.site is not None:
        assert len({body for action, body in stage.site.requests if action in ("RunInstances", "POST instances")}) == 1


@pytest.mark.parametrize("code", ["NO_CAPACITY", "QUOTA", "CREDENTIALS"])
def test_a_refused_launch_is_final_and_names_its_code(stage: Stage, code: Any) -> None:
    stage.world.faults["launch"].append(Fault(code))
    stage.launch()
    stage.attempt()
    run = stage.found()
    assert (run.state, run.code, run.attempts, stage.world.made) == ("rejected", code, 1, {})


def test_a_refusal_counts_only_when_no_earlier_call_can_succeed(stage: Stage) -> None:
    """The first call is carried out after the second one was refused."""
    stage.world.faults["launch"].extend([Fault("UNKNOWN", "late"), Fault("NO_CAPACITY")])
    stage.launch()
    stage.attempt()
    stage.clock.time = stage.found().available_at
    stage.attempt()
    assert (stage.found().state, stage.found().code) == ("indeterminate", "NO_CAPACITY")
    assert (stage.finish().state, len(stage.world.made)) == ("applied", 1)


def test_a_refusal_after_a_lost_call_that_had_no_effect_is_final_in_the_end(stage: Stage) -> None:
    stage.world.faults["launch"].extend([Fault("UNKNOWN"), Fault("NO_CAPACITY")])
    stage.launch()
    began = stage.clock.time
    run = stage.finish()
    assert (run.state, run.code, stage.world.calls["launch"], stage.world.made) == ("rejected", "NO_CAPACITY", 2, {})
    assert SETTLE_SECONDS <= stage.clock.time - began <= SETTLE_SECONDS + 30


@pytest.mark.parametrize("happens", ["now", "late"])
def test_a_node_that_is_deleted_during_its_launch_learns_of_its_machine(stage: Stage, happens: Any) -> None:
    stage.world.odds = Odds(lag_seconds=60.0)
    stage.world.faults["launch"].append(Fault("UNKNOWN", happens))
    stage.launch()
    stage.attempt()
    stage.delete_node()
    assert (stage.finish().state, len(stage.world.standing), stage.world.calls["launch"]) == ("applied", 1, 1)


def test_a_deleted_node_waits_until_no_machine_can_appear(stage: Stage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN"))
    stage.launch()
    stage.attempt()
    stage.delete_node()
    began = stage.clock.time
    run = stage.finish()
    assert (run.state, run.code, stage.world.made) == ("rejected", "cancelled", {})
    assert stage.clock.time - began >= SETTLE_SECONDS


def test_a_list_that_fails_proves_nothing(stage: Stage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    stage.delete_node()
    stage.clock.time += 2 * SETTLE_SECONDS
    stage.world.faults["list"].append(Fault("UNKNOWN"))
    stage.attempt()
    assert stage.found().state == "indeterminate"
    assert stage.finish().state == "applied"
    stage.world.faults["list"].append(Fault("THROTTLED"))
    with pytest.raises(CallFailed):
        stage.driver.list_all(stage.region)


def test_a_machine_that_ended_before_it_was_found_is_a_refusal(stage: Stage) -> None:
    """Capacity may turn out to be missing after the launch."""
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    (made,) = stage.world.made
    stage.world.end(made, "NO_CAPACITY")
    run = stage.finish()
    assert (run.state, run.code, len(stage.world.made)) == ("rejected", "NO_CAPACITY", 1)
    (listed,) = stage.driver.list_all(stage.region)
    assert (listed.state, listed.reason) == ("ended", "NO_CAPACITY")


def test_a_launch_that_is_repeated_after_its_machine_has_ended_launches_no_other_one(stage: Stage) -> None:
    stage.world.odds = Odds(lag_seconds=1e9)  # it is never listed, so that only the token tells
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    (made,) = stage.world.made
    stage.world.end(made)
    run = stage.finish()
    assert (run.state, run.code, len(stage.world.made)) == (
        "rejected",
        "EXPIRED" if stage.kind == "oci" else "TERMINATED",
        1,
    )


def test_a_token_that_belongs_to_another_request_is_looked_into_first(stage: Stage) -> None:
    stage.world.faults["launch"].append(Fault("MISMATCH"))
    stage.launch()
    stage.attempt()
    assert stage.found().state == "indeterminate"
    run = stage.finish()
    assert (run.state, run.code, stage.world.calls["launch"]) == ("rejected", "EXPIRED", 1)


def test_a_launch_too_old_for_its_token_is_never_sent_again(stage: Stage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN"))
    stage.launch()
    stage.attempt()
    stage.clock.time += 24 * 3600.0
    stage.restart()
    run = stage.finish()
    assert (run.state, run.code, stage.world.calls["launch"]) == ("rejected", "EXPIRED", 1)


def test_a_region_that_limits_calls_is_left_alone_for_a_while(stage: Stage) -> None:
    stage.world.faults["launch"].extend([Fault("THROTTLED")] * 3)
    stage.launch(1)
    stage.launch(2)
    stage.attempt()
    assert ({stage.found("run/1").state, stage.found("run/2").state}, stage.world.calls["launch"]) == ({"pending"}, 1)
    assert stage.finish("run/1").state == stage.finish("run/2").state == "applied"
    assert len(stage.world.made) == 2


@pytest.mark.parametrize("happens", ["no", "now", "late"])
def test_a_termination_is_repeated_until_it_is_certain(stage: Stage, happens: Any) -> None:
    stage.launch()
    machine = stage.finish().external_ref or ""
    stage.world.faults["terminate"].extend([Fault("UNKNOWN", happens), Fault("CREDENTIALS"), Fault("THROTTLED")])
    stage.order(terminate_effect(stage.provider, 1, "m1", machine))
    assert (stage.finish("terminate/1").state, stage.world.standing) == ("applied", [])
    stage.order(terminate_effect(stage.provider, 2, "m1", machine))
    assert stage.finish("terminate/2").state == "applied"


def test_a_new_machine_that_is_not_known_yet_is_terminated_all_the_same(stage: Stage) -> None:
    stage.world.odds = Odds(lag_seconds=60.0)
    stage.launch()
    stage.order(terminate_effect(stage.provider, 1, "m1", stage.finish().external_ref or ""))
    assert (stage.finish("terminate/1").state, stage.world.standing) == ("applied", [])


def test_a_machine_that_does_not_exist_counts_as_ended_after_a_while(stage: Stage) -> None:
    stage.order(terminate_effect(stage.provider, 1, "m1", f"{stage.region}/i-0123456789abcdef0"))
    began = stage.clock.time
    assert stage.finish("terminate/1").state == "applied"
    assert stage.clock.time - began >= SETTLE_SECONDS


@pytest.mark.parametrize("named", [False, True])
def test_an_order_of_the_released_kind_ends_the_machines_of_its_node(stage: Stage, named: bool) -> None:
    """Without an id it ends those that the node has launched, and no others."""
    stage.launch()
    machine = stage.finish().external_ref if named else None
    if not named:
        stage.finish()
    stage.order(Effect("Terminate", "terminate/1", stage.provider, {"providerId": machine, "node": "m1"}, target="m1"))
    assert (stage.finish("terminate/1").state, stage.world.standing) == ("applied", [])


@pytest.mark.parametrize("stage", ["simulated", "aws"], indirect=True)
def test_a_protected_machine_is_terminated_once_its_protection_is_lifted(stage: Stage) -> None:
    stage.launch()
    machine = stage.finish().external_ref or ""
    stage.world.standing[0].protected = True
    stage.order(terminate_effect(stage.provider, 1, "m1", machine))
    delays = []
    for _ in range(8):
        stage.attempt()
        end = stage.found("terminate/1")
        delays.append(end.available_at - stage.clock.time)
        stage.clock.time = end.available_at
    assert (end.state, end.code, delays) == ("pending", "PROTECTED", [5, 10, 20, 40, 80, 160, 300, 300])
    stage.world.standing[0].protected = False
    assert (stage.finish("terminate/1").state, stage.world.standing) == ("applied", [])


def test_a_list_has_every_page_and_only_this_fleet(stage: Stage) -> None:
    stage.restart(page=5)
    for number in range(1, 13):
        stage.launch(number)
    stage.attempt()
    others = stage.driver_of("another-fleet", page=5)
    assert others.list_all(stage.region) == ()
    listed = stage.driver.list_all(stage.region)
    assert {one.effect for one in listed} == {stage.found(f"run/{number}").id for number in range(1, 13)}
    assert len(listed) == 12


def test_tags_of_users_are_kept_and_replace_none_of_ours(stage: Stage) -> None:
    stage.launch(tags={"team": "video", "rmctl:effect": "another", "rmctl:fleet": "another"})
    run = stage.finish()
    (made,) = stage.world.standing
    own = {"rmctl:effect": run.id, "rmctl:fleet": FLEET, "rmctl:node": "m1", "rmctl:pool": "local"}
    assert made.tags == {"Name": "m1", "team": "video", "rmctl:tier": "cloud", **own}


def test_the_join_token_is_sent_and_is_in_no_record(stage: Stage) -> None:
    stage.launch()
    run = stage.finish()
    (made,) = stage.world.standing
    sent = made.request.user_data
    if stage.site is not None:
        stored = json.loads(sent)
        coded = stored["UserData"] if stage.kind == "aws" else stored["metadata"]["user_data"]
        sent = base64.b64decode(coded).decode()
    assert sent == f"#!/bin/sh\n: {join_token(run.id)}\n"
    with stage.store.read() as tx:
        kept = repr([effects.list_of(tx, stage.node.uid), events.list_for(tx, uid=stage.node.uid)])
    assert join_token(run.id) not in kept
