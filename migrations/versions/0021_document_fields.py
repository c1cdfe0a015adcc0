"""Keep out 0.4.0, which cannot read the fields that later versions store in specs, statuses and node facts."""

from __future__ import annotations

revision = "0021"
down_revision = "0020"


def upgrade() -> None:
    """No table changes."""
