"""The reader used by previews, which run outside the write transaction."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.resources.names import Ref
from rmctl.resources.records.machine import LaunchBackoff
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import has_new_spec


class PlanReader(FleetReader):
    def __init__(self, tx: Tx, fleet: Fleet) -> None:
        super().__init__(tx, fleet, 0.0)

    def launch_backoffs(self, pool: str) -> Sequence[LaunchBackoff]:
        """Return the pool's launch backoffs, or none if the previewed change modifies the pool.

        Applying a pool change clears its backoffs. A draft transaction discards that write, so it is emulated here.
        """
        return () if has_new_spec(self._tx, Ref("pool", pool)) else super().launch_backoffs(pool)
