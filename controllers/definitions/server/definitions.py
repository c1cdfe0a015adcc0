"""The definition behind each custom kind: validation of specs, and the shape of manifests."""

from __future__ import annotations

import threading
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from rmctl.controllers.definitions.files.discovery import Folders
from rmctl.controllers.definitions.files.loading import Unusable, source
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.resources import registry
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.kind import Shape, Undefined, Unresolved
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError, Invalid

MOST_ANSWERS = 1024
Key = tuple[Path, str, str]
MOST_SHAPES = 256
AT_ONCE = 4
"""Files whose schemas are read at the same time."""


class Source(NamedTuple):
    """A definition file, and the hash of its present content."""

    path: Path
    digest: str


class Definitions:
    """Finds the file behind each custom kind, and validates specs with it, for the server.

    A runner process loads the file and answers. Its answers are kept, by the hash of the file and of the spec.
    """

    def __init__(self, folders: Folders, pool: RunnerPool) -> None:
        self._folders = folders
        self._pool = pool
        self._lock = threading.Lock()
        self._known: OrderedDict[Key, Document] = OrderedDict()

    def refresh(self) -> None:
        """Register the kinds of files that have appeared, and the built-in kinds that files shadow."""
        for kind in self._folders.kinds():
            registry.define(kind, self.propose)
        shadowed = self._folders.shadowed_kinds()
        registry.SHADOWED.update(shadowed)
        registry.SHADOWED.intersection_update(shadowed)

    def find(self, ref: Ref) -> Source:
        """The file behind a resource's kind in its project. Raises Undefined."""
        found = self._folders.find_files(ref.project)
        path = found.files.get(ref.kind)
        if path is None:
            hint = f"a definition is a file .rm/resource-managers/{ref.kind}.resource_manager.py of the project"
            refused = next((why for one, why in found.refused.items() if one.name.startswith(f"{ref.kind}.")), "")
            raise Undefined(ref, refused or f'no definition of {ref.kind} in project "{ref.project}"', hint)
        try:
            return Source(path, source(path).digest)
        except Unusable as error:
            raise Undefined(ref, str(error)) from error

    def propose(self, ref: Ref, spec: Document) -> Document:
        """The initial status of a resource with this spec. Raises Unresolved, Undefined, Invalid."""
        at = self.find(ref)
        with self._lock:
            known = self._known.get((at.path, at.digest, fingerprint(spec)))
        if known is None:
            raise Unresolved(ref, lambda: self._validate(ref, at, spec))
        if "errors" in known:
            raise Invalid([FieldError(**error) for error in known["errors"]])
        status: Document = known["status"]
        return status

    def _validate(self, ref: Ref, at: Source, spec: Document) -> None:
        """Validate a spec in a runner process, and keep the answer, unless the file is saved meanwhile.

        Raises Undefined.
        """
        try:
            said = self.ask(ref, at, {"do": "resolve", "specs": [spec]})
        except Undefined:
            if self.find(ref) != at:
                return
            raise
        proposal = _proposal(said)
        if proposal is None:
            raise Undefined(ref, f"{at.path}: returned an invalid response while validating the spec")
        with self._lock:
            self._known[at.path, at.digest, fingerprint(spec)] = proposal
            while len(self._known) > MOST_ANSWERS:
                self._known.popitem(last=False)

    def ask(self, ref: Ref, at: Source, question: Document) -> Document:
        """The answer of a runner process that has loaded the file. Raises Undefined."""
        try:
            runner = self._pool.take(at.path, at.digest, ref.project)
        except Unusable as error:
            raise Undefined(ref, str(error)) from error
        try:
            runner.channel.send(question)
            said = runner.channel.receive(self._pool.limits.load_seconds)
        except ConnectionClosed:
            self._pool.retire(runner, now=True)
            raise Undefined(ref, f"{at.path}: {runner.exit_description()}") from None
        if said is None:
            self._pool.retire(runner)
            raise Undefined(ref, f"{at.path}: timed out: no answer after {self._pool.limits.load_seconds:g} s")
        self._pool.give_back(runner, said)
        return said


def _proposal(said: Document) -> Document | None:
    """The one proposal of an answer; None if the answer is invalid."""
    proposals = said.get("proposals")
    match proposals:
        case [{"status": dict()} as one] | [{"errors": [*_]} as one]:
            return dict(one)
        case _:
            return None


class Shapes:
    """The JSON Schemas of custom kinds, kept by the hash of each file."""

    def __init__(self, folders: Folders, definitions: Definitions) -> None:
        self._folders = folders
        self._definitions = definitions
        self._lock = threading.Lock()
        self._known: OrderedDict[tuple[str, str], Shape] = OrderedDict()

    def find_shape(self, ref: Ref) -> Shape:
        """The schemas of a kind in a project. Raises Undefined."""
        return self._load(ref, self._definitions.find(ref))

    def list_shared(self) -> tuple[Shape, ...]:
        """The schemas of kinds that all projects define alike, without those that cannot be loaded."""
        self._definitions.refresh()
        sources = [(Ref(kind, ""), at) for kind, at in self._find_shared().items()]
        with ThreadPoolExecutor(AT_ONCE, thread_name_prefix="shapes") as asking:
            found = asking.map(lambda one: self._load_if_usable(*one), sources)
        return tuple(shape for shape in found if shape is not None)

    def _load_if_usable(self, ref: Ref, at: Source) -> Shape | None:
        try:
            return self._load(ref, at)
        except Undefined:
            return None

    def _load(self, ref: Ref, at: Source) -> Shape:
        with self._lock:
            known = self._known.get((ref.kind, at.digest))
        if known is not None:
            return known
        said = self._definitions.ask(ref, at, {"do": "schema"})
        if not isinstance(said.get("schemas"), dict):
            raise Undefined(ref, f"{at.path}: {said.get('failed', 'returned an invalid schema')}")
        shape = Shape(ref.kind, at.digest, said["schemas"], str(said.get("description", "")))
        with self._lock:
            self._known[ref.kind, at.digest] = shape
            while len(self._known) > MOST_SHAPES:
                self._known.popitem(last=False)
        return shape

    def _find_shared(self) -> dict[str, Source]:
        """The kinds whose file has the same content in every project that has one."""
        found: dict[str, dict[str, Source]] = {}
        for project in ("", *self._folders.projects):
            for kind, path in self._folders.find_files(project).files.items():
                try:
                    at = Source(path, source(path).digest)
                except Unusable:
                    at = Source(path, "")
                found.setdefault(kind, {})[at.digest] = at
        return {kind: at for kind, sources in found.items() for at in sources.values() if len(sources) == 1}
