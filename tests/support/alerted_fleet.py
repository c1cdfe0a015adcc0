"""A fleet of own machines and spot instances with a default alert, whose messages a test can read."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from rmctl import Context, Result, Spec, condition_false, condition_true
from rmctl.controllers.fleet import interruptions
from rmctl.controllers.providers.machines.audit import AUDIT_INTERVAL_SECONDS
from rmctl.controllers.providers.message_effect import PROVIDER
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import Absent, Applied, ApplyResult, Deferred, EffectRecord
from rmctl.resources.records.effect_kinds import SEND_MESSAGE
from rmctl.store import pauses, resources
from rmctl.store.auth.secrets import SecretFiles
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import FIXED, a_tier, ref_of
from tests.support.owners import AppUser
from tests.week import WeekFleet

MINUTE, HOUR, DAY = 60, 3600, 86_400
ON_CALL, DEAD = "on-call@example.org", "dead@example.org"
NODES = ("n1", "n2", "n3")


class Message(NamedTuple):
    at: float
    text: str
    problems: list[str]
    """Each new problem, as `RESOURCE REASON`."""


class Inbox:
    provider = PROVIDER
    creates = frozenset({SEND_MESSAGE})

    def __init__(self, fleet: AlertedFleet) -> None:
        self.safe = {SEND_MESSAGE: "token"}
        self._fleet = fleet

    def observe(self, _effect: EffectRecord, _reader: object) -> Absent:
        return Absent()

    def apply(self, effect: EffectRecord) -> ApplyResult:
        if effect.target == DEAD:
            return Deferred("connection refused", 60.0)
        items = [item for item in effect.request["items"] if item["state"] == "problem"]
        problems = [f"{item['resource']} {item['reason']}" for item in items]
        self._fleet.messages.append(Message(self._fleet.clock.time, effect.request["text"], problems))
        return Applied(effect.id)


class SiteSpec(Spec):
    fault: str = ""


def reconcile_site(ctx: Context, site: Any) -> Result:
    if site.spec.fault == "raises":
        raise RuntimeError("the registry is gone")
    if site.spec.fault == "unready":
        return ctx.settled(conditions=[condition_false("Ready", "FetchFailed", "the host answered 502")])
    finalizers = ["cleanup"] if site.spec.fault == "lingers" else []
    return ctx.settled(conditions=[condition_true("Ready", "Published")], finalizers=finalizers)


def service(version: int = 1, *, pool: str = "local", **entry: Any) -> Document:
    return a_bundle(a_job_entry(command=["serve", str(version)], **entry), pool=pool)


class AlertedFleet(WeekFleet):
    """A program takes `startup_seconds` to become ready, and an instance two minutes to boot."""

    def __init__(self, directory: Path) -> None:
        self.messages: list[Message] = []
        self.startup_seconds = 20.0
        self.hung: set[str] = set()
        """The bundles whose programs never become ready."""
        self._audited_at = 0.0
        super().__init__(directory, None)
        self.boot_seconds, self.becomes_ready = 120, False
        self.user = AppUser(self, SecretFiles(directory / "secrets", self.clock.token))
        self.user.body = reconcile_site
        self.user.redefine(spec=SiteSpec)
        self.apply("pool/local", {"tiers": [FIXED], "queue": {}})
        self.apply("pool/cloud", {"tiers": [a_tier(launchMode="spot")]})
        for name in NODES:
            self.join(name, vcpu=4)
        self.write(lambda tx: resources.create(tx, ALERT, {"to": [{"mail": ON_CALL}], "scope": "all"}))
        self.messages.clear()

    def _other_drivers(self) -> list[Any]:
        return [Inbox(self)]

    def run(self, seconds: float, step: float = 10) -> None:
        for _ in range(round(seconds / step)):
            self.advance(step, step)
            self._make_ready()
            self.manager.silence_detector.enqueue_silent_nodes()
            while claims := self.store.write(lambda tx: self.user.reconciler.claim_keys(tx, 1)):
                self.user.reconciler.run(claims[0])
            if self.clock.time >= self._audited_at + AUDIT_INTERVAL_SECONDS:
                self._audited_at = self.clock.time
                self.audit.settle()
            self._settle()

    def _make_ready(self) -> None:
        for agent in list(self.agents.values()):
            for name, instance in list(agent.instances.items()):
                is_up = instance.state == "running" and self.clock.time >= instance.started_at + self.startup_seconds
                if is_up and instance.job.partition(".")[0] not in self.hung:
                    agent.report(name, state="ready", ready_at=self.clock.time)

    def node_of(self, bundle: str) -> str:
        return next(job.status.node for job in self.list("job") if job.spec.bundle == bundle)

    def switch_off(self, node: str) -> Any:
        """Return the agent, for `reconnect`. Its processes are gone."""
        agent = self.agents[node]
        self.disconnect(node)
        agent.instances.clear()
        return agent

    def reclaim(self, node: str) -> None:
        machine = self.agents[node].machine
        self.write(partial(interruptions.record, node=node, document={"deadline": rfc3339(self.clock.time + 120)}))
        self.run(120)
        self.cloud.end(machine.id, "RECLAIMED")

    def pause(self, name: str, *, is_paused: bool = True) -> None:
        annotations = {pauses.PAUSED: "debugging"} if is_paused else {}
        self.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations=annotations))


ALERT = ref_of("alert/ops")._replace(project="default")
