"""Change no table, but keep older servers out: they would take resources with the new status fields for corrupt."""

from __future__ import annotations

revision = "0017"
down_revision = "0016"


def upgrade() -> None:
    pass
