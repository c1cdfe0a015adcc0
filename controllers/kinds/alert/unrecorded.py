"""Tells the alerts' destinations that the server cannot write, with the only effects that are not recorded."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial

import structlog

from rmctl.controllers.kinds.alert.controller import AlertController, AlertView
from rmctl.controllers.runtime.decision import Facts
from rmctl.controllers.runtime.driver import EffectDriver
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.alert import Alert, AlertStatus, Delivery
from rmctl.resources.model import updated
from rmctl.resources.records.effect import Applied, Effect, EffectRecord
from rmctl.resources.records.problem import ProblemCondition
from rmctl.resources.values import changed
from rmctl.store import pauses, resources, server_problems
from rmctl.store.environment import Environment
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.effect")
CHECK_SECONDS = 2.0


@dataclass
class _Incident:
    """What the store would hold for one alert. The `uid` keeps its message IDs apart from the recorded ones."""

    uid: str
    status: AlertStatus = field(default_factory=AlertStatus)
    messages: dict[str, EffectRecord] = field(default_factory=dict)

    @property
    def is_open(self) -> bool:
        return any(delivery.reported or delivery.ended for delivery in self.status.deliveries)


class UnrecordedAlerts:
    """Runs the alert controller in memory, on that one problem.

    Every alert gets it, whatever its scope and selector, because none of them can report anything else meanwhile.
    """

    def __init__(self, store: Store, environment: Environment, driver: EffectDriver, *, dry: bool = False) -> None:
        self._dry = dry
        self._store = store
        self._environment = environment
        self._driver = driver
        self._incidents: dict[str, _Incident] = {}
        self._task = PeriodicTask(environment, "unrecorded-alerts", self.check, CHECK_SECONDS)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def check(self) -> None:
        """Raises Failed if the alerts cannot be read either."""
        outage = server_problems.find_outage(self._store)
        if outage is None and not self._incidents:
            return
        with self._store.read() as tx:
            if self._dry or pauses.find_hold(tx) is not None:
                return
            tx.corrupt_rows = {}
            stored = resources.list_all(tx, "alert")
        incidents = {}
        for alert in stored:
            if isinstance(alert, Alert) and not alert.deleting and pauses.PAUSED not in alert.annotations:
                incident = self._incidents.get(alert.uid) or _Incident(self._environment.uuid())
                self._reconcile(alert, incident, outage)
                if incident.is_open:
                    incidents[alert.uid] = incident
        self._incidents = incidents

    def _reconcile(self, alert: Alert, incident: _Incident, outage: ProblemCondition | None) -> None:
        known = {delivery.to: delivery for delivery in incident.status.deliveries}
        # With another generation, the controller would send a test message.
        deliveries = tuple(
            updated(known.get(to.label) or Delivery(to=to.label), generation=alert.generation) for to in alert.spec.to
        )
        alert = changed(alert, uid=incident.uid, status=updated(incident.status, deliveries=deliveries))
        view, now = AlertView([outage] if outage else [], dict(incident.messages)), self._environment.now()
        decision = AlertController().decide(alert, view, Facts(whole_milliseconds(now)))
        assert isinstance(decision.status, AlertStatus)
        incident.status = decision.status
        for key in view.effects.keys() - {f"send/{delivery.message}" for delivery in decision.status.deliveries}:
            del incident.messages[key]
        for effect in decision.effects:
            record = incident.messages[effect.key] = _pending(alert, effect, now)
            self._environment.spawn("unrecorded-message", partial(self._send, incident, record))

    def _send(self, incident: _Incident, record: EffectRecord) -> None:
        """Make one attempt. If it fails, the controller repeats the content in its next message."""
        result = self._driver.apply(record)
        log.warning("attempted an unrecorded alert", alert=record.owner.name, to=record.target, result=str(result))
        incident.messages[record.key] = replace(record, state="applied" if isinstance(result, Applied) else "rejected")


def _pending(alert: Alert, effect: Effect, now: float) -> EffectRecord:
    return EffectRecord(
        uid=alert.uid,
        key=effect.key,
        owner=alert.ref,
        kind=effect.kind,
        provider=effect.provider,
        target=effect.target,
        generation=alert.generation,
        fingerprint="",
        request=effect.request,
        state="pending",
        attempts=1,
        created_at=now,
    )
