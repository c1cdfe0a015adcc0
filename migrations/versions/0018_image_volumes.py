"""Store the `VOLUME` paths of each instance's image."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"


def upgrade() -> None:
    op.add_column("instances", sa.Column("image_volumes", sa.Text(), nullable=True))
