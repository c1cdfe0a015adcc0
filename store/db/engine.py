"""Opens SQLite databases, configured so that no acknowledged write is lost."""

from __future__ import annotations

import os
import sqlite3
import stat
from pathlib import Path
from typing import Any

from sqlalchemy import URL, Engine, create_engine, event
from sqlalchemy.pool import NullPool, StaticPool

from rmctl.store.errors import Refused

READ = {"rm_read": True}
CONNECT_ARGS = {"check_same_thread": False, "cached_statements": 512}
WAL_LIMIT = 64 * 1024 * 1024
GROUP_AND_OTHERS = 0o077
WAL_RESET_FIXED_IN = ((3, 51, 3), (3, 50, 7), (3, 44, 6))
"""The first release in each SQLite series that fixes the WAL-reset race."""
NETWORK_FILE_SYSTEMS = (
    *("nfs", "cifs", "smb", "9p", "fuse", "virtiofs", "ceph", "gluster", "lustre", "afs", "ncp"),
    *("gpfs", "beegfs", "wekafs", "orangefs", "pvfs2", "ocfs2", "gfs2"),
    *("vboxsf", "prl_fs", "drvfs"),
)
"""Network and cluster file systems, and those that a virtual machine shares with its host."""
MOUNTS = "/proc/self/mountinfo"
DATABASE = "state.db"
WORKFLOW_FILE = "workflows.db"
"""Where DBOS stored steps before 0.8.0. It is only read, to import them."""


def open_engine(path: Path | None, *, synchronous: str = "FULL", module: Any = sqlite3) -> Engine:
    """Create an engine for a file (without pooling), or for a single in-memory connection if `path` is None.

    `module` is the DB-API driver. A process must never use two different drivers, which would break each other's locks.

    Transactions start with BEGIN IMMEDIATE, or as a snapshot if the connection has the execution option `rm_read`.
    The driver's own transaction handling is disabled, because it loses acknowledged writes when two processes write.
    """
    if path is None:
        engine = create_engine("sqlite://", module=module, poolclass=StaticPool, connect_args=CONNECT_ARGS)
    else:
        engine = create_engine(database_url(path), module=module, poolclass=NullPool, connect_args=CONNECT_ARGS)

    @event.listens_for(engine, "connect")
    def _configure(connection: sqlite3.Connection, _record: Any) -> None:
        connection.isolation_level = None
        if path is not None:
            restrict_permissions(path)
        settings = [
            "PRAGMA busy_timeout=10000",
            "PRAGMA foreign_keys=ON",
            "PRAGMA trusted_schema=OFF",
            "PRAGMA cell_size_check=ON",
            f"PRAGMA journal_size_limit={WAL_LIMIT}",
            "PRAGMA mmap_size=0",
        ]
        for statement in settings:
            connection.execute(statement)
        if path is not None:
            mode = connection.execute("PRAGMA journal_mode=WAL").fetchone()[0]
            if mode != "wal":
                raise RuntimeError(f"{path}: SQLite cannot switch to WAL mode (the journal mode is {mode})")
        connection.execute(f"PRAGMA synchronous={synchronous}")

    @event.listens_for(engine, "begin")
    def _begin(connection: Any) -> None:
        if connection.connection.dbapi_connection.in_transaction:
            return
        reading = connection.get_execution_options().get("rm_read", False)
        connection.exec_driver_sql("BEGIN" if reading else "BEGIN IMMEDIATE")

    return engine


def database_url(path: Path) -> URL:
    """Return the URL for a database file. The path may contain characters that are special in URLs."""
    return URL.create("sqlite", database=str(path))


def restrict_permissions(path: Path) -> None:
    """Restrict the database files to their owner. SQLite creates new WAL and SHM files with the database's mode."""
    for file in (path, *(path.with_name(path.name + suffix) for suffix in ("-wal", "-shm"))):
        try:
            info = file.stat()
        except FileNotFoundError:
            continue
        if info.st_mode & GROUP_AND_OTHERS and info.st_uid == os.geteuid():
            file.chmod(stat.S_IMODE(info.st_mode) & ~GROUP_AND_OTHERS)


def library_warning(version: tuple[int, ...] = sqlite3.sqlite_version_info) -> str | None:
    """Return a warning if the SQLite library has the WAL-reset race, otherwise None."""
    newest = WAL_RESET_FIXED_IN[0]
    if version >= newest or any(version[:2] == fixed[:2] and version >= fixed for fixed in WAL_RESET_FIXED_IN):
        return None
    text = ".".join(map(str, version))
    return f"SQLite {text} has the WAL-reset bug (fixed in 3.51.3): this server must be the only writer of its database"


def file_system(directory: Path, mounts: str = MOUNTS) -> str:
    """Return the type of the file system that contains a directory, or "" if the kernel does not report it."""
    try:
        lines = Path(mounts).read_text().splitlines()
    except OSError:
        return ""
    real = os.path.realpath(directory)
    best, kind = "", ""
    for line in lines:
        left, _, right = line.partition(" - ")
        point = left.split()[4].replace("\\040", " ")
        inside = real == point or real.startswith(point.rstrip("/") + "/") or point == "/"
        if inside and len(point) >= len(best):
            best, kind = point, right.split()[0]
    return kind


def network_file_system(directory: Path, mounts: str = MOUNTS) -> str | None:
    """Return the directory's file system type if SQLite's WAL does not work on it, otherwise None."""
    kind = file_system(directory, mounts)
    return kind if kind.startswith(NETWORK_FILE_SYSTEMS) and kind != "fuseblk" else None


def check_local_file_system(directory: Path) -> None:
    """Raise Refused if the data directory is on a network file system."""
    kind = network_file_system(directory)
    if kind:
        raise Refused(
            f"{directory} is on a network file system ({kind}), which is not safe for SQLite: use a local disk"
        )
