"""Add tables for servers that share a database, their commits and streams, and record each claim's server.

PostgreSQL databases start at this schema, so every later migration must also run on PostgreSQL.
"""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"


def upgrade() -> None:
    op.create_table(
        "servers",
        sa.Column("id", sa.Text(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("address", sa.Text(), nullable=False),
        sa.Column("version", sa.Text(), nullable=False),
        sa.Column("started_at", sa.Double(), nullable=False),
        sa.Column("renewed_at", sa.Double(), nullable=False),
        sa.Column("position", sa.BigInteger(), nullable=False),
        sa.Column("lost_at", sa.Double(), nullable=True),
        sa.PrimaryKeyConstraint("id", name=op.f("pk_servers")),
    )
    op.create_table(
        "commits",
        sa.Column("number", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("server", sa.Text(), nullable=False),
        sa.Column("notes", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("number", name=op.f("pk_commits")),
    )
    op.create_table(
        "streams",
        sa.Column("node", sa.Text(), nullable=False),
        sa.Column("server", sa.Text(), nullable=True),
        sa.Column("uptime", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("node", name=op.f("pk_streams")),
    )
    for table in ("queue", "effects", "workflow_runs"):
        op.add_column(table, sa.Column("server", sa.Text(), nullable=True))
