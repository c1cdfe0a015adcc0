"""Record the error code with which a provider rejected a launch."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"


def upgrade() -> None:
    op.add_column("sold_out", sa.Column("code", sa.Text(), nullable=True))
