"""Add the contents of job files, container image digests, and a flag for the allocations of node services."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0010"
down_revision = "0009"


def upgrade() -> None:
    op.create_table(
        "texts",
        sa.Column("digest", sa.Text(), nullable=False),
        sa.Column("text", sa.Text(), nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("digest", name=op.f("pk_texts")),
    )
    op.add_column("instances", sa.Column("image_digest", sa.Text(), nullable=True))
    op.add_column("allocations", sa.Column("service", sa.Integer(), server_default="0", nullable=False))
