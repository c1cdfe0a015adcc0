"""Keeps a single server's reserve file, and finds out when its disk takes writes again."""

from __future__ import annotations

from functools import partial

from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.store import server_problems
from rmctl.store.db import meta
from rmctl.store.db.reserve import Reserve
from rmctl.store.environment import Environment
from rmctl.store.store import Store

CHECK_SECONDS = 1.0
RESERVE_INTERVAL_SECONDS = 60.0
"""Also the delay before the first reserve, so that a short-lived server leaves no large file behind."""
PROBE = f"{meta.CLUSTER_PREFIX}probe"


class DiskWatch:
    def __init__(self, store: Store, environment: Environment) -> None:
        self._store = store
        self._environment = environment
        self._reserve_at = environment.monotonic() + RESERVE_INTERVAL_SECONDS
        with store.read() as tx:
            self._is_reported = server_problems.is_reserve_spent(tx)
        self._task = PeriodicTask(environment, "disk", self.check, CHECK_SECONDS)

    def start(self) -> None:
        if not self._store.server:  # the renewals of its lease probe a shared database
            self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def check(self) -> None:
        """Raises Failed."""
        if self._store.outage is not None:  # an idle server would otherwise never see the end
            self._store.write(lambda tx: meta.put(tx, PROBE, tx.now), background=True)
        elif self._store.reserve is not None:
            self._keep(self._store.reserve)

    def _keep(self, reserve: Reserve) -> None:
        is_spent, now = reserve.is_spent or self._is_reported, self._environment.monotonic()
        if not is_spent and now < self._reserve_at:
            return
        self._reserve_at = now + RESERVE_INTERVAL_SECONDS
        is_low = not reserve.ensure() and is_spent
        if is_low and not self._is_reported:
            self._store.write(partial(server_problems.record_spent_reserve, database=self._store.address))
        elif self._is_reported and not is_low:
            self._store.write(server_problems.clear_spent_reserve)
        self._is_reported = is_low
