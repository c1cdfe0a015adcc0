"""Tests the cost benchmark's lower bound, billing and exit code."""

from __future__ import annotations

import pytest

from benchmarks import __main__ as bench
from benchmarks import cost, cost_fleet
from benchmarks.cost_prices import TYPES, InstanceType, Rental, bill, lower_bound, lowest_hourly_price
from benchmarks.cost_workloads import HOUR, WorkloadJob

pytestmark = pytest.mark.night
COMPUTE = InstanceType("compute", vcpu=4, memory_mib=4000, price_per_hour=1.0)
MEMORY = InstanceType("memory", vcpu=4, memory_mib=16_000, price_per_hour=2.0)


@pytest.mark.parametrize(
    ("vcpu", "memory_mib", "price"),
    [(0, 0, 0.0), (2, 100, 0.5), (1, 32_000, 4.0), (8, 20_000, 3.0)],
    ids=["no demand", "limited by CPU", "limited by memory", "one of each type"],
)
def test_the_hourly_bound_is_the_cheapest_fractional_mix(vcpu: float, memory_mib: int, price: float) -> None:
    assert lowest_hourly_price(vcpu, memory_mib, [COMPUTE, MEMORY]) == pytest.approx(price)


def test_the_bound_pools_concurrent_jobs_and_charges_nothing_between_jobs() -> None:
    """Separately, the first two jobs cost 0.75 per hour each. Together they fill exactly one instance."""
    jobs = [
        WorkloadJob(0, 2 * HOUR, 3, 1000),
        WorkloadJob(HOUR, 2 * HOUR, 1, 3000),
        WorkloadJob(10 * HOUR, HOUR / 2, 4, 4000),
    ]
    assert lower_bound(jobs, [COMPUTE]) == pytest.approx(0.75 + 1.0 + 0.75 + 0.5)


def test_the_bill_charges_each_instance_from_launch_to_termination() -> None:
    assert bill([Rental(COMPUTE, 100, 100 + HOUR / 2), Rental(MEMORY, 0, 3 * HOUR)]) == pytest.approx(6.5)


def test_a_run_pays_for_boot_work_and_idle_time_on_the_cheapest_type_that_fits() -> None:
    """The second job reuses the idle instance. The first type in the list that fits is c6i.xlarge."""
    outcome = cost_fleet.run([WorkloadJob(0, 1000, 1, 4096), WorkloadJob(1500, 300, 1, 4096)], TYPES, seed=1)
    (rental,) = outcome.rentals
    assert rental.type.name == "m6i.large"
    assert rental.terminated_at - rental.launched_at == pytest.approx(1800 + cost_fleet.IDLE_SECONDS, abs=5)
    assert outcome.waits == pytest.approx([cost_fleet.BOOT_SECONDS, 0], abs=6)


@pytest.mark.parametrize(("goal", "code"), [(2.0, 0), (1.1, 1)])
def test_a_missed_goal_fails_the_command(monkeypatch: pytest.MonkeyPatch, goal: float, code: int) -> None:
    """The job fills an m6i.large for an hour, so boot and idle time make the bill 1.2 times the bound."""
    monkeypatch.setattr(cost, "GOALS", ((lambda _random: [WorkloadJob(0, HOUR, 2, 7577)], goal, goal),))
    monkeypatch.setattr(cost, "GPU_WORKLOADS", ())
    monkeypatch.setattr(cost, "SEEDS", 1)
    monkeypatch.setattr(bench, "configure_like_server", lambda: None)
    assert bench.main(["cost=1"]) == code
