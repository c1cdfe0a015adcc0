"""Presenter for reservations."""

from __future__ import annotations

from rmctl.api.http.presenters.base import Presenter, Tiers, joined
from rmctl.resources.kinds.reservation import Reservation


class ReservationPresenter(Presenter[Reservation]):
    kind = "reservation"

    def where(self, _tiers: Tiers) -> str:
        return joined(*dict.fromkeys(allocation.node for allocation in self.resource.status.allocations))
