"""Which copy an adoption takes after a server was lost or a machine has rejoined, and when it refuses to choose."""

from __future__ import annotations

import re

import pytest

from rmctl.controllers.fleet.volumes.lookup import new_id
from rmctl.controllers.fleet.volumes.requests import VolumeRefused
from rmctl.resources.records.copies import CopyRef, CopyState
from rmctl.store import resources
from rmctl.store.maintenance import removal
from tests.fixtures.controller_fleets import one_node_fleet_with_backup_secret  # noqa: F401
from tests.support.copies import FakeCopy
from tests.support.elastic_fleet import ElasticFleet, ref_of
from tests.support.shop_bundle import declare_lost, running
from tests.support.shop_volume import DATA, PG, copies, mounted, run, shop, shop_with_data

pytestmark = pytest.mark.slow
STALE = frozenset({1})


def turn_up(fleet: ElasticFleet, node: str, state: CopyState, writes: frozenset[int], *, age: float) -> str:
    """Let a node report a copy that an earlier server created `age` seconds ago. Returns its ID."""
    if node not in fleet.agents:
        fleet.join(node)
    copy_id = new_id(fleet.clock.time - age, node)
    ref = CopyRef(f"rmctl-{copy_id}", "default", "shop.primary.pg_data", copy_id)
    fleet.agents[node].copies.by_name[ref.name] = FakeCopy(ref, state, True, writes, 2048, 60.0)
    fleet.agents[node].report_copies()
    fleet.advance(1)
    return copy_id


@pytest.mark.parametrize("state", ["current", "sealed"])
@pytest.mark.parametrize("other_node", ["a", "b"])
def test_the_copy_that_was_current_is_adopted_although_a_retired_one_is_newer(fleet, other_node, state) -> None:
    turn_up(fleet, "a", state, DATA, age=200)
    turn_up(fleet, other_node, "retired", STALE, age=100)
    assert run(fleet, "adopt").phase == "done"
    shop(fleet)
    assert (mounted(fleet).writes, copies(fleet)) == (DATA, [("a", "current"), (other_node, "retired")])


def test_several_copies_that_were_current_are_listed_instead(fleet) -> None:
    first, second = turn_up(fleet, "a", "current", DATA, age=200), turn_up(fleet, "b", "current", STALE, age=100)
    shop(fleet)
    facts = "(2.0 KiB, last used 1970-01-01T00:01:00Z)"
    problem = f"has 2 copies that were in use: {first} on a {facts}, {second} on b {facts}"
    with pytest.raises(VolumeRefused) as refused:
        run(fleet, "adopt")
    command = "rmctl volume adopt shop/primary/pg_data --copy ID"
    assert (refused.value.message, refused.value.hint, running(fleet)) == (problem, command, {})
    assert fleet.condition(PG) == ("Unclaimed", f"{problem}; choose one with `{command}`")
    assert (run(fleet, "adopt", copy_id=first).phase, mounted(fleet).writes) == ("done", DATA)


def test_a_retired_copy_is_not_adopted_while_the_node_with_the_current_one_has_yet_to_join(fleet) -> None:
    turn_up(fleet, "a", "retired", STALE, age=100)
    with pytest.raises(VolumeRefused, match="has only copies that were already retired"):
        run(fleet, "adopt")
    turn_up(fleet, "b", "current", DATA, age=200)
    assert run(fleet, "adopt").node == "b"


@pytest.mark.parametrize("keeps_new_data", [False, True])
@pytest.mark.parametrize("history", ["empty", "moved", "adopted"])
def test_a_copy_that_turns_up_after_the_job_has_started_is_unclaimed(fleet, history: str, keeps_new_data: bool) -> None:
    if history == "adopted":
        turn_up(fleet, "a", "current", STALE, age=100)
        run(fleet, "adopt")
    shop_with_data(fleet)
    if history == "moved":
        run(fleet, "move")
    mounted(fleet).writes, current = STALE, fleet.get(PG).status.current.id
    late = turn_up(fleet, "c", "current", DATA, age=200)
    assert (fleet.condition(PG, "Stalled")[0], running(fleet)) == ("Unclaimed", {})
    with pytest.raises(VolumeRefused, match=f"2 copies that were in use: {late} on c .*, {current} on"):
        run(fleet, "adopt")
    run(fleet, "adopt", copy_id=current if keeps_new_data else late)
    assert (fleet.get(PG).status.state, mounted(fleet).writes) == ("InUse", STALE if keeps_new_data else DATA)


def test_a_retired_copy_that_turns_up_late_stops_no_job_and_is_not_the_one_to_go_back_to(fleet) -> None:
    shop_with_data(fleet)
    run(fleet, "reset")
    turn_up(fleet, "b", "retired", STALE, age=200)
    assert (fleet.get(PG).status.state, len(fleet.agents["a"].starts)) == ("InUse", 2)
    assert (run(fleet, "adopt").node, mounted(fleet).writes) == ("a", DATA)


def rejoin(fleet: ElasticFleet, disk: dict[str, FakeCopy], name: str) -> None:
    """Join a machine under another name, with its engine's volumes but an empty agent directory."""
    fleet.join(name)
    fleet.agents[name].copies.by_name = disk
    fleet.agents[name].copies.lose_records()
    fleet.agents[name].report_copies()
    fleet.advance(2)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_copy_that_this_server_has_replaced_stops_no_job_when_its_machine_rejoins(fleet, is_deleted: bool) -> None:
    shop_with_data(fleet)
    disk = fleet.agents["a"].copies.by_name
    declare_lost(fleet, "a")
    run(fleet, "reset")
    if is_deleted:
        fleet.write(lambda tx: removal.remove(tx, resources.get(tx, ref_of("node/a"))))
    rejoin(fleet, disk, "a2")
    assert (fleet.get(PG).status.state, len(fleet.agents["b"].starts)) == ("InUse", 1)


def test_a_lost_volume_names_its_copy_on_a_machine_that_has_rejoined_under_another_name(fleet) -> None:
    shop(fleet)
    run(fleet, "reset")
    mounted(fleet).writes, disk = DATA, fleet.agents["a"].copies.by_name
    declare_lost(fleet, "a")
    rejoin(fleet, disk, "a2")
    reason, message = fleet.condition(PG)
    (copy_id,) = re.findall(
        r"`rmctl volume adopt shop/primary/pg_data --copy (\w+)` to use the same copy on a2", message
    )
    assert (reason, run(fleet, "adopt").copy_id) == ("Lost", copy_id)
    assert (running(fleet), mounted(fleet).writes) == ({"a2": ["db"]}, DATA)
