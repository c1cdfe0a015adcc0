"""Profiles: which faults and operations a run has, and the rates that each seed draws."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from random import Random
from typing import Any

from tests.simulation.cloud import Odds


@dataclass(frozen=True)
class Rates:
    """How often each fault happens: a number for the whole run, or a share from 0 to 1."""

    kills: float = 0
    stops: float = 0
    """Clean stops of the server."""
    cuts: float = 0
    lags: float = 0
    """Links with a high latency before they are cut."""
    agent_kills: float = 0
    reboots: float = 0
    crashes: float = 0
    jumps: float = 0
    full: float = 0
    torn: float = 0
    """Share of commands whose answer is lost, half of them before they are carried out."""
    slow: float = 0
    """Share of commands that take long."""
    refusals: float = 0
    """Share of starts that an agent refuses."""
    stalls: float = 0
    """Share of steps at which a task of the server is suspended for long."""
    liars: float = 0
    """Share of nodes that send false reports."""


OPERATIONS = {
    "apply": 6.0,
    "delete": 2.0,
    "stop": 1.0,
    "start": 1.0,
    "restart": 0.7,
    "cordon": 0.7,
    "template": 0.5,
    "give up": 0.2,
    "again": 1.5,
}
"""The operations of the client by weight. `again` changes the last bundle once more."""


@dataclass(frozen=True)
class Profile:
    """`most` are the highest rates that a seed can draw, and `always` the lowest."""

    name: str
    most: Rates = Rates()
    always: Rates = Rates()
    operations: Mapping[str, float] = field(default_factory=lambda: OPERATIONS)
    bundles: int = 4
    jobs: tuple[int, ...] = (1, 1, 2, 3)
    """How many jobs a bundle may have."""
    changes: int = 8
    nodes: int = 3
    capacity_milli: int = 4000
    """Of each node that joins by itself."""
    pauses: tuple[float, ...] = (0.0, 0.1, 0.5, 3.0, 10.0, 30.0)
    """Seconds between two operations of the client."""
    sizes: tuple[float, ...] = (0.5, 1, 2)
    disconnect: tuple[str, ...] = ("replace", "replace", "stop", "hold")
    copies: float = 0.4
    """Share of bundles with a backup."""
    crashers: float = 0.15
    """Share of jobs that exit by themselves."""
    stalled: tuple[str, ...] = ("passes", "agents-")
    """Prefixes of the names of threads that may be suspended."""
    stall_seconds: tuple[float, ...] = (0.5, 3.0, 30.0, 130.0, 150.0)
    file: bool = False
    servers: int = 1
    hangs: float = 0.0
    """How often one of several servers hangs in a run."""
    drift: float = 0.02
    span_seconds: float = 120.0
    """Faults begin at some instant within this time."""
    pace: float = 1.0
    """Factor for how long faults last."""
    limits: tuple[tuple[float, float], ...] = ((15, 60), (12, 45))
    """After how many seconds a node is silent, and lost."""
    stops: tuple[float, ...] = (0.0, 0.2, 3.0)
    """Seconds that instances take to stop."""
    pool: Mapping[str, Any] = field(default_factory=dict)
    """More of the pool's spec."""
    effect_workers: int = 3
    """How many effects of a provider the server carries out at once."""
    settle_seconds: float = 600.0
    """How long the fleet may take to settle after the last fault."""
    cloud: Callable[[Random], Odds] | None = None
    """Draws how often the calls to a cloud fail; None without a cloud."""
    rented: float = 0.0
    """Share of runs in which the server has ordered one of the machines. Some jobs are the only ones on theirs then."""
    naming: float = 0.0
    """Share of entries that use the addresses of others, of their own bundle or of another one."""
    counts: tuple[int, ...] = ()
    """How many jobs an entry may make; empty for one each."""
    alerts: bool = False
    """Whether an alert reports problems."""
    mixed: bool = False
    """Whether the workload is drawn from features.py instead of `operations`."""
    varied: bool = True
    """Whether there are templates, reservations, schedules and webhooks beside the bundles, and placements are replayed
    at the end.
    """

    def drawn(self, random: Random) -> Rates:
        """Draw the rates for one run. Some seeds leave a kind of fault out, so that the others also occur alone."""
        drawn = {}
        for one in fields(Rates):
            most, always = getattr(self.most, one.name), getattr(self.always, one.name)
            share = random.random()
            drawn[one.name] = max(always, most * random.random() if share < 0.6 else 0)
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
"""A short run of one bundle, in which the deadlines of moves pass soon."""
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
ROOMY = {**TIER, "maxNodes": 7}
"""With room for spares beside the machines of jobs."""


def a_cloud(random: Random) -> Odds:
    """Of which calls go wrong, and how long things take. Some seeds leave a kind of fault out."""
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


def a_fast_cloud(random: Random) -> Odds:
    """Instances boot well within the provision timeout. The lasting failures are in cloud_features.py."""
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
            settle_seconds=1200.0,  # a node that is deleted gives its jobs ten minutes to move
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
                "pool": {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}, ROOMY]},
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
