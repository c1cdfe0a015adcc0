"""Opens SQLite so that no acknowledged write is lost."""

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
SHARED = {"check_same_thread": False, "cached_statements": 512}
WAL_LIMIT = 64 * 1024 * 1024
GROUP_AND_OTHERS = 0o077
FIXED = ((3, 51, 3), (3, 50, 7), (3, 44, 6))
"""The first release of each line of SQLite without the WAL-reset race."""
NETWORK = (
    *("nfs", "cifs", "smb", "9p", "fuse", "virtiofs", "ceph", "gluster", "lustre", "afs", "ncp"),
    *("gpfs", "beegfs", "wekafs", "orangefs", "pvfs2", "ocfs2", "gfs2"),
    *("vboxsf", "prl_fs", "drvfs"),
)
"""File systems that several machines share, and folders that a virtual machine shares with its host."""
MOUNTS = "/proc/self/mountinfo"
DATABASE = "state.db"
WORKFLOW_FILE = "workflows.db"


def open_engine(path: Path | None, *, synchronous: str = "FULL", module: Any = sqlite3) -> Engine:
    """An engine on a file, or in memory (one connection) if `path` is None. Connections to a file are not pooled.

    `module` is the driver. One process must never use two, since each would break the other's locks.

    Transactions start as BEGIN IMMEDIATE; a connection with the execution option `rm_read` starts a snapshot instead.
    The driver's own transaction handling is off: it loses acknowledged writes if two processes write.
    """
    if path is None:
        engine = create_engine("sqlite://", module=module, poolclass=StaticPool, connect_args=SHARED)
    else:
        engine = create_engine(database_url(path), module=module, poolclass=NullPool, connect_args=SHARED)

    @event.listens_for(engine, "connect")
    def _configure(connection: sqlite3.Connection, _record: Any) -> None:
        connection.isolation_level = None
        if path is not None:
            keep_private(path)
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
                raise RuntimeError(f"{path}: SQLite cannot switch to WAL, the journal mode is {mode}")
        connection.execute(f"PRAGMA synchronous={synchronous}")

    @event.listens_for(engine, "begin")
    def _begin(connection: Any) -> None:
        if connection.connection.dbapi_connection.in_transaction:
            return
        reading = connection.get_execution_options().get("rm_read", False)
        connection.exec_driver_sql("BEGIN" if reading else "BEGIN IMMEDIATE")

    return engine


def database_url(path: Path) -> URL:
    """The URL of a database file, whose path may contain characters with a meaning in URLs."""
    return URL.create("sqlite", database=str(path))


def keep_private(path: Path) -> None:
    """Let only the owner read the database. SQLite gives new files beside it the same mode."""
    for file in (path, *(path.with_name(path.name + suffix) for suffix in ("-wal", "-shm"))):
        try:
            found = file.stat()
        except FileNotFoundError:
            continue
        if found.st_mode & GROUP_AND_OTHERS and found.st_uid == os.geteuid():
            file.chmod(stat.S_IMODE(found.st_mode) & ~GROUP_AND_OTHERS)


def library_warning(version: tuple[int, ...] = sqlite3.sqlite_version_info) -> str | None:
    """A warning if the SQLite library has the WAL-reset race, else None."""
    newest = FIXED[0]
    if version >= newest or any(version[:2] == fixed[:2] and version >= fixed for fixed in FIXED):
        return None
    text = ".".join(map(str, version))
    return f"SQLite {text} has the WAL-reset bug (fixed in 3.51.3): this server stays the only writer of its file"


def file_system(folder: Path, mounts: str = MOUNTS) -> str:
    """The type of the file system that holds a folder; empty if the kernel does not report it."""
    try:
        lines = Path(mounts).read_text().splitlines()
    except OSError:
        return ""
    real = os.path.realpath(folder)
    best, kind = "", ""
    for line in lines:
        left, _, right = line.partition(" - ")
        point = left.split()[4].replace("\\040", " ")
        inside = real == point or real.startswith(point.rstrip("/") + "/") or point == "/"
        if inside and len(point) >= len(best):
            best, kind = point, right.split()[0]
    return kind


def network_file_system(folder: Path, mounts: str = MOUNTS) -> str | None:
    """The type of the folder's file system if SQLite's WAL does not work on it, else None."""
    kind = file_system(folder, mounts)
    return kind if kind.startswith(NETWORK) and kind != "fuseblk" else None


def refuse_network_file_system(folder: Path) -> None:
    """Raises Refused for a data folder on a network file system."""
    kind = network_file_system(folder)
    if kind:
        raise Refused(
            f"{folder} is on {kind}, a network file system, where SQLite is not safe: use a folder on a local disk"
        )


def open_workflow_file(path: Path) -> Engine:
    """An engine for DBOS with write-ahead logging. DBOS configures no connections of an engine that it is given."""
    engine = create_engine(database_url(path))

    @event.listens_for(engine, "connect")
    def _configure(connection: sqlite3.Connection, _record: object) -> None:
        connection.isolation_level = "IMMEDIATE"
        keep_private(path)
        for statement in (
            "PRAGMA busy_timeout=30000",
            "PRAGMA foreign_keys=ON",
            "PRAGMA journal_mode=WAL",
            "PRAGMA synchronous=FULL",
        ):
            connection.execute(statement)

    return engine
