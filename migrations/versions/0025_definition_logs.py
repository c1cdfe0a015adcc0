"""Add the output of each custom resource's reconciles and workflow runs."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0025"
down_revision = "0024"


def upgrade() -> None:
    op.create_table(
        "definition_logs",
        sa.Column("uid", sa.Text(), nullable=False),
        sa.Column("number", sa.BigInteger(), nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("workflow", sa.Text(), nullable=False),
        sa.Column("role", sa.Text(), nullable=False),
        sa.Column("output", sa.Text(), nullable=False),
        sa.Column("repeats", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("uid", "number", name=op.f("pk_definition_logs")),
        sa.ForeignKeyConstraint(["uid"], ["resources.uid"], ondelete="CASCADE", name=op.f("fk_definition_logs_uid")),
    )
