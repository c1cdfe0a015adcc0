"""Add pool usage history and daily instance costs."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0011"
down_revision = "0010"


def upgrade() -> None:
    op.create_table(
        "pool_usage",
        sa.Column("at", sa.BigInteger(), nullable=False),
        sa.Column("pool", sa.Text(), nullable=False),
        sa.Column("capacity_milli", sa.BigInteger(), nullable=False),
        sa.Column("claimed_milli", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("at", "pool", name=op.f("pk_pool_usage")),
    )
    op.create_table(
        "daily_costs",
        sa.Column("day", sa.BigInteger(), nullable=False),
        sa.Column("pool", sa.Text(), nullable=False),
        sa.Column("tier", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False),
        sa.Column("cost", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("day", "pool", "tier", "project", name=op.f("pk_daily_costs")),
    )
