"""Every cause of disruption against every rule, with the real controllers.

The job under test, `db`, has a volume and a co-located job, and belongs to the active replica of a bundle with
failover. Each case invokes one rule, requests one disruption, and then lifts the rule.
"""

from __future__ import annotations

from contextlib import suppress
from typing import get_args

import pytest

from rmctl.api.http.operations.switching import request_switch
from rmctl.controllers.fleet import drains, volume_requests
from rmctl.controllers.providers.agent_commands import StopJob, WriteFiles
from rmctl.controllers.workloads.disruption import Budget, Request, Wait, may_disrupt
from rmctl.controllers.workloads.disruption_causes import Cause
from rmctl.resources.conditions import condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.kinds.job_protection import Protection
from tests.support.builders import a_job_entry
from tests.support.cloud_stage import clouds_in
from tests.support.disruptions import BACKUP, has_stop, protect, silence
from tests.support.elastic_fleet import ref_of
from tests.support.job_stage import a_peer
from tests.support.traffic_fleet import traffic_fleet
from tests.unit.controllers.test_replicas import service

SHOP, DB, PG = "bundle/shop", "job/shop/primary/db", "volume/shop/primary/pg"
RULES = ("RunningToCompletion", "Protected", "NodeSilent", "Busy", "LastReady", "Active")
W, G = "waits", "goes ahead"
EXPECTED = {
    "update": (W, W, W, W, W, W),
    "ownerRestart": (W, W, W, W, W, W),
    "move": (W, W, W, W, W, W),
    "scheduledBackup": (W, W, W, W, W, W),
    "reload": (W, W, W, W, W, G),
    "backup": (W, W, W, W, G, W),
    "volumeMove": (W, W, W, W, G, W),
    "plannedSwitch": (W, W, W, G, G, G),
    "stoppedJob": (W, W, W, G, G, G),
    "newSchedule": (W, W, W, G, G, G),
    "addresses": (W, G, W, W, G, G),
    "jobRestart": (W, G, W, G, G, G),
    "colocation": (W, G, W, G, G, G),
    "preemption": (G, W, W, G, G, G),
    "stop": (G, G, G, G, G, G),
    "deletion": (G, G, G, G, G, G),
    "eviction": (G, G, G, G, G, G),
    "nextRun": (G, G, G, G, G, G),
    "gang": (G, G, G, G, G, G),
    "demotion": (G, G, G, G, G, G),
    "volumeData": (G, G, G, G, G, G),
    "notRunning": (G, G, G, G, G, G),
    "forcedVolumeMove": (W, G, W, W, G, G),
}


@pytest.fixture(scope="module")
def clouds(tmp_path_factory):
    with clouds_in(tmp_path_factory.mktemp("clouds")) as instance:
        yield instance


@pytest.fixture
def fleet(tmp_path, clouds):
    """A fleet without nodes. Call `set_up`."""
    with traffic_fleet(tmp_path, clouds) as instance:
        instance.secrets["default", "backups", "password"] = "hunter2"
        yield instance


class Shop:
    """The bundle, with one method per cause."""

    def __init__(self, fleet, cause, rule):
        self.fleet, self.rule = fleet, rule
        self.switches = []
        """The reason for the bundle's latest switch, at each stop or reload of `db`."""
        self.db = {"runToCompletion": True} if rule == "RunningToCompletion" else {}
        self.mounts = () if cause == "move" else ("pg",)  # a job with a volume moves by a volume move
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
        replicas = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {"enabled": True, "afterSeconds": 60}}
        jobs = [service("db", *self.mounts, **self.db), service("web")]
        volumes = {"volumes": list(self.mounts), "persistentVolumes": True} if self.mounts else {}
        self.fleet.apply(SHOP, {"pool": "local", "network": "private", "jobs": jobs, **volumes, **replicas, **spec})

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
            case "deletion":
                fleet.delete(SHOP)
            case "eviction":
                self._drain(force=True, reason="fire", timeoutMs=0)
            case "demotion":
                fleet.write(lambda tx: request_switch(tx, ref_of(SHOP), SwitchRequest(role="backup", force=True)))
            case "volumeData":
                self._operate("reset")


WITHOUT_SCENE = {"plannedSwitch", "newSchedule", "colocation", "preemption", "nextRun", "gang", "notRunning"}
"""These need another kind of job than `db`. The last test covers their rules, and their own tests the rest."""
IMPOSSIBLE = {
    ("demotion", "RunningToCompletion"),  # `onDemotion` is for services
    *((cause, "NodeSilent") for cause in ("backup", "volumeMove", "forcedVolumeMove", "volumeData")),  # refused
}
IN_CI = {"update", "move", "scheduledBackup", "volumeMove", "jobRestart"}
CASES = [
    pytest.param(cause, rule, expected, marks=[] if cause in IN_CI else [pytest.mark.night])
    for cause, row in EXPECTED.items()
    for rule, expected in zip(RULES, row, strict=True)
    if cause not in WITHOUT_SCENE and (cause, rule) not in IMPOSSIBLE
]


@pytest.mark.parametrize(("cause", "rule", "expected"), CASES)
def test_a_cause_waits_for_every_rule_that_it_does_not_waive(fleet, cause, rule, expected):
    shop = Shop(fleet, cause, rule)
    if cause == "scheduledBackup":
        fleet.advance(-fleet.clock.time % 60 + (35 if rule == "NodeSilent" else 55), step=60)
    shop.invoke_rule()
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
