"""What enqueues a reservation, and what its removal does to the ledger."""

from __future__ import annotations

from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


def _on_drained_node(tx: Tx, drain: Drain) -> list[Ref]:
    """They move before the drain's migrations look for targets."""
    claims = ledger.list_allocations(tx, node=drain.spec.node)
    return [claim.owner for claim in claims if claim.owner.kind == "reservation"]


def _release_allocations(tx: Tx, reservation: Reservation) -> None:
    for allocation in ledger.list_allocations(tx, uid=reservation.uid):
        ledger.release(tx, allocation.id)


RESERVATION_WATCHES = (Watches(Drain, _on_drained_node, on=("spec",)),)
RESERVATION_HOOKS = Hooks(removal=_release_allocations)
