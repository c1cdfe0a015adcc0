"""A spare pool maintains a target number of idle nodes: it launches missing spares and drains surplus ones."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.changes import RequestDrain, RequireUnconsumed, TagSpare
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import LaunchBackoff
from tests.support.decisions import drains_of, machines_of, spares_of
from tests.support.spare_stage import NOW, SpareStage

ENCODE = frozenset({"encode:1", "tools:2"})


def ready(count: int = 2, **fields) -> SpareStage:
    """A spare pool whose spares have all booted."""
    env = SpareStage(**{"spec": {"targetCount": count}, **fields})
    env.run()
    env.boot_all()
    env.run()
    return env


@pytest.mark.req("F230", "F235", "F236", "F237", "F383")
def test_missing_spares_are_launched_in_the_first_elastic_tier():
    env = SpareStage({"warmFor": ["encode"], "reservedFor": ["encode"], "exclusive": True})
    decision = env.run()
    tag = {"warmFor": ["encode"], "reservedFor": ["encode"], "exclusive": True}
    assert [(machine.tier, machine.spec["spare"], machine.spec["region"]) for machine in machines_of(decision)] == [
        ("spot", tag, "eu-central-1")
    ] * 2
    assert decision.events == (Event("SpareUnderflow", "has only 0 of 2 spares", "Warning"),)
    assert env.condition_tuple() == ("False", "Provisioning", "has 0 of 2 spares, 2 provisioning")


@pytest.mark.req("F238")
def test_provisioning_spares_count_toward_the_target():
    env = SpareStage()
    env.run()
    decision = env.run()
    assert (machines_of(decision), decision.events) == ((), ())
    assert (env.status.effective, env.status.prospective) == (2, 2)


def test_target_is_met_once_the_spares_have_booted():
    env = ready()
    assert env.condition_tuple() == ("True", "AtTarget", "has 2 of 2 spares")
    assert env.condition_tuple("Underflow") == ("False", "AtTarget", "2 of 2 spares")


@pytest.mark.req("F243", "FA36")
def test_a_spare_that_takes_a_job_is_replaced_and_stays_an_ordinary_node():
    env = ready()
    taken, *_ = env.machines
    env.take(taken)
    decision = env.run()
    assert len(machines_of(decision)) == 1
    assert decision.events == (Event("SpareUnderflow", "has only 1 of 2 spares", "Warning"),)
    assert env.condition_tuple("Underflow") == ("True", "Provisioning", "1 of 2 spares, 1 provisioning")
    assert env.status.consumed_last_hour == 1
    env.claimed.clear()  # the job has left
    env.boot_all()
    decision = env.run()
    assert (machines_of(decision), drains_of(decision)) == ((), ())
    assert taken not in [spare.name for spare in env.status.nodes]
    env.now += 3601
    env.run()
    assert env.status.consumed_last_hour == 0


@pytest.mark.req("FA35", "FA40")
@pytest.mark.parametrize("reason", ["cordoned", "draining", "unhealthy"])
def test_unschedulable_spare_does_not_count(reason):
    env = ready()
    blocked, *_ = env.machines
    env.closed[blocked] = {reason}
    assert len(machines_of(env.run())) == 1
    env.spec["targetCount"] = 0
    assert blocked not in [drain.node for drain in drains_of(env.run())]


def test_a_silent_spare_counts_until_it_is_lost():
    env = ready()
    silent, *_ = env.machines
    env.closed[silent] = {"unreachable"}
    env.change(silent, phase="silent")
    assert machines_of(env.run()) == ()
    env.change(silent, phase="lost")
    assert len(machines_of(env.run())) == 1


@pytest.mark.req("F219", "F231", "F241")
def test_the_coldest_spares_above_the_target_are_drained():
    env = ready(3, images=ENCODE)
    cold, warm, lukewarm = env.machines
    env.change(warm, images=("encode:1", "tools:2"))
    env.change(lukewarm, images=("encode:1",))
    env.run()
    assert {spare.name: spare.warmth for spare in env.status.nodes} == {cold: 0, warm: 1, lukewarm: 0.5}
    assert env.status.warm == 1
    env.spec = {"targetCount": 1}
    decision = env.run()
    reason = {"reason": "2 surplus spares in pool cloud"}
    assert drains_of(decision) == (RequestDrain(cold, reason), RequestDrain(lukewarm, reason))
    assert decision.guards == (RequireUnconsumed(cold), RequireUnconsumed(lukewarm))
    assert env.condition_tuple() == ("True", "AtTarget", "has 1 of 1 spare")
    assert drains_of(env.run()) == ()


@pytest.mark.req("F242", "FA38")
def test_longest_idle_spare_is_drained_first_among_equally_cold_ones():
    env = ready(3)
    first, second, third = env.machines
    env.change(second, idle_since=NOW - 50)
    env.spec = {"targetCount": 2}
    assert [drain.node for drain in drains_of(env.run())] == [second]
    env.spec = {"targetCount": 1}
    assert [drain.node for drain in drains_of(env.run())] == [min(first, third)]


def test_a_spare_that_has_not_booted_is_the_coldest():
    env = ready(1)
    env.now += 100
    env.spec = {"targetCount": 2}
    (provisioning,) = (machine.node for machine in machines_of(env.run()))
    env.spec = {"targetCount": 1}
    assert [drain.node for drain in drains_of(env.run())] == [provisioning]


@pytest.mark.req("FA38")
def test_surplus_self_registered_spare_is_untagged_not_terminated():
    env = SpareStage({"targetCount": 0}, tier=None)
    env.add("rack-1", pool="cloud", spare={"warmFor": ["encode"]})
    decision = env.run()
    assert (spares_of(decision), drains_of(decision)) == ((TagSpare("rack-1", None),), ())


@pytest.mark.req("F239", "F240", "F423")
def test_failed_launch_backs_off_for_a_minute():
    env = SpareStage({"targetCount": 1})
    (refused,) = (machine.node for machine in machines_of(env.run()))
    env.remove(refused)
    decision = env.run()
    assert (machines_of(decision), decision.requeue_after) == ((), 60)
    assert env.status.next_attempt_at == NOW + 60
    why = f"{refused} failed to launch; see `rmctl events --for node/{refused}`"
    at = "1970-01-12T13:47:40Z"
    assert env.condition_tuple() == (
        "False",
        "BackingOff",
        f"has 0 of 1 spare; {why}; the next launch is at {at}",
    )
    env.now += 59
    assert machines_of(env.run()) == ()
    env.now += 1
    (again,) = (machine.node for machine in machines_of(env.run()))
    assert again != refused
    assert env.status.next_attempt_at is None


@pytest.mark.req("F235")
def test_rejected_launches_do_not_report_the_same_shortage_again():
    env = SpareStage({"targetCount": 1})
    events = []
    for _ in range(3):
        ordered = env.run()
        env.remove(machines_of(ordered)[0].node)
        events += [*ordered.events, *env.run().events]
        env.now += 60
    assert events == [Event("SpareUnderflow", "has only 0 of 1 spare", "Warning")]


def test_instance_terminated_while_booting_counts_as_a_failed_launch():
    env = SpareStage({"targetCount": 1})
    env.run()
    env.change(*env.machines, phase="terminated")
    assert machines_of(env.run()) == ()
    assert env.status.next_attempt_at == NOW + 60


def test_launch_is_retried_when_the_insufficient_capacity_backoff_expires():
    env = SpareStage(launch_backoffs=[LaunchBackoff("cloud", "spot", "m5.large", "", NOW + 20, "no capacity")])
    decision = env.run()
    assert (machines_of(decision), decision.requeue_after) == ((), 20)
    message = "m5.large is being avoided until 1970-01-12T13:47:00Z: no capacity"
    assert env.condition_tuple() == ("False", "BackingOff", f"has 0 of 2 spares; {message}")
    assert env.condition_tuple("Stalled") is None


@pytest.mark.req("F244")
def test_pool_without_an_elastic_tier_reports_the_shortage_once_and_launches_nothing():
    env = SpareStage(tier=None)
    decision = env.run()
    assert machines_of(decision) == ()
    assert decision.events == (Event("SpareUnderflow", "has only 0 of 2 spares", "Warning"),)
    message = "pool cloud cannot launch instances: add an elastic tier, or lower targetCount"
    assert env.condition_tuple() == ("False", "Underflow", f"has 0 of 2 spares; {message}")
    assert env.condition_tuple("Stalled") == ("True", "NoElasticTier", message)
    assert env.run().events == ()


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
            "m5.large costs 0.1 per hour, and the pool is already spending 0.1 of its 0.15 limit: "
            "raise its spendPerHour, "
            "or lower targetCount"
        ),
    ),
}


@pytest.mark.req("F245")
@pytest.mark.parametrize("case", LIMITS)
def test_pool_limits_apply_to_spares(case):
    fields, reason, message = LIMITS[case]
    env = SpareStage(**fields)
    assert len(machines_of(env.run())) == 1
    env.boot_all()
    assert machines_of(env.run()) == ()
    assert env.condition_tuple("Stalled") == ("True", reason, message)
    assert env.condition_tuple("Underflow") == ("True", reason, "1 of 2 spares")


def test_nothing_is_launched_if_the_provider_is_not_configured():
    env = SpareStage(clouds=frozenset())
    assert machines_of(env.run()) == ()
    assert env.condition_tuple("Stalled") == (
        "True",
        "NoAccess",
        "tier spot: the server settings have no [aws] section",
    )


def test_instance_type_removed_from_the_tier_is_reported():
    env = SpareStage({"shape": {"instanceType": "m4.large", "region": "eu-central-1"}})
    env.run()
    message = "tier spot no longer offers m4.large: change shape.instanceType"
    assert env.condition_tuple("Stalled") == ("True", "InvalidShape", message)


def test_a_large_target_is_reached_in_steps():
    env = SpareStage({"targetCount": 25})
    assert [len(machines_of(env.run())), len(machines_of(env.run()))] == [10, 0]
    env.boot_all()
    assert len(machines_of(env.run())) == 10
    env.boot_all()
    assert len(machines_of(env.run())) == 5


@pytest.mark.req("F224", "F232")
def test_only_the_fields_that_were_changed_are_written_to_live_spares():
    env = ready(1, images=ENCODE)
    (name,) = env.machines
    tag = {"warmFor": ["mine"], "reservedFor": [], "exclusive": False}
    env.add(name, **{**env.nodes[name].document, "spare": tag})
    env.boot(name)
    assert spares_of(env.run()) == ()
    env.spec = {"targetCount": 1, "reservedFor": ["encode"]}
    assert spares_of(env.run()) == (TagSpare(name, {"reservedFor": ["encode"]}),)
    assert env.nodes[name].spec.spare.warm_for == ("mine",)
    assert spares_of(env.run()) == ()


@pytest.mark.req("FA39")
def test_shape_change_applies_only_to_new_spares():
    env = ready(1, tier={"candidateInstanceTypes": [{"instanceType": "big", "totalCapacity": 8, "totalCores": 8}]})
    assert env.machines == []
    env.spec = {"targetCount": 1, "shape": {"instanceType": "big", "region": "eu-central-1"}}
    env.run()
    env.boot_all()
    env.tier = {}
    env.spec = {"targetCount": 1}
    decision = env.run()
    assert (machines_of(decision), drains_of(decision), spares_of(decision)) == ((), (), ())
    assert [(change.field, change.before["instanceType"]) for change in env.status.last_diff] == [("shape", "big")]


def test_repeatedly_terminating_new_spares_is_reported_as_flapping():
    env = ready(1)
    for target in (3, 1, 2, 1, 2):
        env.spec = {"targetCount": target}
        env.run()
        env.boot_all()
        assert env.condition_tuple("Flapping") is None
    env.spec = {"targetCount": 1}
    env.run()
    message = (
        "spares were terminated soon after launch 3 times in the last hour: a targetCount of 3 would have avoided this"
    )
    assert env.condition_tuple("Flapping") == ("True", "ReplacedTooOften", message)
    assert env.status.suggested_target == 3
    env.now += 3600
    env.run()
    assert env.condition_tuple("Flapping") == ("False", "Quiet", "the number of spares is stable")
    assert env.status.suggested_target is None


@pytest.mark.req("F228", "F229")
def test_deleting_a_spare_pool_terminates_only_unconsumed_spares():
    env = ready(3)
    taken, cordoned, idle = env.machines
    env.take(taken)
    env.closed[cordoned] = {"cordoned"}
    env.add("rack-1", pool="cloud", spare={})
    env.deleted = True
    decision = env.run()
    assert {drain.node for drain in drains_of(decision)} == {cordoned, idle}
    assert spares_of(decision) == (TagSpare("rack-1", None),)
    assert decision.finalizers == ("rmctl/spares",)
    assert env.condition_tuple() == ("False", "Deleting", f"is waiting for {cordoned}, {idle} to terminate")
    assert drains_of(env.run()) == ()
    env.remove(cordoned)
    env.remove(idle)
    assert env.run().finalizers == ()


@pytest.mark.req("F43")
def test_a_spare_pool_is_reconciled_once_a_minute():
    assert ready().run().requeue_after == 60


def test_tier_without_an_image_launches_no_spares():
    env = SpareStage(tier={"machine": None})
    assert machines_of(env.run()) == ()
    message = "tier spot in pool cloud cannot launch instances: machine.image is not set"
    assert env.condition_tuple("Stalled") == ("True", "NoElasticTier", message)
