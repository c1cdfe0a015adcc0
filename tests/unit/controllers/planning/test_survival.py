"""The quick check behind `survive` agrees with `plan --lose` about what keeps a job down."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning import loss_forecast, survival_sweep
from rmctl.controllers.planning.loss_preview import Loss, preview_loss
from rmctl.controllers.planning.sandbox import Sandbox
from rmctl.controllers.planning.survival import NEW_INSTANCE, Case, SurvivalCheck, SurvivalOutcome
from rmctl.controllers.planning.survival_sweep import SurvivalSweeper
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import ElasticFleet, a_tier, ref_of
from tests.support.improving import POOL, run
from tests.support.previews import sandbox_of

pytestmark = pytest.mark.slow
WEB = "job/a/primary/web"


def check(fleet: ElasticFleet, node: str) -> SurvivalOutcome:
    copy, pool = fleet.manager.fleet.copy(), fleet.get(POOL)
    with fleet.store.read() as tx:
        return SurvivalCheck(FleetReader(tx, copy, 0.0), copy, pool).test(Case(f"node/{node}", (node,)))


def preview(fleet: ElasticFleet, node: str) -> dict[str, str]:
    return {job["job"]: job["outcome"] for job in fleet.lose(f"node/{node}")["jobs"]}


def test_a_job_that_is_still_running_in_a_broken_bundle_breaks_the_promise(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool(survive={"nodes": 1}))
    fleet.join("n1")
    fleet.apply("bundle/a", a_bundle(a_job_entry(), a_job_entry("db", requirements={"maxRestartsPerHour": 0})))
    fleet.join("n2")
    fleet.exit("job/a/primary/db", 1)
    assert preview(fleet, "n1") == {"a/primary/web": "down"}
    assert check(fleet, "n1").stranded == {ref_of(WEB): "bundle/a is broken"}
    SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet).step()
    fleet.advance(1)
    message = (
        "would not survive losing n1: a/primary/web would stay down: it will not be scheduled: an essential job of "
        "bundle/a has failed. Run `rmctl why bundle/a` for details. See `rmctl plan --lose node/n1`"
    )
    assert fleet.condition(POOL, "Survives") == ("CannotStart", message)


def test_a_job_whose_reservation_is_on_the_lost_node_needs_the_preview(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool())
    fleet.join("n1")
    fleet.apply("reservation/r", {"pool": "local", "amounts": {"vcpuMilli": 1000}, "holder": "a"})
    fleet.apply("bundle/a", a_bundle(a_job_entry(reservation="r")))
    fleet.wait(fleet.is_running, 30)
    fleet.join("n2")
    assert preview(fleet, "n1") == {"a/primary/web": "back"}
    assert check(fleet, "n1").needs_preview


def test_the_promise_notices_a_bundle_that_breaks_without_releasing_capacity(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool(survive={"nodes": 1}))
    fleet.join("n1")
    fleet.join("n2")
    run(fleet, "a")
    run(fleet, "setup", runToCompletion=True, requirements={"onRuntimeFailure": "drop"})
    fleet.exit("job/setup/primary/web", 1)
    sweeper = SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet)
    sweeper.step()
    fleet.advance(10)
    sweeper.step()
    assert fleet.condition(POOL, "Survives")[0] == "HasCapacity"
    web = a_job_entry(requirements={"requiredCapacity": 1})
    db = a_job_entry("db", after={"setup/web": "completed"}, requirements={"essential": True})
    fleet.apply("bundle/a", a_bundle(web, db))
    assert fleet.get(WEB).spec.placing_stopped
    sweeper.step()
    fleet.advance(1)
    assert fleet.condition(POOL, "Survives")[0] == "CannotStart"


def test_a_job_that_is_placed_but_awaits_a_dependency_is_not_covered(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool())
    fleet.join("n1")
    web = a_job_entry(after={"db": "ready"}, coLocateWith=["side"])
    fleet.apply("bundle/a", a_bundle(web, a_job_entry("side"), a_job_entry("db", requirements={"requiredCapacity": 9})))
    fleet.join("n2")
    assert preview(fleet, "n1") == {"a/primary/side": "back", "a/primary/web": "down"}
    outcome = check(fleet, "n1")
    assert outcome.targets == {ref_of("job/a/primary/side"): "n2"}
    assert outcome.uncovered == {ref_of(WEB)}


def test_a_lost_instance_counts_towards_the_launch_limit_only_until_it_is_terminated(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool(tiers=[a_tier()], limits={"machinesPerJobPerHour": 2}, brake={"lostFraction": 1}))
    run(fleet, "a")
    fleet.wait(fleet.is_running, 60)
    first = fleet.get(WEB).status.node
    fleet.disconnect(first)
    fleet.advance(65, step=5)
    fleet.wait(fleet.is_running, 60)
    second = fleet.get(WEB).status.node
    assert preview(fleet, second) == {"a/primary/web": "down"}
    assert check(fleet, second).down == 1
    fleet.delete(f"node/{first}")
    assert preview(fleet, second) == {"a/primary/web": "back"}
    assert check(fleet, second).targets == {ref_of(WEB): NEW_INSTANCE}


@pytest.mark.parametrize("has_waiting_job", [False, True])
def test_a_recovery_that_competes_for_new_instances_needs_a_preview(fleet, has_waiting_job):
    fleet.apply(POOL, a_pool(tiers=[a_tier()], brake={"lostFraction": 1}))
    run(fleet, "a")
    fleet.wait(fleet.is_running, 60)
    if has_waiting_job:
        fleet.apply("bundle/large", a_bundle(a_job_entry(requirements={"requiredCapacity": 999})))
    outcome = check(fleet, fleet.get(WEB).status.node)
    assert (outcome.targets, outcome.is_harmless) == ({ref_of(WEB): NEW_INSTANCE}, not has_waiting_job)


def run_beside_a_gang(fleet: ElasticFleet, free_vcpu: int) -> None:
    fleet.apply(POOL, a_pool(survive={"nodes": 1}))
    fleet.join("n1", 5)
    run(fleet, "a", 1)
    run(fleet, "fit", 2, count=2, gang=True)
    fleet.join("n2", free_vcpu)


def sweep(fleet: ElasticFleet) -> tuple[str, str]:
    SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet).step()
    fleet.advance(1)
    return fleet.condition(POOL, "Survives")


def test_a_preview_decides_every_loss_that_is_not_plain(fleet, monkeypatch):
    monkeypatch.setattr(loss_forecast, "MAX_PREVIEWS", 0)
    run_beside_a_gang(fleet, 2)
    assert check(fleet, "n1").down == 1  # the estimate gives n2 to half of the gang
    with sandbox_of(fleet.store, fleet.manager.fleet) as sandbox:  # as for a plan
        assert sandbox.write(lambda tx: list(loss_forecast.find_new_failures(tx, sandbox.fleet, lambda: True))) == []
    assert sweep(fleet)[0] == "HasCapacity"
    run(fleet, "b", 2)
    assert sweep(fleet)[0] == "NoRoom"


def test_a_verdict_says_if_a_preview_did_not_finish(fleet, monkeypatch):
    monkeypatch.setattr(survival_sweep, "PREVIEW_SECONDS", 0)
    run_beside_a_gang(fleet, 5)
    assert sweep(fleet)[1].endswith("only estimated for n1, because the preview did not finish")


def test_a_sandbox_within_a_sandbox_finds_what_neither_has_loaded(fleet):
    run_beside_a_gang(fleet, 5)

    def lose(tx):
        with Sandbox(tx, outer.fleet.copy()) as inner:
            return preview_loss(inner, [Loss("name", "n1")])

    with sandbox_of(fleet.store, fleet.manager.fleet) as outer:
        assert outer.write(lose) == fleet.lose("node/n1")
