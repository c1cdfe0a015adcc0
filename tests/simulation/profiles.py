"""Simulation profiles: the faults and operations in a run, and the ranges of their rates."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from random import Random
from typing import Any

from tests.simulation.model.cloud import Odds
from tests.simulation.model.provider import PROVIDER


@dataclass(frozen=True)
class Rates:
    """The frequency of each fault, as a count per run or as a fraction from 0 to 1."""

    kills: float = 0
    stops: float = 0
    """Graceful server shutdowns."""
    cuts: float = 0
    lags: float = 0
    """Links whose latency spikes before they are cut."""
    agent_kills: float = 0
    reboots: float = 0
    crashes: float = 0
    jumps: float = 0
    full: float = 0
    torn: float = 0
    """Fraction of commands whose connection is reset, half of them before the command is executed."""
    slow: float = 0
    """Fraction of commands that are slow."""
    refusals: float = 0
    """Fraction of starts that an agent rejects."""
    stalls: float = 0
    """Fraction of steps at which a server task stalls."""
    liars: float = 0
    """Fraction of nodes that send false reports."""


OPERATIONS = {
    "apply": 6.0,
    "delete": 2.0,
    "stop": 1.0,
    "start": 1.0,
    "restart": 0.7,
    "cordon": 0.7,
    "template": 0.5,
    "abandon": 0.2,
    "again": 1.5,
}
"""Relative weights of the client's operations. `again` modifies the most recent bundle again."""


@dataclass(frozen=True)
class Profile:
    """Each run draws its fault rates between the lower bounds `always` and the upper bounds `max_rates`."""

    name: str
    max_rates: Rates = Rates()
    always: Rates = Rates()
    operations: Mapping[str, float] = field(default_factory=lambda: OPERATIONS)
    bundles: int = 4
    jobs: tuple[int, ...] = (1, 1, 2, 3)
    """Possible numbers of jobs per bundle."""
    changes: int = 8
    nodes: int = 3
    capacity_milli: int = 4000
    """Capacity of each static node."""
    pauses: tuple[float, ...] = (0.0, 0.1, 0.5, 3.0, 10.0, 30.0)
    """Seconds between client operations."""
    sizes: tuple[float, ...] = (0.5, 1, 2)
    disconnect: tuple[str, ...] = ("replace", "replace", "stop", "hold")
    copies: float = 0.4
    """Fraction of bundles with a backup replica."""
    crashers: float = 0.15
    """Fraction of jobs that exit on their own."""
    stalled: tuple[str, ...] = ("passes", "agents-")
    """Name prefixes of the threads that may stall."""
    stall_seconds: tuple[float, ...] = (0.5, 3.0, 30.0, 130.0, 150.0)
    file: bool = False
    servers: int = 1
    checks_survival: bool = False
    """Whether each server runs the background check of `survive`."""
    hangs: float = 0.0
    """Mean number of server hangs per multi-server run."""
    drift: float = 0.02
    span_seconds: float = 120.0
    """Each fault begins at a random time within this window."""
    pace: float = 1.0
    """Multiplier for fault durations."""
    give_up_seconds: float | None = None
    limits: tuple[tuple[float, float], ...] = ((15, 60), (12, 45))
    """Possible pairs of silent and lost timeouts, in seconds."""
    stops: tuple[float, ...] = (0.0, 0.2, 3.0)
    """Seconds that instances take to stop."""
    pool: Mapping[str, Any] = field(default_factory=dict)
    """Extra fields for the pool's spec."""
    effect_workers: int = 3
    """Number of effects that the server applies concurrently per provider."""
    settle_seconds: float = 600.0
    """How long the fleet may take to settle after the last fault."""
    cloud: Callable[[Random], Odds] | None = None
    """Draws the cloud's failure rates; None if the profile has no cloud."""
    provider: str = "aws"
    """The kind of the elastic tiers."""
    evictions: int = 0
    """How many times a cloud instance with running jobs is evicted."""
    rented: float = 0.0
    """Fraction of runs in which the server launches one of the nodes. Some jobs in those runs are exclusive."""
    naming: float = 0.0
    """Fraction of entries that reference another job's address, in the same bundle or a different one."""
    counts: tuple[int, ...] = ()
    """Possible values of an entry's `count`; if empty, each entry creates one job."""
    alerts: bool = False
    """Whether an alert reports problems."""
    mixed: bool = False
    """Whether the workload is drawn from features.py instead of `operations`."""
    emphasis: Mapping[str, float] = field(default_factory=dict)
    """Weights that replace those of the actions in features.py, by name."""
    batch: bool = False
    """Whether a `mixed` workload also has the batch features of batch_features.py."""
    compose: bool = False
    """Whether a `mixed` workload also has the features of compose_features.py."""
    volumes: bool = False
    """Whether a `mixed` workload has the features of volume_mix.py instead."""
    restores: bool = False
    """Whether the run is that of restore_story.py, which has its own laws."""
    traffic: bool = False
    """Whether a `mixed` workload also has the features of traffic_mix.py."""
    lab: bool = False
    """Whether a `mixed` workload is replaced by that of lab_mix.py."""
    charges: bool = False
    """Whether the `lab` workload has the GPUs and exclusive jobs of charge_mix.py."""
    advice: bool = False
    """Whether a `mixed` workload is replaced by that of advice_mix.py."""
    improvement: bool = False
    """Whether a `mixed` workload is that of improvement_mix.py, and the server runs the planner."""
    planner_work: bool = False
    """Whether that workload is narrowed to planner_mix.py, in which the planner has work to do."""
    combines_groups: bool = False
    """Whether each seed draws a few of the groups in groups.py, which then adjust the other fields."""
    groups: Mapping[str, float] = field(default_factory=dict)
    """The probability of each of a few groups, for a profile that is much cheaper than one that combines them all."""
    excluded: tuple[str, ...] = ()
    """Traits that a `mixed` workload never selects."""
    predictions: bool = False
    """Whether the run ends with the invariants of prediction_laws.py."""
    varied: bool = True
    """Whether the run also uses templates, reservations, schedules and webhooks, and replays placements at the end."""

    def drawn(self, random: Random) -> Rates:
        """Draw the rates for one run. Some runs omit a fault type, so that the others are also tested in isolation."""
        drawn = {}
        for rate in fields(Rates):
            upper, lower = getattr(self.max_rates, rate.name), getattr(self.always, rate.name)
            roll = random.random()
            drawn[rate.name] = max(lower, upper * random.random() if roll < 0.6 else 0)
        return replace(Rates(), **drawn)


EVERYTHING = Rates(
    kills=3, stops=1, cuts=3, lags=0.5, agent_kills=2, reboots=2, crashes=4, jumps=1, torn=0.3, slow=0.2, refusals=0.1
)
MOVING = {"migrate": 5.0, "abort": 1.5}
SMALL: dict[str, Any] = {
    "bundles": 1,
    "changes": 6,
    "pauses": (0.1, 1.0, 3.0, 8.0),
    "sizes": (1, 2),
    "disconnect": ("stop", "hold", "replace"),
    "crashers": 0.0,
    "jobs": (1, 1, 2),
    "span_seconds": 20.0,
    "pace": 0.5,
    "limits": ((8, 30),),
    "stops": (0.0, 0.2, 3.0, 8.0),
    "pool": {
        "migration": {
            "placingMs": 10_000,
            "preparingMs": 8_000,
            "startingTargetMs": 8_000,
            "awaitingTargetMs": 10_000,
            "cutoverMs": 8_000,
            "stoppingSourceMs": 5_000,
        }
    },
    "varied": False,
}
"""A short run with one bundle and short migration deadlines."""
TIER = {
    "name": "cloud",
    "kind": "aws",
    "scaleOut": "elastic",
    "region": "eu-central-1",
    "zones": ["zone-a", "zone-b", "zone-c"],
    "maxNodes": 3,
    "idleSeconds": 10,
    "placementLeadMs": 0,
    "provisionTimeoutMs": 30_000,
    "startupGraceMs": 60_000,
    "machine": {"image": "ami-1"},
    "candidateInstanceTypes": [{"instanceType": "m", "totalCapacity": 4, "totalCores": 4, "memoryMiB": 1024}],
}
LARGE_TIER = {**TIER, "maxNodes": 7}
"""A tier large enough for spares in addition to the jobs' instances."""


def a_cloud(random: Random) -> Odds:
    """Draw a cloud's failure rates and latencies. Some runs omit a fault type."""
    pick = random.choice
    return Odds(
        lost=pick([0.0, 0.2, 0.6]),
        throttled=pick([0.0, 0.1]),
        stillborn=pick([0.0, 0.2]),
        call_seconds=pick([0.1, 10.0]),
        late_seconds=pick([1.0, 20.0]),
        lag_seconds=pick([0.0, 15.0]),
        boot_seconds=pick([2.0, 20.0, 50.0]),
    )


def a_careless_cloud(random: Random) -> Odds:
    """A cloud behind a provider file. In some runs, its listings lag for longer than the server looks for a launch."""
    pick = random.choice
    return replace(a_cloud(random), omitted=pick([0.0, 0.3, 0.8]), lag_seconds=pick([0.0, 15.0, 120.0]))


def a_fast_cloud(random: Random) -> Odds:
    """Instances boot well within the provision timeout. Persistent failures are in cloud_features.py."""
    pick = random.choice
    return Odds(
        lost=pick([0.0, 0.0, 0.2]),
        throttled=pick([0.0, 0.0, 0.1]),
        call_seconds=pick([0.0, 1.0]),
        late_seconds=pick([1.0, 6.0]),
        lag_seconds=pick([0.0, 0.0, 4.0]),
        boot_seconds=pick([1.0, 6.0]),
        settle_seconds=12.0,
    )


MIXED: dict[str, Any] = {
    **SMALL,
    "mixed": True,
    "changes": 3,
    "pauses": (0.0, 0.3, 1.0, 3.0, 6.0),
    "span_seconds": 15.0,
    "pace": 0.25,
    "stops": (0.0, 0.2, 3.0),
    "pool": {**SMALL["pool"], "disruption": {"maxMoving": 3}},
}
PROVIDER_FAILURES = (
    "sold_out_zone", "sold_out_type", "outage", "late_launch_failure", "broken_image", "refused_terminations",
    "full_reservation", "sold_out_tier", "dead_zone",
)  # fmt: skip
DELETING = {**OPERATIONS, "delete": 5.0, "again": 5.0}
PROFILES = {
    profile.name: profile
    for profile in (
        Profile("all", replace(EVERYTHING, full=0.5, stalls=0.0005, liars=0.3)),
        Profile("quiet", changes=14, pauses=(0.0, 0.1, 0.5, 3.0)),
        Profile("alerts", Rates(kills=2, cuts=2), Rates(), changes=8, pauses=(0.5, 3.0, 10.0), alerts=True),
        Profile("partitions", Rates(cuts=4, kills=1, crashes=2), Rates(cuts=1), crashers=0.05),
        Profile(
            "answers",
            Rates(kills=3, cuts=3, agent_kills=2, torn=0.5, slow=0.3, refusals=0.2),
            Rates(torn=0.15),
            operations=DELETING,
            changes=12,
            pauses=(0.0, 0.1, 0.5, 1.0, 3.0, 10.0),
        ),
        Profile(
            "crowded",
            Rates(crashes=4, kills=1),
            operations=DELETING,
            bundles=6,
            changes=24,
            sizes=(1, 2, 2, 4),
            pauses=(0.0, 0.0, 0.1, 0.5, 3.0),
            crashers=0.05,
        ),
        Profile(
            "preemptions",
            Rates(kills=2, cuts=1, agent_kills=1, crashes=2, torn=0.1),
            operations={"apply": 4.0, "reserve": 8.0, "delete": 1.0, "stop": 0.5},
            changes=24,
            nodes=2,
            pauses=(0.0, 0.1, 0.5, 3.0, 10.0),
            crashers=0.05,
            copies=0.1,
        ),
        Profile("restarts", Rates(kills=5, stops=3, agent_kills=5, reboots=4), Rates(kills=1, agent_kills=1)),
        Profile("clocks", Rates(jumps=4, cuts=3, kills=1, crashes=2), Rates(jumps=1), crashers=0.05),
        Profile(
            "leases",
            Rates(stalls=0.06, crashes=4),
            Rates(stalls=0.02, crashes=1),
            stalled=("passes", "agents-"),
            stall_seconds=(121.0, 125.0, 150.0),
            changes=5,
            crashers=0.3,
            copies=0.0,
            file=True,
        ),
        Profile("seesaw", operations={"seesaw": 1.0}, nodes=1, changes=25, pauses=(7.0,), drift=0.1),
        Profile("stalls", Rates(stalls=0.004, kills=1, crashes=2, torn=0.1), Rates(stalls=0.0005)),
        Profile(
            "snapshots",
            replace(EVERYTHING, jumps=0),
            operations=DELETING,
            file=True,
            drift=0.01,
            pauses=(0.0, 0.1, 0.5, 3.0, 10.0),
        ),
        Profile("liars", Rates(liars=1, cuts=3, agent_kills=2), Rates(liars=0.4, cuts=1), crashers=0.0),
        Profile(
            "lags",
            Rates(lags=3, kills=0.3),
            Rates(lags=2),
            disconnect=("stop",),
            crashers=0.0,
            bundles=6,
            pauses=(0.0, 1.0),
        ),
        Profile(
            "moves",
            Rates(kills=1.5, cuts=1.5, agent_kills=1.5, reboots=0.5, crashes=1, torn=0.3, slow=0.15, refusals=0.1),
            operations={**MOVING, "apply": 1.0, "delete": 0.1, "stop": 0.1, "start": 0.3, "cordon": 0.2},
            **SMALL,
        ),
        Profile(
            "drains",
            Rates(
                kills=1, cuts=1, agent_kills=1, reboots=0.5, crashes=0.5, torn=0.2, slow=0.1, refusals=0.05, stalls=0.01
            ),
            operations={"drain": 5.0, "uncordon": 2.0, "interrupt": 0.7, "migrate": 1.0, "apply": 0.5, "stop": 0.2},
            **{**SMALL, "copies": 0.8, "pool": {**SMALL["pool"], "disruption": {"maxMoving": 3}}},
            rented=0.6,
            stall_seconds=(0.1, 0.5, 3.0),
        ),
        Profile(
            "mixed",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.4, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=150.0,
            **MIXED,
        ),
        Profile(
            "everything",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.4, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=400.0,
            capacity_milli=8000,
            combines_groups=True,
            **{**MIXED, "changes": 2, "span_seconds": 30.0},
        ),
        Profile(
            "reservations",
            Rates(kills=0.6, cuts=0.3, agent_kills=0.2, crashes=0.3),
            settle_seconds=150.0,
            groups={"reservations": 1.0, "preemption": 0.12, "protection": 0.12},
            excluded=("final_drain", "template", "bystander", "count", "image"),
            **{**MIXED, "changes": 0},
        ),
        Profile(
            "scaling",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.4, reboots=0.3, crashes=0.4),
            settle_seconds=150.0,
            emphasis={"scale_and_update": 25, "scale_and_resize": 5, "toggle_backup": 25, "scale": 10},
            **MIXED,
        ),
        Profile(
            "halts",
            Rates(kills=1.2, agent_kills=0.4),
            settle_seconds=150.0,
            emphasis={"flaky_update": 300},
            excluded=("overlap", "all_at_once", "canary", "undo_on_failure", "cron", "final_drain"),
            **{**MIXED, "changes": 1},
        ),
        Profile(
            "predictions",
            Rates(kills=0.6, cuts=0.2, agent_kills=0.2, reboots=0.3, crashes=0.4),
            settle_seconds=150.0,
            predictions=True,
            excluded=("cron", "final_drain"),
            **{**MIXED, "nodes": 4, "changes": 1},
        ),
        Profile(
            "predicted-clouds",
            Rates(kills=0.6, crashes=0.3),
            cloud=lambda _random: Odds(boot_seconds=1.0, settle_seconds=12.0),
            capacity_milli=3000,
            settle_seconds=1200.0,
            predictions=True,
            excluded=(*PROVIDER_FAILURES, "final_drain"),
            **{**MIXED, "nodes": 2, "changes": 0},
        ),
        Profile(
            "improvements",
            Rates(kills=2.5, cuts=0.3, agent_kills=0.4, reboots=0.1, crashes=0.3, torn=0.05, refusals=0.03),
            cloud=a_fast_cloud,
            capacity_milli=2000,
            settle_seconds=1200.0,
            improvement=True,
            emphasis={"good_update": 6, "bad_update": 3, "crash": 4, "lost_node": 3},
            excluded=(*PROVIDER_FAILURES, "final_drain", "cron", "any_zone"),
            **{**MIXED, "nodes": 2, "changes": 3, "span_seconds": 45.0, "pauses": (1.0, 3.0, 6.0, 10.0)},
        ),
        Profile(
            "planner",
            Rates(kills=1.2, agent_kills=0.2, torn=0.05),
            cloud=a_fast_cloud,
            capacity_milli=2000,
            settle_seconds=1200.0,
            improvement=True,
            planner_work=True,
            **{**MIXED, "nodes": 2, "changes": 1, "span_seconds": 30.0, "pauses": (1.0, 3.0, 6.0)},
        ),
        Profile(
            "advice",
            Rates(kills=1.2, agent_kills=0.4, torn=0.1),
            settle_seconds=150.0,
            advice=True,
            **{**MIXED, "changes": 2, "span_seconds": 40.0},
        ),
        Profile(
            "batch",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.4, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=400.0,
            batch=True,
            **MIXED,
        ),
        Profile(
            "losses",
            Rates(kills=0.5, cuts=2, agent_kills=0.4),
            Rates(cuts=1.5),
            settle_seconds=400.0,
            batch=True,
            give_up_seconds=80.0,
            **{**MIXED, "pace": 1.0},
        ),
        Profile("resets", Rates(kills=1.2, reboots=5), settle_seconds=400.0, batch=True, **MIXED),
        Profile(
            "lab",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.6, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=400.0,
            lab=True,
            emphasis={"drain": 3, "interrupt": 1, "lost_node": 0.7, "crash": 0.5},
            **{**MIXED, "changes": 9, "pauses": (0.0, 0.3, 1.0, 3.0)},
        ),
        Profile(
            "charges",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.6, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=400.0,
            lab=True,
            charges=True,
            emphasis={"submit": 40, "drain": 3, "interrupt": 1, "lost_node": 0.7, "crash": 0.5},
            **{**MIXED, "changes": 9, "pauses": (0.0, 0.3, 1.0, 3.0)},
        ),
        Profile(
            "compose",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.4, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=400.0,
            capacity_milli=10_000,
            compose=True,
            **MIXED,
        ),
        Profile(
            "volumes",
            Rates(kills=1.5, cuts=0.6, agent_kills=0.8, reboots=0.3, crashes=0.3, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=900.0,
            capacity_milli=10_000,
            volumes=True,
            **{**MIXED, "changes": 4},
        ),
        Profile(
            "restores",
            Rates(kills=0.6, agent_kills=0.6, torn=0.1),
            restores=True,
            volumes=True,
            limits=((8, 30),),
            span_seconds=6.0,
            pace=0.1,
            settle_seconds=200.0,
        ),
        Profile(
            "traffic",
            Rates(kills=1.2, cuts=0.4, agent_kills=0.4, reboots=0.3, crashes=0.4, torn=0.1, slow=0.02, refusals=0.03),
            settle_seconds=200.0,
            capacity_milli=6000,
            traffic=True,
            excluded=("cron",),
            **{**MIXED, "span_seconds": 20.0},
        ),
        Profile(
            "clouds",
            Rates(kills=1.2, cuts=0.2, agent_kills=0.2, reboots=0.1, crashes=0.3, torn=0.05, refusals=0.02),
            cloud=a_fast_cloud,
            capacity_milli=1000,
            settle_seconds=1200.0,
            **{**MIXED, "nodes": 1, "changes": 2, "span_seconds": 25.0},
        ),
        Profile(
            "servers",
            Rates(kills=3, stops=1, cuts=1, agent_kills=2, reboots=1, crashes=3, torn=0.3, slow=0.1, refusals=0.05),
            operations={**OPERATIONS, "migrate": 2.0},
            servers=3,
            hangs=1.5,
            sizes=(1, 2, 4),
            span_seconds=60.0,
        ),
        Profile(
            "cloud",
            Rates(kills=3, stops=0.5, cuts=0.5, agent_kills=0.5, crashes=1, torn=0.1),
            operations={"apply": 5.0, "delete": 2.0, "again": 2.0, "stop": 1.0, "start": 1.0, "delete machine": 3.0},
            cloud=a_cloud,
            settle_seconds=1200.0,  # deleting a node gives its jobs ten minutes to move
            **{
                **SMALL,
                "bundles": 3,
                "changes": 12,
                "nodes": 1,
                "sizes": (1, 2, 3),
                "disconnect": ("replace",),
                "pool": {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}, TIER]},
            },
        ),
        Profile(
            "evictions",
            Rates(kills=2, agent_kills=0.3, torn=0.1),
            operations={"apply": 5.0, "migrate": 1.0},
            cloud=a_fast_cloud,
            evictions=3,
            capacity_milli=1000,
            settle_seconds=400.0,
            **{
                **SMALL,
                "changes": 4,
                "nodes": 1,
                "sizes": (2, 3),
                "disconnect": ("stop", "hold", "replace"),
                "stops": (0.2, 8.0, 8.0),
                "pool": {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}, LARGE_TIER]},
            },
        ),
        Profile(
            "providers",
            Rates(kills=3, stops=0.5, cuts=1.5, agent_kills=0.5, crashes=1, torn=0.1),
            operations={"apply": 5.0, "delete": 2.0, "again": 1.0, "spares": 1.0, "delete machine": 2.0},
            cloud=a_careless_cloud,
            provider=PROVIDER,
            evictions=2,
            capacity_milli=2000,
            settle_seconds=1200.0,
            **{
                **SMALL,
                "bundles": 3,
                "changes": 10,
                "nodes": 1,
                "sizes": (1, 2, 3),
                "disconnect": ("stop", "hold", "replace"),
                "stops": (0.2, 8.0),
                "pool": {
                    "tiers": [
                        {"name": "local", "kind": "local-servers", "scaleOut": "fixed"},
                        {**LARGE_TIER, "kind": PROVIDER},
                    ]
                },
            },
        ),
        Profile(
            "spares",
            Rates(kills=2, stops=0.5, agent_kills=0.5, crashes=1, torn=0.1),
            operations={"spares": 5.0, "apply": 3.0, "delete": 2.0, "cordon": 1.5, "delete machine": 0.5},
            cloud=a_cloud,
            settle_seconds=1200.0,
            **{
                **SMALL,
                "bundles": 2,
                "changes": 14,
                "nodes": 1,
                "sizes": (1, 2, 3),
                "disconnect": ("replace",),
                "pool": {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}, LARGE_TIER]},
            },
        ),
        Profile(
            "addresses",
            Rates(kills=2, cuts=2, agent_kills=1, reboots=2, crashes=1),
            operations={"apply": 4.0, "delete": 0.7, "cordon": 0.5, "restart": 0.5, "drain": 0.5, "uncordon": 1.0},
            **{
                **SMALL,
                "bundles": 2,
                "nodes": 4,
                "jobs": (2, 2, 3),
                "sizes": (0.5, 1),
                "disconnect": ("replace", "replace", "hold"),
                "copies": 0.3,
            },
            naming=0.6,
            counts=(1, 2, 3),
        ),
        Profile(
            "services",
            Rates(kills=1.5, cuts=1, agent_kills=1, reboots=0.5, crashes=0.5, torn=0.2, slow=0.1, refusals=0.05),
            operations={"service": 5.0, "apply": 4.0, "delete": 1.5, "drain": 1.0, "uncordon": 1.0, "label": 1.0},
            **{**SMALL, "bundles": 3, "changes": 14, "sizes": (1, 2, 3), "pauses": (0.0, 0.1, 1.0, 3.0)},
        ),
        Profile(
            "rented",
            Rates(kills=2, cuts=0.5, crashes=1, torn=0.1),
            operations={"service": 4.0, "apply": 4.0, "delete": 2.0, "again": 2.0, "delete machine": 1.0},
            cloud=a_cloud,
            settle_seconds=1200.0,
            **{
                **SMALL,
                "bundles": 3,
                "changes": 14,
                "nodes": 1,
                "sizes": (1, 2, 3),
                "disconnect": ("replace",),
                "pool": {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}, TIER]},
            },
        ),
        Profile("full", Rates(full=4, kills=1, cuts=1), Rates(full=1)),
        Profile(
            "slow",
            Rates(slow=0.7, torn=0.1, agent_kills=1),
            Rates(slow=0.4),
            operations={"apply": 5.0, "again": 3.0, "restart": 1.0},
            disconnect=("replace", "stop", "hold"),
            bundles=2,
            changes=16,
            pauses=(0.5, 3.0, 10.0, 30.0),
            crashers=0.0,
        ),
        Profile(
            "fickle",
            Rates(cuts=5, crashes=3),
            Rates(cuts=3),
            operations={"apply": 6.0, "restart": 1.0, "patience": 1.0},
            bundles=2,
            changes=16,
            pauses=(3.0, 10.0, 30.0),
            crashers=0.05,
            copies=0.0,
            disconnect=("stop", "stop", "replace"),
        ),
    )
}
ROTATION = tuple(name for name in PROFILES if name != "everything")
"""The profiles that run when none is named. `everything` is slow, and has a suite of its own in the night run."""
