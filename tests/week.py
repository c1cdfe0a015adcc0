"""A week of live channels on the virtual clock: `./dev night week`.

The controllers and the store are real. Twenty channels with backups meet three events whose feeds are
late, a spot storm, a shortage, a dead zone and a new image. Prints what viewers and the bill show, and exits 1 if a
channel was off the air for too long, or if the fleet has not recovered by the end.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import structlog

from rmctl.controllers.fleet import interruptions
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.controllers.providers.machines.audit import AUDIT_INTERVAL_SECONDS
from rmctl.controllers.providers.machines.cloud import NODE_TAG, TIER_TAG
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from tests.simulation.model.cloud import CloudWorld, SimulatedCloud
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_stage import REGIONS, clouds_in
from tests.support.elastic_fleet import SMALL, ZONES, Agent, ElasticFleet, a_tier

MINUTE, HOUR, DAY = 60, 3600, 86_400
CHANNELS = [f"channel-{number}" for number in range(20)]
EVENT_STARTS = {"match": 0.75 * DAY, "concert": 2.75 * DAY, "final": 6.25 * DAY}
EVENT_SECONDS = 3 * HOUR
FEED_DELAY_SECONDS = 10 * MINUTE
BOOT_SECONDS = 120
NOTICE_SECONDS = 120
PRICES = {"reserved": 0.06, "spot": 0.035, "on-demand": 0.1}
"""Dollars per hour. The reservation is billed whether or not it is used."""
RESERVATION = "cr-0123456789abcdef0"
RESERVED = 12
SPARES = 3
OLD_IMAGE, NEW_IMAGE = "ami-12c6146b", "ami-03cf127a"
BUSY_STEP_SECONDS = 5
WAITING_STEP_SECONDS = 30
QUIET_STEP_SECONDS = 30 * MINUTE
QUIET_AFTER_SECONDS = 130
MAX_OFF_AIR_SECONDS = {"channel": 2 * MINUTE, "event": 8 * MINUTE}
"""A channel may wait for a failover. An event may wait for its next retry, and for an instance."""


def tiers(image: str) -> list[Document]:
    def tier(name: str, zones: tuple[str, ...], machine: Document, **fields: object) -> Document:
        types = [{**SMALL, "pricePerHour": PRICES[name]}]
        machine = {"image": image, **machine}
        return a_tier(name, zones=list(zones), launchMode=name, machine=machine, candidateInstanceTypes=types, **fields)

    return [
        tier("reserved", ZONES[:1], {"capacityReservation": RESERVATION}, maxNodes=RESERVED),
        tier("spot", ZONES, {}, maxNodes=20),
        tier("on-demand", ZONES, {}),
    ]


def encoder() -> Document:
    needs = {"requiredCapacity": 2, "onRuntimeFailure": "preferSpare", "afterRestartLimit": "retry"}
    return a_job_entry("encode", requirements=needs, restartOn="always", migrationStrategy="overlap")


class WeekFleet(ElasticFleet):
    """Its cloud is in memory, because listing a hundred instances takes the EC2 mock a second."""

    def _start_server(self) -> None:
        self.cloud = CloudWorld(self.clock)
        self._client = SimulatedCloud(self.cloud, region=REGIONS["aws"])
        self._paces: dict[str, float] = {}
        super()._start_server()

    def reconnect(self, agent: Agent) -> None:
        self._connect(agent)

    def keep_pace(self) -> None:
        """Record the heartbeat interval that each node's jobs ask for, as its stream does."""
        for name in self.agents:
            if (seconds := self.facts.watched.pace_of(name)) != self._paces.get(name, 0.0):
                self._paces[name] = seconds
                self.facts.pace(name, seconds)


class Week:
    def __init__(self, fleet: WeekFleet) -> None:
        self.fleet = fleet
        self.began_at = fleet.clock.time
        self.off_air: Counter[str] = Counter()
        self.bill = 0.0
        self.lost_instances = 0
        self._random = Random(1)
        self._sweeper = ImprovementSweeper(fleet.store, fleet.clock, fleet.manager.fleet)
        self._agenda: list[tuple[float, Callable[[], object]]] = []
        self._has_aired: set[str] = set()
        self._cut_off: list[Agent] = []
        self._activity: object = None
        self._active_at = self._audited_at = 0.0

    @property
    def now(self) -> float:
        return self.fleet.clock.time - self.began_at

    def run(self) -> None:
        self._set_up()
        for name, start in EVENT_STARTS.items():
            self._at(start - HOUR, partial(self._schedule_event, name))
            self._at(start, lambda: None)
            self._at(start + FEED_DELAY_SECONDS, lambda: None)
            self._at(start + EVENT_SECONDS, lambda: None)
        for wave in range(4):
            self._at(1.5 * DAY + wave * 4 * MINUTE, partial(self._reclaim_spot, 0.3))
        self._at(2.5 * DAY, partial(self.fleet.cloud.sold_out_tiers.add, "spot"))
        self._at(2.5 * DAY, partial(self._reclaim_spot, 0.4))
        self._at(2.5 * DAY + HOUR, self.fleet.cloud.sold_out_tiers.clear)
        self._at(3.5 * DAY - MINUTE, lambda: None)  # heartbeats at short steps, so that the standbys count as steady
        self._at(3.5 * DAY, self._lose_zone)
        self._at(3.5 * DAY + 2 * HOUR, self._restore_zone)
        self._at(4.5 * DAY, lambda: self.fleet.apply("pool/local", {"tiers": tiers(NEW_IMAGE)}))
        while self.now < 7 * DAY:
            self._step()

    def _at(self, seconds: float, action: Callable[[], object]) -> None:
        self._agenda.append((seconds, action))
        self._agenda.sort(key=lambda item: item[0])

    def _set_up(self) -> None:
        fleet = self.fleet
        fleet.boot_seconds = BOOT_SECONDS
        fleet.becomes_ready = False
        fleet.cloud.reservation_sizes[RESERVATION] = RESERVED
        improve = ["separate", "outdated", "earlierTier"]
        fleet.apply("pool/local", {"tiers": tiers(OLD_IMAGE), "disruption": {"improve": improve}})
        policy = {"sameNode": "forbid", "sameAz": "forbid", "bothInterruptible": "forbid"}
        for name in CHANNELS:
            fleet.apply(f"bundle/{name}", a_bundle(encoder(), resiliencePolicy=policy, failover={"afterSeconds": 10}))
        shape = {"instanceType": SMALL["instanceType"], "region": REGIONS["aws"]}
        spares = {"pool": "local", "targetCount": SPARES, "shape": shape, "tiers": ["reserved", "on-demand"]}
        fleet.apply("spare-pool/live", spares)

    def _schedule_event(self, name: str) -> None:
        start = self.began_at + EVENT_STARTS[name]
        times = {"startDateTime": rfc3339(start), "endDateTime": rfc3339(start + EVENT_SECONDS)}
        self.fleet.apply(f"bundle/{name}", a_bundle(encoder(), deleteAfterSeconds=HOUR, **times))

    def _reclaim_spot(self, share: float) -> None:
        noticed = {notice.name for notice in self.fleet.list("interruption")}
        agents = [agent for agent in self.fleet.agents.values() if agent.machine.tags[TIER_TAG] == "spot"]
        agents = [agent for agent in agents if agent.name not in noticed]
        notice = {"deadline": rfc3339(self.fleet.clock.time + NOTICE_SECONDS)}
        for agent in self._random.sample(agents, round(share * len(agents))):
            self.lost_instances += 1
            self.fleet.write(partial(interruptions.record, node=agent.name, document=notice))
            self._at(self.now + NOTICE_SECONDS, partial(self.fleet.cloud.end, agent.machine.id, "RECLAIMED"))

    def _lose_zone(self) -> None:
        self.fleet.cloud.dead_zones.add(ZONES[0])
        self._cut_off = [agent for agent in self.fleet.agents.values() if agent.machine.zone == ZONES[0]]
        for agent in self._cut_off:
            self.fleet.disconnect(agent.name)

    def _restore_zone(self) -> None:
        self.fleet.cloud.dead_zones.clear()
        for agent in self._cut_off:
            if not agent.machine.ended:
                self.fleet.reconnect(agent)

    def _step(self) -> None:
        """Take short steps while anything changes or a channel is off the air, and long ones otherwise."""
        fleet = self.fleet
        while self._agenda and self._agenda[0][0] <= self.now:
            self._agenda.pop(0)[1]()
            self._active_at = self.now
        self._run_encoders()
        dark = self._list_off_air()
        activity = (len(fleet.cloud.instances), [(name, agent.reports) for name, agent in fleet.agents.items()])
        if activity != self._activity:
            self._activity, self._active_at = activity, self.now
        seconds: float = QUIET_STEP_SECONDS
        if self.now - self._active_at < QUIET_AFTER_SECONDS:
            seconds = BUSY_STEP_SECONDS
        elif dark or self._has_stragglers():
            seconds = WAITING_STEP_SECONDS
        if self._agenda:
            seconds = min(seconds, self._agenda[0][0] - self.now)
        self.off_air.update(dict.fromkeys(dark, seconds))
        self.bill += self._hourly_cost() * seconds / HOUR
        fleet.advance(seconds, step=seconds)
        self._run_background_tasks()

    def _run_encoders(self) -> None:
        """An encoder that has started becomes ready, or exits if its feed is not there yet."""
        for agent in list(self.fleet.agents.values()):
            for name in [name for name, instance in agent.instances.items() if instance.state == "running"]:
                if self._has_feed(agent.instances[name].job.partition(".")[0]):
                    agent.report(name, state="ready", ready_at=self.fleet.clock.time)
                else:
                    agent.report(name, state="exited", code=1, cause="exited", ran_seconds=5.0)

    def _has_feed(self, bundle: str) -> bool:
        start = EVENT_STARTS.get(bundle)
        return start is None or start + FEED_DELAY_SECONDS <= self.now < start + EVENT_SECONDS

    def _list_off_air(self) -> list[str]:
        """A channel is on the air while a reachable instance runs a ready encoder of its active replica."""
        instances = (instance for agent in self.fleet.agents.values() for instance in agent.instances.values())
        ready = {instance.job for instance in instances if instance.state == "ready"}
        roles = {bundle.name: bundle.status.active.role for bundle in self.fleet.list("bundle") if bundle.status.active}
        due = [name for name in (*CHANNELS, *EVENT_STARTS) if self._has_feed(name)]
        on_air = {name for name in due if f"{name}.{roles.get(name, 'primary')}.encode" in ready}
        self._has_aired |= on_air
        return [name for name in due if name not in on_air and (name in self._has_aired or name in EVENT_STARTS)]

    def _hourly_cost(self) -> float:
        rented = (instance.tags[TIER_TAG] for instance in self.fleet.cloud.live_instances)
        return RESERVED * PRICES["reserved"] + sum(PRICES[tier] for tier in rented if tier != "reserved")

    def _run_background_tasks(self) -> None:
        fleet = self.fleet
        fleet.keep_pace()
        fleet.manager.overdue_detector.check()
        fleet.manager.silence_detector.enqueue_silent_nodes()
        self._sweeper.step()
        if self._has_stragglers():
            fleet.boot_watch.poll()
            if self.now - self._audited_at >= AUDIT_INTERVAL_SECONDS:
                self._audited_at = self.now
                fleet.audit.settle()

    def _has_stragglers(self) -> bool:
        """Return True while an instance is booting or cut off, or a node has outlived its instance."""
        return not len(self.fleet.cloud.live_instances) == len(self.fleet.agents) == len(self.fleet.list("node"))

    def list_faults(self) -> list[str]:
        fleet = self.fleet
        faults = [
            f"{name} was off the air for {seconds:.0f} s"
            for name, seconds in self.off_air.items()
            if seconds > MAX_OFF_AIR_SECONDS["event" if name in EVENT_STARTS else "channel"]
        ]
        instances = fleet.cloud.live_instances
        if len(instances) != 2 * len(CHANNELS) + SPARES:
            faults.append(f"{len(instances)} instances are left for {2 * len(CHANNELS)} jobs and {SPARES} spares")
        if outdated := [each.tags[NODE_TAG] for each in instances if each.request.image != NEW_IMAGE]:
            faults.append(f"{len(outdated)} instances still have the old image, such as {outdated[0]}")
        if (used := sum(each.tags[TIER_TAG] == "reserved" for each in instances)) != RESERVED:
            faults.append(f"only {used} of {RESERVED} reserved instances are in use")
        for bundle in fleet.list("bundle"):
            degraded = conditions.find(bundle.status.conditions, "ResilienceDegraded")
            if degraded is not None and degraded.status == "True":
                faults.append(f"{bundle.name}: {degraded.message}")
        return faults


def main() -> int:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("error"))
    with TemporaryDirectory() as directory, clouds_in(Path(directory)) as clouds:
        fleet = WeekFleet(Path(directory) / "state", clouds)
        week = Week(fleet)
        week.run()
        faults = week.list_faults()
        fleet.store.close()
    for fault in faults:
        print(fault)
    channels = sum(week.off_air[name] for name in CHANNELS)
    events = sum(week.off_air[name] for name in EVENT_STARTS)
    print(
        f"off the air: channels {channels:.0f} s, events {events:.0f} s; {len(fleet.cloud.instances)} launches, "
        f"{fleet.cloud.refusals} refused, {week.lost_instances} reclaimed; ${week.bill:.2f}"
    )
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
