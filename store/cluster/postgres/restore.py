"""Restores a backup into a PostgreSQL database that no server is using."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from rmctl.store.cluster import plaintext_secrets
from rmctl.store.cluster.postgres import schema
from rmctl.store.cluster.postgres.engine import describe, open_engine
from rmctl.store.cluster.postgres.store import database_errors_as_refused
from rmctl.store.db import engine as sqlite
from rmctl.store.db.lock import lock_directory
from rmctl.store.db.schema import Schema, find_store_id
from rmctl.store.db.transaction import PinnedConnection, Tx
from rmctl.store.db.transfer import replace_rows
from rmctl.store.errors import DatabaseExists
from rmctl.store.maintenance import backups
from rmctl.store.maintenance import restore as files


def restore(
    file: Path,
    url: str,
    directory: Path,
    *,
    by: str,
    now: float,
    replace: bool = False,
    snapshot: str = "",
    companions: Path | None = None,
) -> files.Restored:
    """Restore a backup in one transaction, with the same checks as a restore to SQLite. Raises Refused.

    The database's previous contents are saved in the data directory, and any SQLite database there is moved aside.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with ExitStack() as stack, database_errors_as_refused(url):
        lock = lock_directory(directory)
        stack.callback(lock.release)
        scratch = Path(stack.enter_context(TemporaryDirectory(dir=directory, prefix="restoring-")))
        verified = files.restore(
            file, scratch, by=by, now=now, snapshot=snapshot, companions=companions, seen=lock.revision
        ).verified
        source = stack.enter_context(sqlite.open_engine(scratch / sqlite.DATABASE).connect())
        Schema().migrate(source)
        saved_copy = None
        with open_engine(url).begin() as target:
            schema.prepare(target, Schema())
            schema.check_no_running_servers(target, "restore")
            if find_store_id(target) is not None:
                if not replace:
                    raise DatabaseExists(describe(url))
                saved_copy = directory / f"replaced-{int(now)}.db"
                backups.copy_rows(target, saved_copy)
            replace_rows(source, target)
            target.exec_driver_sql("ANALYZE")
        files.give_to_owner(directory, lock.path)
        lock.record_store_id(find_store_id(source) or "")
        plaintext_secrets.remove_superseded(Tx(PinnedConnection(source), now, writable=False), scratch)
        moved = files.replace_files(directory, None if companions is None else scratch, now)
    return files.Restored(verified, saved_copy or moved)
