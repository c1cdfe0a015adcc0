"""Add job steps and releases, and prepare for custom resources that retain all of their effects."""

from __future__ import annotations

import json

import sqlalchemy as sa
from alembic import op

revision = "0023"
down_revision = "0022"
MIN_RETENTION_SECONDS = 86_400
POSSIBLY_TRIMMED = """
SELECT effects.uid, effects.kind FROM effects JOIN resources ON resources.uid = effects.uid
WHERE effects.provider = 'definition' AND resources.created_at < :before
GROUP BY effects.uid, effects.kind HAVING count(*) >= 20
"""


def upgrade() -> None:
    op.add_column("generations", sa.Column("release_digest", sa.Text(), nullable=True))
    op.add_column("workflow_steps", sa.Column("job", sa.Text(), nullable=True))
    for name, table, columns, condition in (
        ("ix_effects_unfinished", "effects", ["uid", "completed_at", "created_at"], "completed_at IS NULL"),
        ("ix_workflow_steps_jobs", "workflow_steps", ["ended_at"], "job IS NOT NULL AND ended_at IS NULL"),
    ):
        op.create_index(name, table, columns, sqlite_where=sa.text(condition))
    _mark_trimmed_effects(op.get_bind())


def _mark_trimmed_effects(connection: sa.Connection) -> None:
    """Earlier releases deleted old effects, except a resource's latest 20 of each kind."""
    sweep = connection.execute(sa.text("SELECT value FROM meta WHERE name = 'swept'")).scalar()
    if sweep is None:
        return
    before = json.loads(sweep)["at"] - MIN_RETENTION_SECONDS
    mark = sa.text("INSERT INTO meta (name, value) VALUES (:name, 'true')")
    for uid, kind in connection.execute(sa.text(POSSIBLY_TRIMMED), {"before": before}).all():
        connection.execute(mark, {"name": f"trimmed-effects/{uid}/{kind}"})
