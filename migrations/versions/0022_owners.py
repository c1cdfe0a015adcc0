"""Add what each custom resource has read, and what it has declared about its children."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0022"
down_revision = "0021"


def upgrade() -> None:
    op.create_table(
        "subscriptions",
        sa.Column("kind", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("selector", sa.Text(), nullable=False),
        sa.Column("uid", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("kind", "project", "name", "selector", "uid", name=op.f("pk_subscriptions")),
        sa.ForeignKeyConstraint(["uid"], ["resources.uid"], ondelete="CASCADE", name=op.f("fk_subscriptions_uid")),
    )
    op.create_index("ix_subscriptions_uid", "subscriptions", ["uid"])
    op.create_table(
        "declarations",
        sa.Column("uid", sa.Text(), nullable=False),
        sa.Column("document", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("uid", name=op.f("pk_declarations")),
        sa.ForeignKeyConstraint(["uid"], ["resources.uid"], ondelete="CASCADE", name=op.f("fk_declarations_uid")),
    )
