"""The machine audit compares the store with each provider in both directions, and adopts orphaned instances."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION, MachineRequest, terminate_effect
from rmctl.controllers.providers.machines.audit import MachineAudit
from rmctl.controllers.providers.machines.cloud import tags_of
from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, resources
from rmctl.store.capacity.capacity_audit import CapacityFinding
from tests.simulation.model.cloud import Fault, Odds
from tests.support.cloud_sites import Reply
from tests.support.cloud_stage import FLEET, Clouds, CloudStage, cloud_stage

LOST_UID = "0a5f3c52-6d0c-4a8e-9d61-3f2b8f0c7a11"
"""The UID of a node that is missing from the store."""


@pytest.fixture(params=["simulated", "aws", "oci"])
def stage(request: pytest.FixtureRequest, tmp_path: Path, clouds: Clouds) -> Iterator[CloudStage]:
    with cloud_stage(request.param, tmp_path, clouds) as stage:
        yield stage


def audit(stage: CloudStage) -> MachineAudit:
    return MachineAudit(stage.store, stage.clock, [stage.driver])


def launch_orphan(stage: CloudStage, *, fleet: str = FLEET, node: str = "m7", uid: str = LOST_UID) -> str:
    """Launches an instance that the store has no record of, and returns its ID."""
    request: MachineRequest = stage.request(node=node)
    cloud: Any = stage.driver._cloud
    instance = cloud.launch("a-token", request, tags_of(fleet, f"{uid}:run/1", request))
    return str(instance.provider_id)


def nodes(stage: CloudStage) -> dict[str, ManagedResource[Any, Any]]:
    with stage.store.read() as tx:
        return {node.name: node for node in resources.list_all(tx, "node")}


def launch_of(stage: CloudStage, node: ManagedResource[Any, Any]) -> tuple[str, str | None]:
    with stage.store.read() as tx:
        launch = effects.find(tx, node.uid, "run/1")
    assert launch is not None
    return launch.state, launch.external_ref


def test_an_orphaned_instance_is_adopted_as_a_node(stage: CloudStage) -> None:
    """The node gets the name and UID that its agent was started with, so that its join token stays valid."""
    machine = launch_orphan(stage)
    message = f"{machine} was launched by this server but has no node"
    assert audit(stage).compare() == (CapacityFinding("orphan", "m7", message),)
    assert nodes(stage).keys() == {"m1"}
    assert audit(stage).settle() == (CapacityFinding("orphan", "m7", f"{message}: adopted as node/m7"),)
    node = nodes(stage)["m7"]
    assert (node.uid, node.spec.pool, node.spec.tier, node.spec.region) == (LOST_UID, "local", "cloud", stage.region)
    assert launch_of(stage, node) == ("applied", machine)
    assert audit(stage).settle() == ()
    assert stage.world.calls["terminate"] == 0


def test_an_orphan_whose_name_is_taken_is_adopted_under_a_new_name(stage: CloudStage) -> None:
    machine = launch_orphan(stage, node="m1")
    (finding,) = audit(stage).settle()
    assert finding.node.startswith("m1-")
    assert launch_of(stage, nodes(stage)[finding.node]) == ("applied", machine)
    assert audit(stage).settle() == ()


def test_another_fleets_instances_are_reported_but_not_touched(stage: CloudStage) -> None:
    machine = launch_orphan(stage, fleet="theirs")
    expected = (CapacityFinding("foreign", "m7", f"{machine} belongs to another fleet (theirs) and is ignored"),)
    assert audit(stage).compare() == audit(stage).settle() == expected
    assert (nodes(stage).keys(), len(stage.world.live_instances), stage.world.calls["terminate"]) == ({"m1"}, 1, 0)


@pytest.mark.parametrize("listed", [True, False])
def test_a_node_whose_instance_was_terminated_externally_is_marked_as_ended(stage: CloudStage, listed: bool) -> None:
    """Immediately, if the instance is listed as terminated. Providers eventually stop listing such instances."""
    stage.launch()
    machine = stage.finish().external_ref
    assert audit(stage).settle() == ()
    (instance,) = stage.world.live_instances
    stage.world.end(instance.id)
    if not listed:
        del stage.world.instances[instance.id]
        assert audit(stage).settle() == ()
        stage.clock.time += SETTLE_SECONDS
    expected = (CapacityFinding("ended", "m1", f"instance {machine} no longer exists"),)
    assert audit(stage).compare() == expected
    assert ENDED_ANNOTATION not in nodes(stage)["m1"].annotations
    assert audit(stage).settle() == expected
    assert ENDED_ANNOTATION in nodes(stage)["m1"].annotations
    assert audit(stage).settle() == ()


def test_an_instance_that_is_not_listed_yet_is_not_treated_as_terminated(stage: CloudStage) -> None:
    stage.world.odds = Odds(lag_seconds=SETTLE_SECONDS)
    stage.launch()
    assert stage.finish().state == "applied"
    assert audit(stage).settle() == ()
    stage.clock.time += SETTLE_SECONDS
    assert audit(stage).settle() == ()


def test_an_indeterminate_launch_produces_no_finding(stage: CloudStage) -> None:
    stage.world.faults["launch"].append(Fault("UNKNOWN", "now"))
    stage.launch()
    stage.attempt()
    assert (stage.get_effect().state, len(stage.world.live_instances)) == ("indeterminate", 1)
    assert audit(stage).settle() == ()


def test_an_unresponsive_provider_causes_no_changes(stage: CloudStage) -> None:
    stage.launch()
    stage.finish()
    stage.clock.time += SETTLE_SECONDS
    stage.world.end(stage.world.live_instances[0].id)
    launch_orphan(stage)
    before = nodes(stage)
    stage.world.faults["list"].append(Fault("UNKNOWN"))
    (finding,) = audit(stage).settle()
    assert finding.kind == "unlisted"
    assert finding.message.startswith(f"{stage.provider} {stage.region}: cannot list instances: ")
    assert nodes(stage) == before


@pytest.mark.parametrize("stage", ["aws", "oci"], indirect=True)
def test_a_region_that_returns_html_is_one_finding_and_other_regions_are_still_audited(stage: CloudStage) -> None:
    assert stage.site is not None
    stage.store.write(
        lambda tx: resources.create(tx, Ref("node", "m2"), {**stage.node.document, "region": "aa-typo-1"})
    )
    machine = launch_orphan(stage)
    stage.site.canned_replies.append(Reply(500, b"<!doctype html>\n<title>500</title>", {"Content-Type": "text/html"}))
    unlisted, orphan = audit(stage).compare()
    assert (unlisted.kind, unlisted.message.partition(": ")[0]) == ("unlisted", f"{stage.provider} aa-typo-1")
    assert "<" not in unlisted.message
    assert (orphan.kind, orphan.message.split()[0]) == ("orphan", machine)


@pytest.mark.parametrize("stage", ["simulated"], indirect=True)  # only this one can return stale lists
def test_a_just_terminated_instance_may_still_be_listed(stage: CloudStage) -> None:
    """Its node has already been deleted. If the instance is still running minutes later, it is adopted."""
    stage.launch()
    machine = stage.finish().external_ref or ""
    stage.record_effect(terminate_effect(stage.provider, 1, "m1", machine))
    stage.finish("terminate/1")
    stage.delete_node()
    (instance,) = stage.world.instances.values()
    instance.ended = False
    assert (nodes(stage), audit(stage).settle()) == ({}, ())
    stage.clock.time += SETTLE_SECONDS
    (finding,) = audit(stage).settle()
    assert (finding.kind, launch_of(stage, nodes(stage)[finding.node])) == ("orphan", ("applied", machine))
