"""Add each project's daily usage, the time of placement log entries, and the charging rule of allocations."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"


def upgrade() -> None:
    op.create_table(
        "project_usage",
        sa.Column("day", sa.BigInteger(), nullable=False),
        sa.Column("pool", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False),
        sa.Column("gpu_seconds", sa.Double(), nullable=False),
        sa.Column("vcpu_seconds", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("day", "pool", "project", name=op.f("pk_project_usage")),
    )
    op.add_column("placement_log", sa.Column("at", sa.Double(), nullable=True))
    op.add_column("allocations", sa.Column("personal", sa.Integer(), nullable=False, server_default="0"))
    op.execute(
        "INSERT INTO meta (name, value) SELECT 'formerCharges', 'true' "
        "WHERE EXISTS (SELECT 1 FROM resources WHERE kind = 'job' AND substr(project, 1, 6) = 'user--')"
    )
