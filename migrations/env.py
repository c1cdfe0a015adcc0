"""The Alembic environment.

A store that is being opened passes its connection. Without one, this is the `alembic` command, which finds the store.
"""

from __future__ import annotations

from alembic import context

from rmctl.store.db.tables import metadata

if "connection" in context.config.attributes:
    migrated = context.config.attributes.get("migrated")
    context.configure(
        connection=context.config.attributes["connection"],
        target_metadata=metadata,
        transactional_ddl=True,
        on_version_apply=lambda **_: migrated() if migrated else None,
    )
    with context.begin_transaction():
        context.run_migrations()
else:
    from rmctl.migrations.command_line import run_command

    run_command()
