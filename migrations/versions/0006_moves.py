"""Add migration slots, and the handover state that lets one instance take over another's output."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    op.add_column("instances", sa.Column("handover", sa.Text(), nullable=True))
    op.create_table(
        "move_slots",
        sa.Column("uid", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("bundle", sa.Text(), nullable=False),
        sa.Column("role", sa.Text(), nullable=False),
        sa.Column("pool", sa.Text(), nullable=False),
        sa.Column("exempt", sa.Integer(), nullable=False),
        sa.Column("taken", sa.Integer(), nullable=False),
        sa.Column("since", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("uid", name=op.f("pk_move_slots")),
    )
    op.create_index("ix_move_slots_pool", "move_slots", ["pool"], unique=False)
    op.create_index("ix_move_slots_project_bundle", "move_slots", ["project", "bundle"], unique=False)
