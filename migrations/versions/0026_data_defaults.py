"""Keep out 0.7.0, which cannot read the fields that later versions store, and would retire volumes that now persist."""

from __future__ import annotations

revision = "0026"
down_revision = "0025"


def upgrade() -> None:
    """No table changes."""
