"""Runs custom kinds and workflows for one server: their files, runner processes and passes."""

from __future__ import annotations

from pathlib import Path

from rmctl.controllers.definitions.files.discovery import Folders
from rmctl.controllers.definitions.files.watching import FileWatch
from rmctl.controllers.definitions.ipc.processes import Limits, reap
from rmctl.controllers.definitions.runner_pool import NotLent, RunnerPool
from rmctl.controllers.definitions.server.definitions import Definitions, Shapes
from rmctl.controllers.definitions.server.passes import DefinitionPasses
from rmctl.controllers.definitions.workflows.dbos_engine import DbosEngine
from rmctl.controllers.definitions.workflows.scheduler import WORKERS, RunScheduler
from rmctl.controllers.definitions.workflows.store_engine import StoreEngine, WorkflowEngine
from rmctl.resources import registry
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.engine import WORKFLOW_FILE
from rmctl.store.environment import Environment
from rmctl.store.store import Store


class DefinitionHost:
    """Everything that a server needs for custom kinds, started and stopped as one.

    Only the holder of the data folder's lock may call `start`, which stops the runners that an earlier server left.
    """

    def __init__(
        self,
        store: Store,
        environment: Environment,
        folders: Folders,
        limits: Limits,
        *,
        workers: int = 4,
        engine: str = "store",
        runs: int = WORKERS,
    ) -> None:
        """`engine` executes new child runs, `runs` at once. Each engine finishes the runs that it has started."""
        self._store = store
        self._folders = folders
        self._running = False
        self._notes = None if store.folder is None else store.folder.absolute() / "runners"
        self._pool = RunnerPool(limits, self._notes, environment.monotonic)
        self.definitions = Definitions(folders, self._pool)
        self.shapes = Shapes(folders, self.definitions)
        engines: list[WorkflowEngine] = [StoreEngine(store, environment, self._pool)]
        if self._notes is not None:
            engines.append(DbosEngine(store, environment, self._notes.with_name(WORKFLOW_FILE), limits, self._notes))
        files = folders.workflows()
        self.engines = {
            one.name: RunScheduler(store, environment, files, one, new=one.name == engine, workers=runs)
            for one in engines
        }
        self.engine = self.engines[engine]
        self.passes = DefinitionPasses(
            store, environment, self.definitions, self._pool, workers=workers, has_workflow=self.engine.has
        )
        self._watch = FileWatch(store, environment, folders, self.passes.watched)

    def start(self) -> None:
        """Does nothing if it is already running."""
        if self._running:
            return
        self._running = True
        if self._notes is not None:
            reap(self._notes)
        with self._store.read() as tx:
            stored = resources.stored_kinds(tx)
        for kind in stored:
            registry.define(kind, self.definitions.propose)
        self.definitions.refresh()
        registry.SEEKERS.append(self.definitions.refresh)
        registry.PLACES.append(self._folders.places)
        self.passes.start()
        for one in self.engines.values():
            one.start()
        self._watch.start()

    def lend(self, ref: Ref, file: Path, socket: Path) -> None:
        """Run the passes of a kind in a project in the terminal behind a socket, until that closes.

        Raises Undefined, and NotLent if another file defines the kind, or another terminal runs its passes.
        """
        path = self.definitions.find(ref).path
        if file.resolve() != path.resolve():
            raise NotLent(
                f'{ref.kind} in project "{ref.project}" is defined by {path}, not by {file}',
                "run the command in the folder of that file, or name another project with -p",
            )
        self._pool.dev_sessions.lend(ref.project, path, socket)

    def stop(self) -> None:
        """Does nothing if it is not running."""
        if not self._running:
            return
        self._running = False
        registry.SEEKERS.remove(self.definitions.refresh)
        registry.PLACES.remove(self._folders.places)
        registry.SHADOWED.clear()
        self._watch.stop()
        for one in self.engines.values():
            one.stop()
        self.passes.stop()
