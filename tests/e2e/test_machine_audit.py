"""The store and the providers of machines are compared both ways, and machines without a node are adopted."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.machine_requests import ENDED_ANNOTATION, MachineRequest, terminate_effect
from rmctl.controllers.providers.machines.audit import MachineAudit
from rmctl.controllers.providers.machines.cloud import tags_of
from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store import effects, resources
from rmctl.store.capacity.capacity_audit import Finding
from tests.simulation.cloud import Fault, Odds
from tests.support.cloud_sites import Reply
from tests.support.cloud_stage import FLEET, Clouds, Stage, clouds_in, staged

LOST_UID = "0a5f3c52-6d0c-4a8e-9d61-3f2b8f0c7a11"
"""That of a node which the store has forgotten."""


@pytest.fixture(scope="module")
def clouds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clouds]:
    with clouds_in(tmp_path_factory.mktemp("clouds")) as made:
        yield made


@pytest.fixture(params=["simulated", "aws", "oci"])
def stage(request: pytest.FixtureRequest, tmp_path: Path, clouds: Clouds) -> Iterator[Stage]:
    with staged(request.param, tmp_path, clouds) as made:
        yield made


def audit(stage: Stage) -> MachineAudit:
    return MachineAudit(stage.store, stage.clock, [stage.driver])


def launched(stage: Stage, *, fleet: str = FLEET, node: str = "m7", uid: str = LOST_UID) -> str:
    """A machine of which this store has no record. Returns its id."""
    request: MachineRequest = stage.request(node=node)
    cloud: Any = stage.driver._cloud
    made = cloud.launch("a-token", request, tags_of(fleet, f"{uid}:run/1", request))
    return str(made.provider_id)


def nodes(stage: Stage) -> dict[str, Resource[Any, Any]]:
    with stage.store.read() as tx:
        return {node.name: node for node in resources.list_all(tx, "node")}


def order_of(stage: Stage, node: Resource[Any, Any]) -> tuple[str, str | None]:
    with stage.store.read() as tx:
        order = effects.find(tx, node.uid, "run/1")
    assert order is not None
    return order.state, order.external_ref


def test_a_machine_that_the_store_has_forgotten_gets_its_node_back(stage: Stage) -> None:
    """Under the name and uid that its agent was started with, so that its join token is valid."""
    machine = launched(stage)
    message = f"{machine} was launched by this server and has no node"
    assert audit(stage).compare() == (Finding("orphan", "m7", message),)
    assert nodes(stage).keys() == {"m1"}
    assert audit(stage).settle() == (Finding("orphan", "m7", f"{message}: adopted as node/m7"),)
    node = nodes(stage)["m7"]
    assert (node.uid, node.spec.pool, node.spec.tier, node.spec.region) == (LOST_UID, "local", "cloud", stage.region)
    assert order_of(stage, node) == ("applied", machine)
    assert audit(stage).settle() == ()
    assert stage.world.calls["terminate"] == 0


def test_a_machine_whose_name_is_taken_gets_another_one(stage: Stage) -> None:
    machine = launched(stage, node="m1")
    (found,) = audit(stage).settle()
    assert found.node.startswith("m1-")
    assert order_of(stage, nodes(stage)[found.node]) == ("applied", machine)
    assert audit(stage).settle() == ()


def test_machines_of_another_fleet_are_named_and_left_alone(stage: Stage) -> None:
    machine = launched(stage, fleet="theirs")
    named = (Finding("foreign", "m7", f"{machine} belongs to another fleet, theirs, and is left alone"),)
    assert audit(stage).compare() == audit(stage).settle() == named
    assert (nodes(stage).keys(), len(stage.world.standing), stage.world.calls["terminate"]) == ({"m1"}, 1, 0)


@pytest.mark.parametrize("listed", [True, False])
def test_a_node_whose_machine_has_ended_by_itself_is_given_up(stage: Stage, listed: bool) -> None:
    """At once if it is listed as ended. Providers forget it after a while."""
    stage.launch()
    machine = stage.finish().external_ref
    assert audit(stage).settle() == ()
    (made,) = stage.world.standing
    stage.world.end(made.id)
    if not listed:
        del stage.world.made[made.id]
        assert audit(stage).settle() == ()
        stage.clock.time += SETTLE_SECONDS
    gone = (Finding("ended", "m1", f"its machine {machine} does not exist any more"),)
    assert audit(stage).compare() == gone
    assert ENDED_ANNOTATION not in nodes(stage)["m1"].annotations
    assert audit(stage).settle() == gone
    assert ENDED_ANNOTATION in nodes(stage)["m1"].annotations
    assert audit(stage).settle() == ()


def test_a_machine_that_is_not_listed_yet_has_not_ended(stage: Stage) -> None:
    stage.world.odds = Odds(lag_seconds=SETTLE_SECONDS)
    stage.launch()
    assert stage.finish().state == "applied"
    assert audit(stage).settle() == ()
    stage.clock.time += SETTLE_SECONDS
    assert audit(stage).settle() == ()


def test_a_launch_whose_outcome_is_unknown_makes_no_difference(stage: Stage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    assert (stage.found().state, len(stage.world.standing)) == ("indeterminate", 1)
    assert audit(stage).settle() == ()


def test_a_provider_that_does_not_answer_changes_nothing(stage: Stage) -> None:
    stage.launch()
    stage.finish()
    stage.clock.time += SETTLE_SECONDS
    stage.world.end(stage.world.standing[0].id)
    launched(stage)
    before = nodes(stage)
    stage.world.faults["list"].append(Fault("UNKNOWN"))
    (found,) = audit(stage).settle()
    assert found.kind == "unlisted"
    assert found.message.startswith(f"{stage.provider} {stage.region}: not compared: ")
    assert nodes(stage) == before


@pytest.mark.parametrize("stage", ["aws", "oci"], indirect=True)
def test_a_region_that_answers_with_a_web_page_is_one_finding_and_the_others_are_compared(stage: Stage) -> None:
    assert stage.site is not None
    stage.store.write(
        lambda tx: resources.create(tx, Ref("node", "m2"), {**stage.node.document, "region": "aa-typo-1"})
    )
    machine = launched(stage)
    stage.site.verbatim.append(Reply(500, b"<!doctype html>\n<title>500</title>", {"Content-Type": "text/html"}))
    unlisted, orphan = audit(stage).compare()
    assert (unlisted.kind, unlisted.message.partition(": ")[0]) == ("unlisted", f"{stage.provider} aa-typo-1")
    assert "<" not in unlisted.message
    assert (orphan.kind, orphan.message.split()[0]) == ("orphan", machine)


@pytest.mark.parametrize("stage", ["simulated"], indirect=True)  # the others have no lists that are wrong
def test_a_machine_that_was_just_terminated_may_still_be_listed(stage: Stage) -> None:
    """Its node has gone meanwhile. If it still stands after minutes, it gets a node again."""
    stage.launch()
    machine = stage.finish().external_ref or ""
    stage.order(terminate_effect(stage.provider, 1, "m1", machine))
    stage.finish("terminate/1")
    stage.delete_node()
    (made,) = stage.world.made.values()
    made.ended = False
    assert (nodes(stage), audit(stage).settle()) == ({}, ())
    stage.clock.time += SETTLE_SECONDS
    (found,) = audit(stage).settle()
    assert (found.kind, order_of(stage, nodes(stage)[found.node])) == ("orphan", ("applied", machine))
