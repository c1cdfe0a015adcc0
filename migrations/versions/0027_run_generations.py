"""Store the latest generation of its resource that has requested each workflow run."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0027"
down_revision = "0026"


def upgrade() -> None:
    op.add_column("workflow_runs", sa.Column("generation", sa.Integer(), nullable=True))
