"""Drives the alert controller one reconcile at a time, without a store."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from rmctl.controllers.kinds.alert.controller import AlertController, AlertView
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.kinds.alert import Alert, AlertSpec, AlertStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.problem import ProblemCondition
from rmctl.resources.validation import parse

START = 1_000_000.0
OPS = {"mail": "ops@example.org"}
CHAT = {"url": {"secret": "chat", "key": "hook"}}


class AlertStage:
    """An alert, the problems that it observes, and the messages that it has sent."""

    def __init__(self, *to: dict[str, Any], **spec: Any) -> None:
        self.now = START
        self.events: list[str] = []
        self.problems: list[ProblemCondition] = []
        self.records: dict[str, EffectRecord] = {}
        document = {"to": list(to or (OPS,)), **spec}
        self.alert = Alert(
            ref=Ref("alert", "ops", "default"),
            uid="a-1",
            generation=1,
            resource_version=1,
            spec=parse(AlertSpec, document),
            status=AlertStatus(),
            document=document,
            created_at=START,
        )

    def problem(self, name: str, condition: str = "Available", *, reason: str = "NoCopyRunning") -> ProblemCondition:
        problem = ProblemCondition(
            Ref("bundle", name, "default"), f"u-{name}", condition, reason, "no replica is fully running", self.now, {}
        )
        self.problems.append(problem)
        return problem

    def resolve(self, name: str) -> None:
        self.problems = [problem for problem in self.problems if problem.ref.name != name]

    def after(self, seconds: float) -> AlertStage:
        self.now += seconds
        return self

    def run(self, *, delivered: bool = True) -> list[Effect]:
        """Reconcile once, and return the messages to send."""
        view = AlertView(self.problems, self.records)
        decision: Decision = AlertController().decide(self.alert, view, Facts(now=self.now, seed=1))
        assert isinstance(decision.status, AlertStatus)
        self.alert = replace(self.alert, status=decision.status)
        self.events += [event.type for event in decision.events]
        for effect in decision.effects:
            self.records[effect.key] = self.record(effect, "applied" if delivered else "pending")
        for key in decision.cancel:
            self.records[key] = replace(self.records[key], cancelled=True)
        return list(decision.effects)

    def record(self, effect: Effect, state: str, error: str | None = None) -> EffectRecord:
        return EffectRecord(
            uid="a-1", key=effect.key, owner=self.alert.ref, kind=effect.kind, provider=effect.provider,
            target=effect.target, generation=1, fingerprint=effect.fingerprint, request=effect.request, state=state,
            attempts=1, external_ref=None, code=None, error=error, created_at=self.now, started_at=self.now,
            completed_at=None, available_at=self.now, cancelled=False,
        )  # fmt: skip

    def text(self) -> str:
        return "\n".join(effect.request["text"] for effect in self.run())

    @property
    def ready(self) -> tuple[str, str, str]:
        condition = self.alert.status.conditions[0]
        return condition.status, condition.reason, condition.message
