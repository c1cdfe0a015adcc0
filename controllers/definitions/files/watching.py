"""Polls definition files and watched files, and enqueues the resources affected by a change."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path

import structlog

from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.files.shared_modules import find_modules
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources import registry
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.definitions")
CHECK_SECONDS = 1.0
Stamp = tuple[int, ...]
Watched = dict[Ref, dict[Path, Stamp | None]]


class FileWatch:
    """Enqueues the resources affected by a changed file, so that their next reconcile rereads it."""

    def __init__(self, store: Store, environment: Environment, directories: SearchPath, watched: Watched) -> None:
        self._store = store
        self._directories = directories
        self._watched = watched
        self._writer = RetryingWriter(store, environment)
        self._seen: Mapping[Path, object] = {}
        self._task = PeriodicTask(environment, "definition-files", self.check_files, CHECK_SECONDS)

    def start(self) -> None:
        """Enqueue every resource of a custom kind, since files may have changed while the server was down."""
        self._seen = _definition_stamps(self._directories.paths())
        self._writer.write(_enqueue_all)
        self._task.start()

    def stop(self) -> None:
        self._writer.stop()
        self._task.stop()

    def check_files(self) -> None:
        current = _definition_stamps(self._directories.paths())
        changed_paths = {path for path in {*current, *self._seen} if current.get(path) != self._seen.get(path)}
        self._seen = current
        changed_kinds = frozenset(registry.stored_name(path.name.partition(".")[0]) for path in changed_paths)
        users = [ref for ref, files in tuple(self._watched.items()) if _stamps(files) != files]
        for ref in users:
            self._watched[ref] = _stamps(self._watched[ref])
        if changed_kinds:
            registry.search_definitions()
            log.info("definitions changed", kinds=sorted(changed_kinds))
        if changed_kinds or users:
            self._writer.write(partial(_enqueue, kinds=changed_kinds, users=users))


def baseline(stamps: Mapping[str, Stamp | None]) -> dict[Path, Stamp | None]:
    """Complete the stamps that a runner took before a reconcile with the change times after it.

    The change time reveals a write that preserves the modification time. It is read late so that a reconcile that
    always calls chmod on its file does not trigger itself.
    """
    before = {Path(path): stamp for path, stamp in stamps.items()}
    return {path: now if now and now[:-1] == before[path] else before[path] for path, now in _stamps(before).items()}


def _definition_stamps(paths: frozenset[Path]) -> dict[Path, object]:
    """Return a stamp for each definition file. The stamp changes whenever the file or a sibling module does."""
    modules = {directory: _stamps(find_modules(directory)) for directory in {path.parent for path in paths}}
    return {path: (_stamp(path), modules[path.parent]) for path in paths}


def _stamps(paths: Iterable[Path]) -> dict[Path, Stamp | None]:
    return {path: _stamp(path) for path in paths}


def _stamp(path: Path) -> Stamp | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino, status.st_ctime_ns


def _enqueue(tx: Tx, kinds: frozenset[str], users: list[Ref]) -> None:
    refs = [resource.ref for kind in sorted(kinds) for resource in resources.list_all(tx, kind)] + users
    for ref in refs:
        if resources.contains(tx, ref):
            queue.enqueue(tx, ref)


def _enqueue_all(tx: Tx) -> None:
    for kind in resources.stored_kinds(tx):
        if queue.lane_of(Ref(kind, "")) == queue.DEFINED:
            _enqueue(tx, frozenset({kind}), [])
