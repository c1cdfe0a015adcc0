"""Locates each custom kind's definition, and uses it to validate specs and produce schemas."""

from __future__ import annotations

import threading
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple, TypeVar

from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.files.loading import InvalidDefinition, source
from rmctl.controllers.definitions.files.misnamed import describe_misnamed_kinds
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed
from rmctl.controllers.definitions.ipc.runner_process import DefinitionOptions, RunnerProcess
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.resources import registry
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.kind import KindSchema, Undefined, Unresolved
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError, Invalid
from rmctl.store.db.transaction import Tx

T = TypeVar("T")
MAX_CACHED_PROPOSALS = 8192
"""A batch can only be stored while the proposals for all of its documents are cached."""
MAX_SPECS_PER_QUERY = 32
TURN_TIMEOUT_SECONDS = 2.0
Key = tuple[Path, str, str]
MAX_CACHED_SCHEMAS = 256
MAX_CONCURRENT_SCHEMA_LOADS = 4
_in_plan: ContextVar[Definitions | None] = ContextVar("definitions_in_plan", default=None)
_readings: ContextVar[Readings | None] = ContextVar("definition_readings", default=None)


class DefinitionFile(NamedTuple):
    """A definition file and the digest of its current contents."""

    path: Path
    digest: str


Readings = dict[tuple["Definitions", str, str], DefinitionFile]
"""The definition files that have been read, by kind and project."""


class _Unvalidated(Unresolved):
    def __init__(self, definitions: Definitions, ref: Ref, file: DefinitionFile, spec: Document) -> None:
        super().__init__(ref, lambda: definitions.validate(ref, file, [spec]))
        self.definitions = definitions
        self.file = file
        self.spec = spec


@contextmanager
def sharing_readings(readings: Readings) -> Iterator[None]:
    """Have this thread's proposals read each definition file only once.

    Share `readings` only among requests that have already arrived, or a later one could miss an edit to the file.
    """
    token = _readings.set(readings)
    try:
        yield
    finally:
        _readings.reset(token)


def with_readings(fn: Callable[[Tx], T], readings: Readings, tx: Tx) -> T:
    with sharing_readings(readings):
        return fn(tx)


def collect_unresolved(proposals: Iterable[Callable[[], None]]) -> list[Unresolved]:
    """Call each function, and return the errors of those whose spec a definition has yet to validate."""
    unresolved = []
    for propose in proposals:
        try:
            propose()
        except Unresolved as error:
            unresolved.append(error.with_traceback(None))  # the traceback would form a cycle with this frame
    return unresolved


def validate_together(unresolved: Iterable[Unresolved]) -> bool:
    """Validate specs with few queries. Returns False at the first failed query, and the rest must be resolved alone."""
    by_file: defaultdict[tuple[Definitions, DefinitionFile], list[_Unvalidated]] = defaultdict(list)
    for error in unresolved:
        if isinstance(error, _Unvalidated):
            by_file[error.definitions, error.file].append(error)
    for (definitions, file), errors in by_file.items():
        for start in range(0, len(errors), MAX_SPECS_PER_QUERY):
            specs = [error.spec for error in errors[start : start + MAX_SPECS_PER_QUERY]]
            try:
                definitions.validate(errors[start].ref, file, specs)
            except Undefined:
                return False
    return True


class Definitions:
    """Locates each custom kind's definition file and validates specs against it.

    Validation happens in a runner process. Results are cached by file digest and spec fingerprint.
    """

    def __init__(self, directories: SearchPath, pool: RunnerPool) -> None:
        self._directories = directories
        self._pool = pool
        self._lock = threading.Lock()
        self._turns: dict[Path, threading.Lock] = {}
        self._cache: OrderedDict[Key, Document] = OrderedDict()

    def refresh(self) -> None:
        """Register the kinds of any new files, and update the set of shadowed built-in kinds."""
        for kind in self._directories.kinds():
            registry.define(kind, self.propose)
        shadowed = self._directories.shadowed_kinds()
        registry.SHADOWED.update(shadowed)
        registry.SHADOWED.intersection_update(shadowed)

    @contextmanager
    def validating(self) -> Iterator[None]:
        """Validate this thread's specs with these definitions, and wait for each instead of raising Unresolved.

        That suits a plan, which holds no lock, and would have to repeat its reconciles.
        """
        token = _in_plan.set(self)
        try:
            yield
        finally:
            _in_plan.reset(token)

    @contextmanager
    def with_kinds_of(self, candidate: Definitions) -> Iterator[None]:
        """Register kinds that are not installed. Other requests see them meanwhile, as kinds whose file is missing."""
        added = [registry.define(kind, self.propose) for kind in candidate.list_kinds() if kind not in registry.BY_NAME]
        try:
            yield
        finally:
            for kind in added:
                if kind.name not in self.list_kinds():
                    registry.BY_NAME.pop(kind.name, None)
                    registry.BY_PLURAL.pop(kind.plural, None)

    def list_kinds(self) -> frozenset[str]:
        return self._directories.kinds()

    def find(self, ref: Ref) -> DefinitionFile:
        """Return the file that defines a resource's kind in its project. Raises Undefined."""
        path = self._directories.find_file(ref.project, ref.kind)
        if path is None:
            discovered = self._directories.find_files(ref.project)
            hint = f"define the kind in the project's .rm/resource-managers/{ref.kind}.resource_manager.py"
            hint = describe_misnamed_kinds().get(ref.kind, hint)
            rejection = next(
                (reason for file, reason in discovered.rejected.items() if file.name.startswith(f"{ref.kind}.")), ""
            )
            raise Undefined(ref, rejection or f'no definition of {ref.kind} in project "{ref.project}"', hint)
        try:
            return DefinitionFile(path, source(path).digest)
        except InvalidDefinition as error:
            raise Undefined(ref, str(error)) from error

    def find_log_role(self, ref: Ref) -> str:
        """Return the lowest role that may read a resource's output."""
        try:
            runner = self._pool.acquire(*self.find(ref))
        except (Undefined, InvalidDefinition):
            return DefinitionOptions().log_role
        assert isinstance(runner, RunnerProcess)
        self._pool.release(runner, {})
        return runner.options.log_role

    def propose(self, ref: Ref, spec: Document) -> Document:
        """Return the initial status for a spec. Raises Unresolved, Undefined or Invalid."""
        if (planned := _in_plan.get()) is None:
            return self._get_proposal(ref, spec)
        try:
            return planned._get_proposal(ref, spec)  # noqa: SLF001
        except Unresolved as unresolved:
            unresolved.resolve()
        return planned._get_proposal(ref, spec)  # noqa: SLF001

    def _get_proposal(self, ref: Ref, spec: Document) -> Document:
        file = self._find_once(ref)
        with self._lock:
            cached = self._cache.get((file.path, file.digest, fingerprint(spec)))
        if cached is None:
            raise _Unvalidated(self, ref, file, spec)
        if "errors" in cached:
            raise Invalid([FieldError(**error) for error in cached["errors"]])
        status: Document = cached["status"]
        return status

    def _find_once(self, ref: Ref) -> DefinitionFile:
        readings = _readings.get()
        if readings is None:
            return self.find(ref)
        key = self, ref.kind, ref.project
        if key not in readings:
            readings[key] = self.find(ref)
        return readings[key]

    def validate(self, ref: Ref, file: DefinitionFile, specs: Sequence[Document]) -> None:
        """Validate the specs that are not cached in one query, and cache the results. Raises Undefined.

        A failure is ignored if the file changed in the meantime.
        """
        by_key = {(file.path, file.digest, fingerprint(spec)): spec for spec in specs}
        # Starting a runner costs as much as a thousand validations, so they take turns unless one hangs.
        turn = self._turns.setdefault(file.path, threading.Lock())
        has_turn = turn.acquire(timeout=TURN_TIMEOUT_SECONDS)
        try:
            with self._lock:
                missing = {key: spec for key, spec in by_key.items() if key not in self._cache}
            if not missing:
                return
            response = self.query(ref, file, {"do": "resolve", "specs": list(missing.values())})
        except Undefined:
            if self.find(ref) != file:
                return
            raise
        finally:
            if has_turn:
                turn.release()
        proposals = response.get("proposals")
        if not isinstance(proposals, list) or len(proposals) != len(missing) or not all(map(_is_proposal, proposals)):
            raise Undefined(ref, f"{file.path}: returned an invalid response while validating the spec")
        with self._lock:
            self._cache.update(zip(missing, proposals, strict=True))
            while len(self._cache) > MAX_CACHED_PROPOSALS:
                self._cache.popitem(last=False)

    def query(self, ref: Ref, file: DefinitionFile, request: Document) -> Document:
        """Send a request to a runner that has loaded the file, and return its response. Raises Undefined.

        A development session may be paused in a debugger, so it is used only if the server cannot load the file.
        """
        try:
            runner = self._pool.acquire(file.path, file.digest)
        except InvalidDefinition as error:
            if (terminal := self._pool.dev_sessions.connect(ref.project, file.path)) is None:
                raise Undefined(ref, str(error)) from error
            runner = terminal
        try:
            runner.channel.send(request)
            response = runner.channel.receive(self._pool.limits.load_seconds)
        except ConnectionClosed:
            self._pool.retire(runner, now=True)
            raise Undefined(ref, f"{file.path}: {runner.exit_description()}") from None
        if response is None:
            self._pool.retire(runner)
            raise Undefined(ref, f"{file.path}: timed out: no response after {self._pool.limits.load_seconds:g} s")
        self._pool.release(runner, response)
        return response


def _is_proposal(value: object) -> bool:
    match value:
        case {"status": dict()} | {"errors": [*_]}:
            return True
        case _:
            return False


class SchemaCache:
    """Loads the JSON Schemas of custom kinds, and caches them by file digest."""

    def __init__(self, directories: SearchPath, definitions: Definitions) -> None:
        self._directories = directories
        self._definitions = definitions
        self._lock = threading.Lock()
        self._cache: OrderedDict[tuple[str, str], KindSchema] = OrderedDict()

    def find_shape(self, ref: Ref) -> KindSchema:
        """Return a kind's schemas in a project. Raises Undefined."""
        return self._load(ref, self._definitions.find(ref))

    def list_shared(self) -> tuple[KindSchema, ...]:
        """Return the schemas of kinds that are defined identically in all projects, skipping any that fail to load."""
        self._definitions.refresh()
        sources = [(Ref(kind, ""), file) for kind, file in self._find_shared().items()]
        with ThreadPoolExecutor(MAX_CONCURRENT_SCHEMA_LOADS, thread_name_prefix="shapes") as executor:
            shapes = executor.map(lambda entry: self._load_if_usable(*entry), sources)
        return tuple(shape for shape in shapes if shape is not None)

    def _load_if_usable(self, ref: Ref, file: DefinitionFile) -> KindSchema | None:
        try:
            return self._load(ref, file)
        except Undefined:
            return None

    def _load(self, ref: Ref, file: DefinitionFile) -> KindSchema:
        with self._lock:
            cached = self._cache.get((ref.kind, file.digest))
        if cached is not None:
            return cached
        response = self._definitions.query(ref, file, {"do": "schema"})
        if not isinstance(response.get("schemas"), dict):
            raise Undefined(ref, f"{file.path}: {response.get('failed', 'returned an invalid schema')}")
        shape = KindSchema(ref.kind, file.digest, response["schemas"], str(response.get("description", "")))
        with self._lock:
            self._cache[ref.kind, file.digest] = shape
            while len(self._cache) > MAX_CACHED_SCHEMAS:
                self._cache.popitem(last=False)
        return shape

    def _find_shared(self) -> dict[str, DefinitionFile]:
        """Return the kinds whose definition is identical in every project that defines them."""
        by_kind: dict[str, dict[str, DefinitionFile]] = {}
        for project in ("", *self._directories.projects):
            for kind, path in self._directories.find_files(project).files.items():
                try:
                    file = DefinitionFile(path, source(path).digest)
                except InvalidDefinition:
                    file = DefinitionFile(path, "")
                by_kind.setdefault(kind, {})[file.digest] = file
        return {kind: file for kind, sources in by_kind.items() for file in sources.values() if len(sources) == 1}
