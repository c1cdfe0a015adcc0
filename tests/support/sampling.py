"""How many examples a property or an endurance test tries: a third by default, and all with `RMCTL_WHOLE=1`."""

from __future__ import annotations

import os

WHOLE = os.environ.get("RMCTL_WHOLE") == "1"


def share(examples: int) -> int:
    return examples if WHOLE else examples // 3
