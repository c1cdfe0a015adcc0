"""The Alembic environment.

Migrations run on the connection of the store being opened.
"""

from __future__ import annotations

from alembic import context

from rmctl.store.db.tables import metadata

connection = context.config.attributes["connection"]
migrated = context.config.attributes.get("migrated")
context.configure(
    connection=connection,
    target_metadata=metadata,
    transactional_ddl=True,
    on_version_apply=lambda **_: migrated() if migrated else None,
)
with context.begin_transaction():
    context.run_migrations()
