"""Every cause of disruption against every rule, with the real controllers.

The job under test, `db`, has a volume and a co-located job, and belongs to the active replica of a bundle with
failover. Each case invokes one rule, requests one disruption, and then lifts the rule. The causes that need
another kind of job have scenes of their own.
"""

from __future__ import annotations

from contextlib import suppress
from typing import ClassVar, get_args

import pytest

from rmctl.api.http.operations.switching import request_switch
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.providers.agent_commands import StopJob, WriteFiles
from rmctl.controllers.workloads.disruption.causes import Cause
from rmctl.controllers.workloads.disruption.policy import Budget, Request, Wait, may_disrupt
from rmctl.resources.conditions import condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.kinds.job import Deferral
from rmctl.resources.kinds.job_fields.protection import Protection
from rmctl.resources.records.effect import NO_PROGRAM, Rejected
from tests.fixtures.traffic_fleets import traffic_fleet_with_backup_secret  # noqa: F401
from tests.support.builders import a_job_entry
from tests.support.disruptions import BACKUP, active_role, has_stop, protect, silence
from tests.support.elastic_fleet import ref_of
from tests.support.job_stage import a_peer
from tests.support.shop_bundle import service

SHOP, DB, WEB, PG = "bundle/shop", "job/shop/primary/db", "job/shop/primary/web", "volume/shop/primary/pg_data"
REPLICAS = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {"enabled": True, "afterSeconds": 60}}
ALL_AT_ONCE = {"update": {"strategy": "allAtOnce"}}
"""Gives both replicas a new spec together, so that only the gate can hold the primary back."""
RULES = ("RunningToCompletion", "Protected", "NodeSilent", "UpdateBlocked", "Busy", "LastReady", "Active")
W, G = "waits", "goes ahead"
EXPECTED = {
    "update": (W, W, W, W, W, W, W),
    "ownerRestart": (W, W, W, W, W, W, W),
    "move": (W, W, W, W, W, W, W),
    "scheduledBackup": (W, W, W, W, W, W, W),
    "reload": (W, W, W, W, W, W, G),
    "backup": (W, W, W, W, W, G, W),
    "volumeMove": (W, W, W, W, W, G, W),
    "plannedSwitch": (W, W, W, G, G, G, G),
    "stoppedJob": (W, W, W, G, G, G, G),
    "newSchedule": (W, W, W, G, G, G, G),
    "addresses": (W, G, W, W, W, G, G),
    "jobRestart": (W, G, W, W, G, G, G),
    "colocation": (W, G, W, W, G, G, G),
    "preemption": (G, W, W, G, G, G, G),
    "scaleToZero": (W, W, W, G, G, G, G),
    "stop": (G, G, G, G, G, G, G),
    "endTime": (G, G, G, G, G, G, G),
    "scaleDown": (G, G, G, G, G, G, G),
    "deletion": (G, G, G, G, G, G, G),
    "eviction": (G, G, G, G, G, G, G),
    "nextRun": (G, G, G, G, G, G, G),
    "gang": (G, G, G, G, G, G, G),
    "demotion": (G, G, G, W, G, G, G),
    "volumeData": (G, G, G, G, G, G, G),
    "notRunning": (G, G, G, G, G, G, G),
    "forcedVolumeMove": (W, G, W, G, W, G, G),
}


class Shop:
    """The bundle, with one method per cause."""

    def __init__(self, fleet, cause, rule):
        self.fleet, self.rule = fleet, rule
        self.switches = []
        """The reason for the bundle's latest switch, at each stop or reload of `db`."""
        self.db = {"runToCompletion": True} if rule == "RunningToCompletion" else {}
        self.mounts = () if cause == "move" else ("pg_data",)  # a job with a volume moves by a volume move
        if cause == "reload":
            self.db |= {"reloadSignal": "HUP", "files": {"conf": {"text": "1"}}}
        if cause == "demotion":
            self.db |= {"onDemotion": "restart"}
        fleet.set_up(3)
        if cause == "addresses":
            self.db |= {"env": {"CACHE": "${job.cache/kv.port}"}}
            self._cache("6379/tcp")
        self._apply()
        fleet.advance(1)
        self.before, self.node = fleet.get(DB), fleet.get(DB).status.node
        if self.mounts:
            fleet.apply(PG, {"backup": BACKUP})
        self._watch_commands(fleet.agents[self.node])

    def _apply(self, **spec):
        jobs = [service("db", *self.mounts, **self.db), service("web")]
        volumes = {"volumes": list(self.mounts), "persistentVolumes": True} if self.mounts else {}
        self.fleet.apply(SHOP, {"pool": "local", "network": "private", "jobs": jobs, **volumes, **REPLICAS, **spec})

    def _cache(self, port):
        entry = a_job_entry("kv", node="c", requirements={"requiredCapacity": 0.1, "requiredHostPorts": [port]})
        self.fleet.apply("bundle/cache", {"pool": "local", "jobs": [entry]})

    def _watch_commands(self, agent):
        execute = agent.execute

        def watching(command):
            if isinstance(command, StopJob | WriteFiles) and command.instance == self.before.status.instance_id:
                self.switches.append(self.fleet.get(SHOP).status.active.reason)
            return execute(command)

        agent.execute = watching

    @property
    def is_disrupted(self):
        return bool(self.switches) or has_stop(self.fleet, self.before)

    def invoke_rule(self):
        fleet = self.fleet
        match self.rule:
            case "Protected":
                protect(fleet, DB)
            case "NodeSilent":
                silence(fleet, self.node)
            case "UpdateBlocked":
                self.db |= {"secretEnv": {"KEY": {"secret": "absent", "key": "k"}}}
                self._apply(**ALL_AT_ONCE)
                assert fleet.get(DB).status.deferred.reason in ("NoSecret", "RunningToCompletion")
            case "Busy":
                fleet.becomes_ready = False
                fleet.apply("job/shop/backup/web", {"restartedAt": self._now()})
            case "LastReady":
                fleet.becomes_ready = False
                fleet.set_ready("job/shop/backup/db", ready=False)

    def lift_rule(self):
        fleet = self.fleet
        fleet.unheard.clear()
        fleet.becomes_ready = True
        protect(fleet, DB, None)
        if self.db.pop("secretEnv", None):
            self._apply()
        for agent in fleet.agents.values():
            for instance in [each for each in agent.instances.values() if each.state in ("running", "ready")]:
                agent.report(instance.id, state="ready", ready=True, ready_at=fleet.clock.time)

    def _now(self):
        self.fleet.clock.time += 1
        return rfc3339(int(self.fleet.clock.time))

    def _operate(self, action, **options):
        with suppress(volume_requests.VolumeRefused):
            self.fleet.write(lambda tx: volume_requests.begin(tx, ref_of(PG), action, **options))

    def _drain(self, **spec):
        self.fleet.write(lambda tx: drains.request(tx, self.node, spec))

    def request(self, cause):  # noqa: C901 - one case per cause
        fleet = self.fleet
        match cause:
            case "update":
                self.db |= {"env": {"VERSION": "2"}}
                self._apply()
            case "ownerRestart":
                self._apply(restartedAt=self._now())
            case "move":
                self._drain()
            case "scheduledBackup":
                fleet.apply(PG, {"backup": {**BACKUP, "schedule": {"cron": "* * * * *"}}})
            case "reload":
                self.db |= {"files": {"conf": {"text": "2"}}}
                self._apply()
            case "backup":
                self._operate("backup")
            case "volumeMove":
                self._operate("move")
            case "forcedVolumeMove":
                self._operate("move", force=True)
            case "stoppedJob":
                fleet.apply(DB, {"active": False})
                self._drain()
            case "addresses":
                self._cache("6380/tcp")
            case "jobRestart":
                fleet.apply(DB, {"restartedAt": self._now()})
            case "stop":
                fleet.apply(DB, {"active": False, "restartedAt": self._now()})
            case "endTime":
                self._apply(endDateTime=self._now())
            case "scaleToZero":
                self.db |= {"count": 0}
                self._apply()
            case "scaleDown":
                self.fleet.apply(SHOP, {"jobs": [service("web")], **ALL_AT_ONCE})
            case "deletion":
                fleet.delete(SHOP)
            case "eviction":
                self._drain(force=True, reason="fire", timeoutMs=0)
            case "demotion":
                fleet.write(lambda tx: request_switch(tx, ref_of(SHOP), SwitchRequest(role="backup", force=True)))
            case "volumeData":
                self._operate("reset")


class Scene(Shop):
    """For a cause that needs another kind of job than `db` with its volume and its private network."""

    fields: ClassVar = {}
    """What the cause requires of `db`."""

    def __init__(self, fleet, cause, rule):
        self.fleet, self.rule, self.switches = fleet, rule, []
        self.db = self.fields | ({"runToCompletion": True} if rule == "RunningToCompletion" else {})
        fleet.set_up(4)
        self.prepare()
        self.before, self.node = fleet.get(DB), fleet.get(DB).status.node
        self._watch_commands(fleet.agents[self.node])

    def prepare(self):
        self._apply()
        self.fleet.advance(1)

    def entries(self):
        return [entry("db", **self.db), entry("web")]

    def _apply(self, **spec):
        self.fleet.apply(SHOP, {"pool": "local", "jobs": self.entries(), **REPLICAS, **ALL_AT_ONCE, **spec})


class PlannedSwitch(Scene):
    """`web` is drained from a node of its own, and the switch would restart `db`."""

    fields: ClassVar = {"onDemotion": "restart", "count": 2}

    def entries(self):
        return [entry("db", **self.db), entry("web", separateFrom=["db"])]

    def invoke_rule(self):
        if self.rule == "Busy":  # a permit in the standby would hold `web` itself back
            self.fleet.becomes_ready = False
            self.fleet.apply(f"{DB}-2", {"restartedAt": self._now()})
        else:
            super().invoke_rule()

    def request(self, _cause):
        node = self.fleet.get(WEB).status.node
        self.fleet.write(lambda tx: drains.request(tx, node, {}))

    @property
    def is_disrupted(self):
        return active_role(self.fleet, SHOP) == ("backup", "Planned")


class NewSchedule(Scene):
    def request(self, _cause):
        self.db |= {"schedule": {"cron": "0 0 1 1 *"}, "env": {"VERSION": "2"}}
        self._apply()


class Colocation(Scene):
    """`web` has left for a node that has its program. `db` is due to follow once `web` is ready there."""

    def entries(self):
        return [entry("db", **self.db), entry("web", coLocateWith=["db"])]

    def prepare(self):
        super().prepare()
        fleet, node = self.fleet, self.fleet.get(DB).status.node
        if self.rule == "UpdateBlocked":  # a later change of the bundle would make `web` forget the rejected start
            super().invoke_rule()
        fleet.refusal = lambda agent, _start: Rejected("no such file", NO_PROGRAM) if agent.name == node else None
        fleet.becomes_ready = False
        fleet.apply(WEB, {"restartedAt": self._now()})
        fleet.wait(lambda: fleet.get(WEB).status.node not in (None, node), 12)
        fleet.becomes_ready = True

    def invoke_rule(self):
        if self.rule != "UpdateBlocked":
            super().invoke_rule()

    def lift_rule(self):
        if self.rule == "UpdateBlocked":
            self.db["env"] = {"VERSION": "2"}
        super().lift_rule()

    def request(self, _cause):
        fleet, status = self.fleet, self.fleet.get(WEB).status
        fleet.agents[status.node].report(status.instance_id, state="ready", ready=True, ready_at=fleet.clock.time)
        fleet.advance(1)


class Preemption(Scene):
    fields: ClassVar = {"preemptible": True}

    def entries(self):
        return [entry("db", **self.db), entry("web", separateFrom=["db"])]

    def prepare(self):
        self.fleet.apply("pool/local", {"queue": {"backfill": True}})
        super().prepare()

    def request(self, _cause):
        urgent = a_job_entry("job", node=self.node, requirements={"requiredCapacity": 4})
        self.fleet.apply("bundle/urgent", {"pool": "local", "jobs": [urgent]})


class NextRun(Scene):
    fields: ClassVar = {"schedule": {"cron": "* * * * *", "overlap": "replace"}}

    def prepare(self):
        self._apply()
        self.fleet.advance(60 - self.fleet.clock.time % 60, step=10)

    def request(self, _cause):
        self.fleet.advance(55 - self.fleet.clock.time % 60, step=10)


class Gang(Scene):
    """The other member fails on another node."""

    fields: ClassVar = {"gang": True, "count": 2, "ports": ["8700/tcp"]}

    def _apply(self, **spec):
        super()._apply(resiliencePolicy=None, failover=None, **spec)

    def request(self, _cause):
        self.fleet.exit(f"{DB}-2", 1)


class NotRunning(Scene):
    """`db` is placed early, together with `web`, and gives up its node when its dependency fails."""

    fields: ClassVar = {"after": {"migrate": "completed"}}

    def entries(self):
        migrate = entry("migrate", runToCompletion=True, separateFrom=["db"])
        migrate["requirements"]["onRuntimeFailure"] = "drop"
        return [entry("db", **self.db), entry("web", coLocateWith=["db"]), migrate]

    def _apply(self):
        super()._apply(failover=None)

    def request(self, _cause):
        self.fleet.exit("job/shop/primary/migrate", 1)

    @property
    def is_disrupted(self):
        return self.fleet.get(DB).status.attempt != self.before.status.attempt


def entry(name, ports=(), **fields):
    requirements = {"requiredCapacity": 0.25, "essential": False, "requiredHostPorts": list(ports)}
    return a_job_entry(name, requirements=requirements, **fields)


SCENES = {
    "plannedSwitch": PlannedSwitch,
    "newSchedule": NewSchedule,
    "colocation": Colocation,
    "preemption": Preemption,
    "nextRun": NextRun,
    "gang": Gang,
    "notRunning": NotRunning,
}
IMPOSSIBLE = {
    *((cause, "RunningToCompletion") for cause in ("demotion", "plannedSwitch")),  # `onDemotion` is for services
    *((cause, "NodeSilent") for cause in ("backup", "volumeMove", "forcedVolumeMove", "volumeData")),  # refused
    *(("plannedSwitch", rule) for rule in ("LastReady", "Active")),  # it needs a fit standby, and is the switch
    *(("nextRun", rule) for rule in ("LastReady", "Active")),  # a cron job has no peers, and no replica needs it
    *(("gang", rule) for rule in ("Busy", "LastReady", "Active")),  # a gang has neither peers nor a backup replica
    *(("notRunning", rule) for rule in ("UpdateBlocked", "LastReady", "Active")),  # they guard a ready instance
    ("addresses", "UpdateBlocked"),  # it applies only to a job without a kept spec
}
"""The last test covers these."""
HELD_BY_BUNDLE = {("scaleDown", "Protected"): W}
"""The bundle keeps such a job as surplus, so the policy is not asked."""
IN_CI = {"update", "move", "scheduledBackup", "volumeMove", "jobRestart"}
CASES = [
    pytest.param(
        cause, rule, HELD_BY_BUNDLE.get((cause, rule), expected), marks=[] if cause in IN_CI else [pytest.mark.night]
    )
    for cause, row in EXPECTED.items()
    for rule, expected in zip(RULES, row, strict=True)
    if (cause, rule) not in IMPOSSIBLE
]


@pytest.mark.parametrize(("cause", "rule", "expected"), CASES)
def test_a_cause_waits_for_every_rule_that_it_does_not_waive(fleet, cause, rule, expected):
    shop = SCENES.get(cause, Shop)(fleet, cause, rule)
    if cause == "scheduledBackup":
        fleet.advance(-fleet.clock.time % 60 + (35 if rule == "NodeSilent" else 55), step=60)
    shop.invoke_rule()
    assert not shop.is_disrupted
    shop.request(cause)
    if rule == "Active":
        fleet.wait(lambda: shop.is_disrupted, 12)
        assert (W if shop.switches[0] == "Planned" else G) == expected
        return
    fleet.advance(12, step=6)
    assert (G if shop.is_disrupted else W) == expected
    if expected == W and rule != "RunningToCompletion":
        shop.lift_rule()
        fleet.advance(30, step=30)
        fleet.wait(lambda: shop.is_disrupted, 12)


def test_a_job_whose_update_is_blocked_follows_an_address_with_its_kept_spec(fleet):
    shop = Shop(fleet, "addresses", "UpdateBlocked")
    shop.invoke_rule()
    shop.request("addresses")
    fleet.advance(12, step=6)
    status = fleet.get(DB).status
    assert shop.is_disrupted
    assert (status.phase, status.deferred.reason) == ("running", "NoSecret")
    start = next(each for each in fleet.agents[status.node].starts if each.instance == status.instance_id)
    assert not start.spec.secret_env


def invoking(rule):
    """Return a job and its siblings, for which this rule is the first to apply."""
    name, peer = "ch.primary.web", "ch.primary.web-2"
    match rule:
        case "RunningToCompletion":
            return a_peer(name, spec={"runToCompletion": True}), []
        case "Protected":
            return a_peer(name, protection=Protection(until=4e9, by="bundle/ch")), []
        case "NodeSilent":
            return a_peer(name, conditions=(condition("Ready", None, "NodeSilent"),)), []
        case "UpdateBlocked":
            return a_peer(name, deferred=Deferral(cause="update", reason="NoImage", message="")), []
        case "Busy":
            return a_peer(name), [a_peer(peer, permit="update"), a_peer("ch.primary.web-3")]
        case "LastReady":
            return a_peer(name), [a_peer(peer, ready=False)]
    active, standby = (
        {"failoverSeconds": 2, "replica": {"state": state, "term": 1, "vital": True}} for state in ("active", "standby")
    )
    return a_peer(name, spec=active), [a_peer("ch.backup.web", spec=standby)]


def test_the_policy_gives_the_same_answers_for_every_cause():
    def row(cause):
        verdicts = {rule: may_disrupt(*invoking(rule), Request(cause), Budget()) for rule in RULES}
        assert all(verdict.reason == rule for rule, verdict in verdicts.items() if isinstance(verdict, Wait))
        return tuple(W if isinstance(verdict, Wait) else G for verdict in verdicts.values())

    assert {cause: row(cause) for cause in get_args(Cause)} == {cause: EXPECTED[cause] for cause in get_args(Cause)}


@pytest.mark.parametrize(("is_active", "waits"), [(True, False), (False, True)])
def test_a_peer_that_is_serving_after_a_stop_does_not_spare_the_switch(is_active, waits):
    job, standby = invoking("Active")
    replica = {"failoverSeconds": 2, "replica": {"state": "active", "term": 1, "vital": True}}
    peer = a_peer("ch.primary.web-2", spec=replica | {"active": is_active})
    assert isinstance(may_disrupt(job, [peer, *standby], Request("update"), Budget()), Wait) == waits
