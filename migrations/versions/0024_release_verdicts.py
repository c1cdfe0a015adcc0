"""Keep out 0.6.0, which cannot read the fields that later versions store in specs and statuses."""

from __future__ import annotations

revision = "0024"
down_revision = "0023"


def upgrade() -> None:
    """No table changes."""
