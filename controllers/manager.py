"""The controller manager, which starts and stops the runtime's components in order."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.liveness.overdue import OverdueDetector
from rmctl.controllers.fleet.liveness.silence import SilenceDetector
from rmctl.controllers.fleet.retention import CHORES
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.runtime.controller import Controller
from rmctl.controllers.runtime.driver import EffectDriver
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.controllers.runtime.housekeeping import Housekeeping, Retention
from rmctl.controllers.runtime.membership import Membership
from rmctl.controllers.runtime.reconcile_loop import MAX_RECONCILES_PER_TX, ReconcileLoop
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.store import effects, listing, nodes, pauses, queue, resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.capacity import unheard
from rmctl.store.cluster import servers
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.maintenance import retention
from rmctl.store.store import Store

SETTINGS = "settings"
"""The owner of an effects hold that comes from the server's settings. Removing the setting releases the hold."""


class Manager:
    """Runs the controllers against one store, both in production and in simulation."""

    def __init__(
        self,
        store: Store,
        environment: Environment,
        controllers: Mapping[str, Controller[Any, Any]],
        drivers: Sequence[EffectDriver],
        *,
        effect_workers: int = 8,
        max_per_tx: int = MAX_RECONCILES_PER_TX,
        gather_seconds: float = 0.0,
        timer_slack_seconds: float = 0.0,
        dry: bool = False,
        retention: Retention | None = None,
        scheduling: Scheduling = DEFAULT_SCHEDULING,
        membership: Membership | None = None,
        secrets: SecretFiles | None = None,
    ) -> None:
        """If `dry` is set, effects are recorded but not applied. If `retention` is None, nothing is ever pruned.

        A shared store requires a `membership`.
        """
        self._membership = membership
        self.store = store
        self._dry = dry
        self.started_at = environment.now()
        self.fleet = Fleet(store, scheduling)
        self._domain = domain = FleetDomain(self.fleet, environment)
        self.reconciler = ReconcileLoop(
            store,
            domain,
            environment,
            controllers,
            max_per_tx=max_per_tx,
            gather_seconds=gather_seconds,
            timer_slack_seconds=timer_slack_seconds,
            started_at=self.started_at,
        )
        self.effects = tuple(
            EffectWorkers(
                store,
                domain,
                environment,
                driver,
                workers=effect_workers,
                started_at=self.started_at,
                dry=dry,
                membership=membership,
            )
            for driver in drivers
        )
        self.silence_detector = SilenceDetector(store, environment, self.reconciler.epoch, self.fleet.min_silence)
        self.overdue_detector = OverdueDetector(store, environment)
        self.housekeeping: Housekeeping | None = None
        if retention is not None:
            self.housekeeping = Housekeeping(store, environment, retention, CHORES, secrets, self.reconciler.epoch)
        self._taken_over = False

    def take_over(self) -> None:
        """Expire the claims of previous servers. Must be called before any other component claims keys."""
        if not self._taken_over:
            if self._membership is not None:
                self._membership.start()
            self.store.write(self._take_over)
            self._taken_over = True

    def _take_over(self, tx: Tx) -> None:
        resources.ensure_indexed(tx)
        if self.housekeeping is not None:
            self.housekeeping.check_clock(tx)
        self.reconciler.epoch.sync(tx)
        if self.reconciler.epoch.undone_after < math.inf:
            self._domain.enqueue_expired(tx)
        _recover(tx, dry=self._dry)

    def start(self) -> None:
        """Take over from previous servers, if not already done, and start all components."""
        self.take_over()
        self.fleet.hydrate()
        self.reconciler.start()
        for workers in self.effects:
            workers.start()
        self.silence_detector.start()
        self.overdue_detector.start()
        if self.housekeeping is not None:
            self.housekeeping.start()

    def stop(self) -> None:
        """Stop reconciles before effect workers, so that every outcome is stored."""
        if self.housekeeping is not None:
            self.housekeeping.stop()
        self.overdue_detector.stop()
        self.silence_detector.stop()
        self.reconciler.stop()
        for workers in self.effects:
            workers.stop()


def _recover(tx: Tx, *, dry: bool) -> None:
    """Expire old claims and await every node's agent afresh, unless other servers are running."""
    servers.expire_overdue(tx)
    if all(server.id == tx.server for server in servers.list_live(tx)):
        queue.expire_all(tx)
        effects.expire_all(tx)
        retention.reschedule_after_clock_change(tx)
        nodes.restart_clocks(tx)
        unheard.mark(tx, [facts.node for facts in nodes.all_facts(tx)])
    if pauses.find_restore_time(tx) is not None:  # until it is reconciled, a volume presents its old records as facts
        for volume in listing.list_refs(tx, "volume"):
            queue.enqueue(tx, volume)
    hold = pauses.find_hold(tx)
    if dry and hold is None:
        pauses.hold_effects(tx, "this server only records effects", by=SETTINGS)
    elif not dry and hold is not None and hold.by == SETTINGS:
        pauses.resume_effects(tx)
