"""How a provider rounds an instance's running time up on its bill."""

from __future__ import annotations

import math
from typing import NamedTuple


class Billing(NamedTuple):
    """By default, every second is billed. The one-minute minimum of AWS and OCI is too small to matter."""

    period_seconds: float = 0.0
    """A period that has started is billed in full."""
    minimum_seconds: float = 0.0

    def billed_seconds(self, running_seconds: float) -> float:
        if running_seconds <= 0:
            return 0.0
        if self.period_seconds:
            return math.ceil(running_seconds / self.period_seconds) * self.period_seconds
        return max(running_seconds, self.minimum_seconds)


PER_SECOND = Billing()
OCI_BARE_METAL = Billing(minimum_seconds=3600.0)
