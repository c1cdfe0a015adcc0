"""A spare pool maintains a target number of idle nodes: it launches missing spares and drains surplus ones."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.changes import RequestDrain, TagSpare, Unconsumed
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import SoldOut
from tests.support.decisions import drains_of, machines_of, spares_of
from tests.support.spare_stage import NOW, SpareStage

ENCODE = frozenset({"encode:1", "tools:2"})


def ready(count: int = 2, **fields) -> SpareStage:
    """A spare pool whose spares have all booted."""
    on = SpareStage(**{"spec": {"targetCount": count}, **fields})
    on.run()
    on.boot_all()
    on.run()
    return on


@pytest.mark.req("F230", "F235", "F236", "F237", "F383")
def test_missing_spares_are_launched_in_the_first_elastic_tier():
    on = SpareStage({"warmFor": ["encode"], "reservedFor": ["encode"], "exclusive": True})
    decision = on.run()
    tag = {"warmFor": ["encode"], "reservedFor": ["encode"], "exclusive": True}
    assert [(machine.tier, machine.spec["spare"], machine.spec["region"]) for machine in machines_of(decision)] == [
        ("spot", tag, "eu-central-1")
    ] * 2
    assert decision.events == (Event("SpareUnderflow", "0 of 2 spares", "Warning"),)
    assert on.said() == ("False", "Provisioning", "has 0 of 2 spares, 2 on their way")


@pytest.mark.req("F238")
def test_provisioning_spares_count_toward_the_target():
    on = SpareStage()
    on.run()
    decision = on.run()
    assert (machines_of(decision), decision.events) == ((), ())
    assert (on.status.effective, on.status.prospective) == (2, 2)


def test_target_is_met_once_the_spares_have_booted():
    on = ready()
    assert on.said() == ("True", "AtTarget", "has 2 of 2 spares")
    assert on.said("Underflow") == ("False", "AtTarget", "2 of 2 spares")


@pytest.mark.req("F243", "FA36")
def test_a_spare_that_takes_a_job_is_replaced_and_stays_an_ordinary_node():
    on = ready()
    taken, *_ = on.machines
    on.take(taken)
    decision = on.run()
    assert len(machines_of(decision)) == 1
    assert decision.events == (Event("SpareUnderflow", "1 of 2 spares", "Warning"),)
    assert on.said("Underflow") == ("True", "Provisioning", "1 of 2 spares, 1 on its way")
    assert on.status.consumed_last_hour == 1
    on.claimed.clear()  # the job has left
    on.boot_all()
    decision = on.run()
    assert (machines_of(decision), drains_of(decision)) == ((), ())
    assert taken not in [spare.name for spare in on.status.nodes]
    on.now += 3601
    on.run()
    assert on.status.consumed_last_hour == 0


@pytest.mark.req("FA35", "FA40")
@pytest.mark.parametrize("reason", ["cordoned", "draining", "unhealthy"])
def test_unschedulable_spare_does_not_count(reason):
    on = ready()
    blocked, *_ = on.machines
    on.closed[blocked] = {reason}
    assert len(machines_of(on.run())) == 1
    on.spec["targetCount"] = 0
    assert blocked not in [drain.node for drain in drains_of(on.run())]


def test_a_silent_spare_counts_until_it_is_lost():
    on = ready()
    silent, *_ = on.machines
    on.closed[silent] = {"unreachable"}
    on.change(silent, phase="silent")
    assert machines_of(on.run()) == ()
    on.change(silent, phase="lost")
    assert len(machines_of(on.run())) == 1


@pytest.mark.req("F219", "F231", "F241")
def test_the_coldest_spares_above_the_target_are_drained():
    on = ready(3, images=ENCODE)
    cold, warm, lukewarm = on.machines
    on.change(warm, images=("encode:1", "tools:2"))
    on.change(lukewarm, images=("encode:1",))
    on.run()
    assert {spare.name: spare.warmth for spare in on.status.nodes} == {cold: 0, warm: 1, lukewarm: 0.5}
    assert on.status.warm == 1
    on.spec = {"targetCount": 1}
    decision = on.run()
    reason = {"reason": "2 spares too many in pool cloud"}
    assert drains_of(decision) == (RequestDrain(cold, reason), RequestDrain(lukewarm, reason))
    assert decision.guards == (Unconsumed(cold), Unconsumed(lukewarm))
    assert on.said() == ("True", "AtTarget", "has 1 of 1 spare")
    assert drains_of(on.run()) == ()


@pytest.mark.req("F242", "FA38")
def test_longest_idle_spare_is_drained_first_among_equally_cold_ones():
    on = ready(3)
    first, second, third = on.machines
    on.change(second, idle_since=NOW - 50)
    on.spec = {"targetCount": 2}
    assert [drain.node for drain in drains_of(on.run())] == [second]
    on.spec = {"targetCount": 1}
    assert [drain.node for drain in drains_of(on.run())] == [min(first, third)]


def test_a_spare_that_has_not_booted_is_the_coldest():
    on = ready(1)
    on.now += 100
    on.spec = {"targetCount": 2}
    (provisioning,) = (machine.node for machine in machines_of(on.run()))
    on.spec = {"targetCount": 1}
    assert [drain.node for drain in drains_of(on.run())] == [provisioning]


@pytest.mark.req("FA38")
def test_surplus_self_registered_spare_is_untagged_not_terminated():
    on = SpareStage({"targetCount": 0}, tier=None)
    on.add("rack-1", pool="cloud", spare={"warmFor": ["encode"]})
    decision = on.run()
    assert (spares_of(decision), drains_of(decision)) == ((TagSpare("rack-1", None),), ())


@pytest.mark.req("F239", "F240", "F423")
def test_failed_launch_backs_off_for_a_minute():
    on = SpareStage({"targetCount": 1})
    (refused,) = (machine.node for machine in machines_of(on.run()))
    on.remove(refused)
    decision = on.run()
    assert (machines_of(decision), decision.requeue_after) == ((), 60)
    assert on.status.next_attempt_at == NOW + 60
    why = f"{refused} did not come, see `rmctl events --for node/{refused}`"
    at = "1970-01-12T13:47:40Z"
    assert on.said() == ("False", "BackingOff", f"has 0 of 1 spare; {why}; the next machine is ordered at {at}")
    on.now += 59
    assert machines_of(on.run()) == ()
    on.now += 1
    (again,) = (machine.node for machine in machines_of(on.run()))
    assert again != refused
    assert on.status.next_attempt_at is None


@pytest.mark.req("F235")
def test_rejected_launches_do_not_report_the_same_shortage_again():
    on = SpareStage({"targetCount": 1})
    events = []
    for _ in range(3):
        ordered = on.run()
        on.remove(machines_of(ordered)[0].node)
        events += [*ordered.events, *on.run().events]
        on.now += 60
    assert events == [Event("SpareUnderflow", "0 of 1 spare", "Warning")]


def test_instance_terminated_while_booting_counts_as_a_failed_launch():
    on = SpareStage({"targetCount": 1})
    on.run()
    on.change(*on.machines, phase="terminated")
    assert machines_of(on.run()) == ()
    assert on.status.next_attempt_at == NOW + 60


def test_launch_is_retried_when_the_insufficient_capacity_backoff_expires():
    on = SpareStage(sold_out=[SoldOut("cloud", "spot", "m5.large", "", NOW + 20, "no capacity")])
    decision = on.run()
    assert (machines_of(decision), decision.requeue_after) == ((), 20)
    message = "m5.large is being avoided until 1970-01-12T13:47:00Z: no capacity"
    assert on.said() == ("False", "BackingOff", f"has 0 of 2 spares; {message}")
    assert on.said("Stalled") is None


@pytest.mark.req("F244")
def test_pool_without_an_elastic_tier_reports_the_shortage_once_and_launches_nothing():
    on = SpareStage(tier=None)
    decision = on.run()
    assert machines_of(decision) == ()
    assert decision.events == (Event("SpareUnderflow", "0 of 2 spares", "Warning"),)
    message = "pool cloud starts no machines: give it an elastic tier, or lower targetCount"
    assert on.said() == ("False", "Underflow", f"has 0 of 2 spares; {message}")
    assert on.said("Stalled") == ("True", "NoElasticTier", message)
    assert on.run().events == ()


LIMITS = {
    "the tier is full": (
        {"tier": {"maxNodes": 1}},
        "AtMaxNodes",
        "tier spot is at its cap (1 of 1 nodes): raise its maxNodes, or lower targetCount",
    ),
    "the budget is used up": (
        {"limits": {"spendPerHour": 0.15}},
        "SpendCeiling",
        (
            "m5.large costs 0.1 per hour, and the pool spends 0.1 of at most 0.15: raise its spendPerHour, "
            "or lower targetCount"
        ),
    ),
}


@pytest.mark.req("F245")
@pytest.mark.parametrize("case", LIMITS)
def test_pool_limits_apply_to_spares(case):
    fields, reason, message = LIMITS[case]
    on = SpareStage(**fields)
    assert len(machines_of(on.run())) == 1
    on.boot_all()
    assert machines_of(on.run()) == ()
    assert on.said("Stalled") == ("True", reason, message)
    assert on.said("Underflow") == ("True", reason, "1 of 2 spares")


def test_nothing_is_launched_if_the_provider_is_not_configured():
    on = SpareStage(clouds=frozenset())
    assert machines_of(on.run()) == ()
    assert on.said("Stalled") == ("True", "NoAccess", "tier spot: the settings of the server have no [aws]")


def test_instance_type_removed_from_the_tier_is_reported():
    on = SpareStage({"shape": {"instanceType": "m4.large", "region": "eu-central-1"}})
    on.run()
    message = "tier spot offers no m4.large any more: change shape.instanceType"
    assert on.said("Stalled") == ("True", "InvalidShape", message)


def test_a_large_target_is_reached_in_steps():
    on = SpareStage({"targetCount": 25})
    assert [len(machines_of(on.run())), len(machines_of(on.run()))] == [10, 0]
    on.boot_all()
    assert len(machines_of(on.run())) == 10
    on.boot_all()
    assert len(machines_of(on.run())) == 5


@pytest.mark.req("F224", "F232")
def test_only_the_fields_that_were_changed_are_written_to_live_spares():
    on = ready(1, images=ENCODE)
    (name,) = on.machines
    tag = {"warmFor": ["mine"], "reservedFor": [], "exclusive": False}
    on.add(name, **{**on.nodes[name].document, "spare": tag})
    on.boot(name)
    assert spares_of(on.run()) == ()
    on.spec = {"targetCount": 1, "reservedFor": ["encode"]}
    assert spares_of(on.run()) == (TagSpare(name, {"reservedFor": ["encode"]}),)
    assert on.nodes[name].spec.spare.warm_for == ("mine",)
    assert spares_of(on.run()) == ()


@pytest.mark.req("FA39")
def test_shape_change_applies_only_to_new_spares():
    on = ready(1, tier={"candidateInstanceTypes": [{"instanceType": "big", "totalCapacity": 8, "totalCores": 8}]})
    assert on.machines == []
    on.spec = {"targetCount": 1, "shape": {"instanceType": "big", "region": "eu-central-1"}}
    on.run()
    on.boot_all()
    on.tier = {}
    on.spec = {"targetCount": 1}
    decision = on.run()
    assert (machines_of(decision), drains_of(decision), spares_of(decision)) == ((), (), ())
    assert [(change.field, change.before["instanceType"]) for change in on.status.last_diff] == [("shape", "big")]


def test_repeatedly_terminating_new_spares_is_reported_as_flapping():
    on = ready(1)
    for target in (3, 1, 2, 1, 2):
        on.spec = {"targetCount": target}
        on.run()
        on.boot_all()
        assert on.said("Flapping") is None
    on.spec = {"targetCount": 1}
    on.run()
    message = (
        "3 times within an hour, spares were ended soon after their order: a targetCount of 3 would have kept them"
    )
    assert on.said("Flapping") == ("True", "ReplacedTooOften", message)
    assert on.status.suggested_target == 3
    on.now += 3600
    on.run()
    assert on.said("Flapping") == ("False", "Quiet", "spares are kept")
    assert on.status.suggested_target is None


@pytest.mark.req("F228", "F229")
def test_deleting_a_spare_pool_terminates_only_unconsumed_spares():
    on = ready(3)
    taken, cordoned, idle = on.machines
    on.take(taken)
    on.closed[cordoned] = {"cordoned"}
    on.add("rack-1", pool="cloud", spare={})
    on.deleted = True
    decision = on.run()
    assert {drain.node for drain in drains_of(decision)} == {cordoned, idle}
    assert spares_of(decision) == (TagSpare("rack-1", None),)
    assert decision.finalizers == ("rmctl/spares",)
    assert on.said() == ("False", "Deleting", f"waits for the end of {cordoned}, {idle}")
    assert drains_of(on.run()) == ()
    on.remove(cordoned)
    on.remove(idle)
    assert on.run().finalizers == ()


@pytest.mark.req("F43")
def test_a_spare_pool_is_reconciled_once_a_minute():
    assert ready().run().requeue_after == 60


def test_tier_without_an_image_launches_no_spares():
    on = SpareStage(tier={"machine": None})
    assert machines_of(on.run()) == ()
    message = "tier spot of pool cloud launches nothing: machine.image is not set"
    assert on.said("Stalled") == ("True", "NoElasticTier", message)
