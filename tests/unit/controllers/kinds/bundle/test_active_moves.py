"""A move in the active replica causes a switch only if it cannot keep that replica serving."""

from __future__ import annotations

import pytest

from rmctl.api.http.presenters.base import Sources
from rmctl.api.http.presenters.drain import DrainPresenter
from rmctl.controllers.planning import drain_preview
from rmctl.controllers.providers.agent_commands import Handover
from rmctl.controllers.workloads.move_phases import MIN_HANDOVER_GRACE_SECONDS
from rmctl.resources.conditions import find
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.resources.records.effect import NOT_CONNECTED, Deferred, Rejected
from rmctl.store import resources
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.disrupted_shop import FAILOVER, SHOP, WEB, apply, drain, process
from tests.support.disruptions import active_role, protect, variants
from tests.support.elastic_fleet import ref_of
from tests.support.previews import sandbox_of
from tests.support.shop_bundle import declare_lost
from tests.support.traffic_fleet import TRAFFIC_DRIVERS

pytestmark = pytest.mark.slow
UNSWITCHED, PLANNED = ("primary", "Initial"), ("backup", "Planned")


def channel(fleet, *others, **fields):
    """Run each replica on its own node, and return the third node."""
    apply(fleet, process("web", vcpu=3, **fields), *others, **FAILOVER)
    return min(fleet.agents.keys() - {job.status.node for job in fleet.list("job")})


def migrate(fleet, strategy):
    spec, labels = {"job": "shop/primary/web", "strategy": strategy}, {JOB_UID_LABEL: fleet.get(WEB).uid}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/m"), spec, labels=labels))


def offer_to_take_over(fleet, seconds=2):
    """Act as the new instance of every handover that is waiting for it."""
    for _ in range(seconds):
        for job in fleet.list("job"):
            if (move := job.status.move) is not None and move.phase == "awaitingTarget":
                fleet.agents[move.target_node].report(move.target, handover="warm")
        fleet.advance(1)


def answer_handovers(fleet, node, result):
    execute = fleet.agents[node].execute
    fleet.agents[node].execute = lambda command: result if isinstance(command, Handover) else execute(command)


def outcome(fleet):
    return active_role(fleet, SHOP), fleet.get(WEB).status.node


@pytest.mark.parametrize("asker", ["migrate", "drain", "planner"])
@pytest.mark.parametrize(
    ("strategy", "active"), [("overlap", UNSWITCHED), ("handover", UNSWITCHED), ("stopThenStart", PLANNED)]
)
def test_a_move_has_one_outcome_whoever_asks_for_it(fleet, asker, strategy, active):
    free = channel(fleet)
    if asker == "migrate":
        migrate(fleet, strategy)
    elif asker == "drain":
        drain(fleet, WEB, strategy=strategy)
    else:
        drain(fleet, WEB, strategy=strategy, targets=[{"job": "shop/primary/web", "node": free}])
    offer_to_take_over(fleet, 6)
    assert outcome(fleet) == (active, free)


@variants(
    ("own", "spec", "active"),
    ("handover", {}, UNSWITCHED),
    ("overlap", {"strategy": "stopThenStart"}, PLANNED),
    ("stopThenStart", {"strategy": "stopThenStart", "strategies": {"shop/primary/web": "overlap"}}, UNSWITCHED),
)
def test_a_drain_and_its_dry_run_agree(fleet, own, spec, active):
    free, node = channel(fleet, migrationStrategy=own), fleet.get(WEB).status.node
    with sandbox_of(fleet.store, fleet.manager.fleet) as sandbox:
        (job,) = drain_preview.preview_drain(sandbox, [node], DrainSpec(node=node, **spec))["jobs"]
        predicted = sandbox.read(lambda reader: reader.find(ref_of(SHOP))).status.active
    drain(fleet, WEB, **spec)
    offer_to_take_over(fleet)
    assert ((predicted.role, predicted.reason), job["target"]) == outcome(fleet) == (active, free)


@variants("obstacle", "noCapacity", "noOffer", "noPause")
def test_a_drain_that_leaves_the_job_serving_on_its_node_does_not_switch(fleet, obstacle):
    channel(fleet)
    node = fleet.get(WEB).status.node
    if obstacle == "noCapacity":
        apply(fleet, process("filler", vcpu=3), name="other")
    drain(fleet, WEB, strategy="handover", timeoutMs=5000)
    if obstacle == "noPause":
        answer_handovers(fleet, node, Rejected(NOT_CONNECTED, "the job is not connected"))
        offer_to_take_over(fleet)
    fleet.advance(7)
    assert fleet.get(f"drain/{node}").status.phase == "partial"
    assert outcome(fleet) == (UNSWITCHED, node)


def test_a_drain_switches_if_a_co_located_job_has_to_stop(fleet):
    free = channel(fleet, process("db", coLocateWith=["web"]), migrationStrategy="overlap")
    drain(fleet, WEB)
    fleet.advance(3)
    assert outcome(fleet) == (PLANNED, free)


@pytest.mark.parametrize("is_interruption", [True, False])
def test_a_forced_drain_or_an_interruption_switches_before_the_handover(fleet, is_interruption):
    channel(fleet, migrationStrategy="handover")
    node = fleet.get(WEB).status.node
    if is_interruption:
        fleet.apply(f"interruption/{node}", {"node": node, "deadline": rfc3339(int(fleet.clock.time) + 120)})
    else:
        drain(fleet, WEB, force=True, reason="smoke")
    assert outcome(fleet) == (PLANNED, node)


@variants("is_interruption", False, True)
def test_a_stuck_drain_switches_once_it_is_forced(fleet, is_interruption):
    channel(fleet, migrationStrategy="overlap")
    apply(fleet, process("filler", vcpu=3), name="other")
    node = fleet.get(WEB).status.node
    drain(fleet, WEB)
    fleet.advance(3)
    assert outcome(fleet) == (UNSWITCHED, node)
    if is_interruption:
        fleet.apply(f"interruption/{node}", {"node": node, "deadline": rfc3339(int(fleet.clock.time) + 120)})
    else:
        drain(fleet, WEB, force=True, reason="smoke")
    assert outcome(fleet) == (PLANNED, node)


@variants("phase", "awaitingTarget", "startingTarget")
def test_forcing_a_drain_switches_during_its_move(fleet, phase):
    channel(fleet)
    fleet.becomes_ready = False
    drain(fleet, WEB, strategy="handover" if phase == "awaitingTarget" else "overlap")
    fleet.advance(1)
    assert (fleet.get(WEB).status.move.phase, active_role(fleet, SHOP)) == (phase, UNSWITCHED)
    drain(fleet, WEB, force=True, reason="smoke")
    assert active_role(fleet, SHOP) == PLANNED


def test_a_protected_job_moves_without_a_switch_once_its_protection_ends(fleet):
    free, node = channel(fleet), fleet.get(WEB).status.node
    protect(fleet, WEB)
    drain(fleet, WEB, strategy="overlap")
    fleet.advance(3)
    assert outcome(fleet) == (UNSWITCHED, node)
    protect(fleet, WEB, None)
    fleet.advance(3)
    assert outcome(fleet) == (UNSWITCHED, free)


def test_a_node_that_goes_unheard_during_its_drain_causes_a_switch(fleet):
    channel(fleet)
    drain(fleet, WEB, strategy="handover")
    fleet.unheard.add(fleet.get(WEB).status.node)
    fleet.advance(6)
    assert active_role(fleet, SHOP) == ("backup", "Overdue")


@variants("is_drained", False, True)
def test_a_rollout_by_handover_does_not_switch(fleet, is_drained):
    fleet.join("d", 4, TRAFFIC_DRIVERS)  # each replica needs a free node
    channel(fleet, migrationStrategy="handover")
    channel(fleet, migrationStrategy="handover", env={"V": "2"})
    if is_drained:
        drain(fleet, WEB)
    offer_to_take_over(fleet, 12)
    assert fleet.is_running()
    assert fleet.get(WEB).spec.env == {"V": "2"}
    assert active_role(fleet, SHOP) == UNSWITCHED


def test_a_handover_that_hangs_causes_a_switch_after_a_grace_period(fleet):
    answer_handovers(fleet, channel(fleet), Deferred("the agent has not responded", 60.0))
    migrate(fleet, "handover")
    offer_to_take_over(fleet, 1)
    assert (fleet.condition(WEB)[0], active_role(fleet, SHOP)) == ("OutputPaused", UNSWITCHED)
    fleet.advance(MIN_HANDOVER_GRACE_SECONDS)
    assert active_role(fleet, SHOP) == ("backup", "NotReady")


@pytest.mark.parametrize("fate", ["ready", "unready", "exit"])
def test_the_new_instance_has_the_rest_of_that_period_to_pass_its_probe(fleet, fate):
    free = channel(fleet)
    fleet.becomes_ready = False
    migrate(fleet, "handover")
    offer_to_take_over(fleet, 1)
    assert outcome(fleet) == (UNSWITCHED, free)
    if fate == "exit":
        fleet.exit(WEB, 1)
        assert active_role(fleet, SHOP) == ("backup", "Exited")
        return
    if fate == "ready":
        fleet.agents[free].report(fleet.get(WEB).status.instance_id, state="ready", ready_at=fleet.clock.time)
    fleet.advance(MIN_HANDOVER_GRACE_SECONDS)
    assert active_role(fleet, SHOP)[0] == ("primary" if fate == "ready" else "backup")
    assert fleet.get(WEB).status.move is None


def test_a_handover_does_not_switch_a_bundle_that_is_only_in_a_ready_list(fleet):
    apply(fleet, process("web", "80/tcp"), resiliencePolicy={"sameNode": "forbid"})
    upstreams = {"each": "shop/web", "ready": True, "text": "${each.address} "}
    apply(fleet, process("proxy", files={"upstreams": upstreams}, reloadSignal="HUP"), name="front")
    migrate(fleet, "handover")
    offer_to_take_over(fleet, 4)
    assert (fleet.get("migration/m").status.phase, active_role(fleet, SHOP)) == ("done", UNSWITCHED)


@pytest.mark.parametrize(
    ("spec", "options"),
    [
        ({"strategy": "handover", "whenEmpty": "keep"}, "--strategy handover --keep-node"),
        (
            {"strategies": {"shop/primary/web": "overlap", "gone/primary/web": "handover"}, "moveVolumes": True},
            "--strategy shop/primary/web=overlap --move-volumes",
        ),
    ],
)
def test_the_advice_to_retry_or_force_a_drain_repeats_its_options(fleet, spec, options):
    channel(fleet)
    node = fleet.get(WEB).status.node
    protect(fleet, SHOP)
    drain(fleet, WEB, timeoutMs=2000, **spec)
    fleet.advance(3)
    partial = fleet.get(f"drain/{node}")
    stalled = find(partial.status.conditions, "Stalled").message
    assert f"Run `rmctl drain {node} {options}` to retry" in stalled
    assert "`--force --reason TEXT` to evict the remaining jobs, even protected ones" in stalled
    with fleet.store.read() as tx:
        steps = DrainPresenter(partial, fleet.clock.time).explain(tx, Sources()).steps
    assert steps == (
        "rmctl why job/shop/primary/web",
        f"rmctl uncordon {node}",
        f"rmctl drain {node} {options} --force --reason TEXT   # interrupts protected jobs",
    )


@pytest.mark.parametrize("force", [False, True])
def test_the_advice_for_a_drain_of_an_unresponsive_node_is_to_look_at_the_node(fleet, force):
    apply(fleet, process("web", onDisconnect="hold"))
    node = fleet.get(WEB).status.node
    fleet.disconnect(node)
    fleet.advance(600, step=20)
    drain(fleet, WEB, timeoutMs=2000, force=force, reason="repair")
    fleet.advance(3)
    with fleet.store.read() as tx:
        steps = DrainPresenter(fleet.get(f"drain/{node}"), fleet.clock.time).explain(tx, Sources()).steps
    assert steps == (f"rmctl why node/{node}", f"rmctl uncordon {node}")


def test_forcing_is_not_the_first_advice_for_a_protected_job_with_another_obstacle(fleet):
    apply(fleet, process("web", runToCompletion=True))
    protect(fleet, WEB)
    drain(fleet, WEB)
    (waiting,) = fleet.list("drain")
    assert [job.obstacle for job in waiting.status.jobs] == ["RunningToCompletion"]
    with fleet.store.read() as tx:
        steps = DrainPresenter(waiting, fleet.clock.time).explain(tx, Sources()).steps
    assert steps[0] == "rmctl why job/shop/primary/web"


@variants("protected", f"{WEB}-2", WEB)
def test_a_drain_does_not_switch_away_from_a_protected_peer_that_is_drained_too(fleet, protected):
    apply(fleet, process("web", count=2), **FAILOVER)
    protect(fleet, protected)
    for job in {fleet.get(name).status.node: name for name in (WEB, f"{WEB}-2")}.values():
        drain(fleet, job)
    fleet.advance(2)
    assert active_role(fleet, SHOP) == UNSWITCHED
    protect(fleet, protected, None)
    fleet.advance(4)
    assert {each.status.phase for each in fleet.list("drain")} == {"done"}


def test_an_update_that_waits_for_an_unschedulable_primary_names_the_right_replicas(fleet):
    apply(fleet, process("web"), **FAILOVER)
    for node in fleet.list("node"):
        fleet.apply(str(node.ref), {"cordoned": True})
    declare_lost(fleet, fleet.get(WEB).status.node)
    fleet.advance(5)
    assert active_role(fleet, SHOP)[0] == "backup"
    apply(fleet, process("web", env={"V": "2"}), **FAILOVER)
    message = fleet.condition(SHOP)[1]
    assert "the backup keeps its old spec until the primary is ready" in message
    assert "the backup does not wait" in message
