"""Reconnect backoff for 1,000 agents: prompt but evenly spread, regardless of the outage's length."""

from __future__ import annotations

import random
from itertools import accumulate

import pytest

from rmctl.agent.server.connection import (
    INITIAL_DELAY_SECONDS,
    RETRY_INTERVAL_SECONDS,
    reconnect_delays,
    retry_interval_seconds,
)
from rmctl.agent.server.session import TICKS_PER_INTERVAL, until_heartbeat

AGENTS = 1000


def simulate_reconnects(outage_seconds: float, seed: int) -> list[float]:
    """Each agent's delay between the server's recovery and its next connection attempt."""
    uniform = random.Random(seed).uniform
    delays = []
    for _ in range(AGENTS):
        dials = accumulate(reconnect_delays(uniform))
        delays.append(next(at - outage_seconds for at in dials if at >= outage_seconds))
    return delays


@pytest.mark.req("S17")
@pytest.mark.parametrize("downtime_seconds", [20.0, 30.0, 47.3, 60.0, 90.0, 600.0])
def test_reconnects_are_spread_evenly_after_an_outage(downtime_seconds):
    delays = sorted(simulate_reconnects(downtime_seconds, seed=7))
    peak = max(sum(start <= at < start + 1 for at in delays) for start in (0.0, *delays))
    assert peak <= 0.15 * AGENTS
    assert delays[-1] <= RETRY_INTERVAL_SECONDS


@pytest.mark.parametrize("downtime_seconds", [0.1, 1.0, 2.5, 4.0])
def test_agents_reconnect_within_a_second_of_a_quick_server_restart(downtime_seconds):
    assert max(simulate_reconnects(downtime_seconds, seed=7)) <= 1.0


@pytest.mark.parametrize("interval", [5.0, 1 / 3])
def test_heartbeats_are_sent_in_groups_and_never_late(interval):
    uniform = random.Random(7).uniform
    waits = {now: until_heartbeat(interval, now) for now in (uniform(0, interval) for _ in range(AGENTS))}
    assert all(0.8 * interval < wait <= interval for wait in waits.values())
    assert len({round(now + wait, 6) for now, wait in waits.items()}) == TICKS_PER_INTERVAL


@pytest.mark.parametrize(
    ("fence", "within"), [(0.0, RETRY_INTERVAL_SECONDS), (40.0, RETRY_INTERVAL_SECONDS), (3.0, 1.5), (0.1, 0.5)]
)
def test_a_short_fence_timeout_caps_the_reconnect_backoff(fence: float, within: float):
    assert retry_interval_seconds(fence) == within
    waits = reconnect_delays(lambda low, high: high, retry_interval_seconds(fence))
    assert max(next(waits) for _ in range(20)) <= max(within, INITIAL_DELAY_SECONDS)
