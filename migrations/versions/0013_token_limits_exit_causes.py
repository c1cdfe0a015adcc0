"""Add credential project limits and parents, exit causes, undo guards, image digests and tier catalogs."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"

# Earlier releases did not record which credential requested a page link or a session. The best available answer is the
# user's token or certificate, provided that it already existed and was valid at the time.
ADOPT = """
UPDATE credentials SET parent = (
    SELECT own.hash FROM credentials AS own
    WHERE own.node = credentials.node
        AND own.purpose IN ('user', 'certificate')
        AND own.created_at <= credentials.created_at
        AND (own.expires_at IS NULL OR own.expires_at > credentials.created_at)
    ORDER BY own.purpose DESC
    LIMIT 1
)
WHERE purpose IN ('page', 'acting-page', 'session')
"""


def upgrade() -> None:
    op.add_column("credentials", sa.Column("projects", sa.Text(), nullable=True))
    op.add_column("credentials", sa.Column("parent", sa.Text(), nullable=True))
    op.execute(ADOPT)
    op.add_column("instances", sa.Column("cause", sa.Text(), nullable=True))
    op.add_column("sold_out", sa.Column("wasted_seconds", sa.Double(), nullable=True))
    op.add_column("instances", sa.Column("cpus", sa.Text(), nullable=True))
    op.add_column("instances", sa.Column("unpinned_reason", sa.Text(), nullable=True))
    op.add_column("generations", sa.Column("guard", sa.Text(), nullable=True))
    op.add_column("generations", sa.Column("images", sa.Text(), nullable=True))
    op.create_table(
        "undo_guards",
        sa.Column("id", sa.Text(), nullable=False),
        sa.Column("document", sa.Text(), nullable=False),
        sa.Column("outcome", sa.Text(), nullable=True),
        sa.Column("ended_at", sa.Double(), nullable=True),
        sa.PrimaryKeyConstraint("id", name=op.f("pk_undo_guards")),
    )
    op.create_index(op.f("ix_undo_guards_ended_at"), "undo_guards", ["ended_at"])
    op.add_column("queue", sa.Column("sequence", sa.BigInteger(), nullable=False, server_default="0"))
    op.drop_index("ix_queue_lane_available_at", table_name="queue")
    op.create_index("ix_queue_lane_available_at", "queue", ["lane", "available_at", "sequence"])
    op.create_table(
        "catalogs",
        sa.Column("pool", sa.Text(), nullable=False),
        sa.Column("tier", sa.Text(), nullable=False),
        sa.Column("revision", sa.BigInteger(), nullable=False),
        sa.Column("document", sa.Text(), nullable=False),
        sa.Column("refreshed_at", sa.Double(), nullable=True),
        sa.Column("due_at", sa.Double(), nullable=True),
        sa.Column("failures", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("pool", "tier", "revision", name=op.f("pk_catalogs")),
    )
