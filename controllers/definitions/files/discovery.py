"""Finds the definition and workflow files of each project."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from rmctl.controllers.definitions.files.loading import SUFFIX, WORKFLOW_SUFFIX, Unusable, kind_of
from rmctl.resources import registry
from rmctl.resources.names import RESERVED_KINDS

FOLDER = "resource-managers"
WORKFLOWS = "workflows"
TAKEN = frozenset(
    "audit backup batch definitions diagnosis effect effects event events log metrics namespace namespaces plan "
    "project queue resource resources runs secret secrets server token tokens user users why".split()
)


@dataclass(frozen=True)
class Found:
    """Definition files by kind, and the files that are refused, with the reason."""

    files: Mapping[str, Path]
    refused: Mapping[Path, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Folders:
    """`shipped` comes with rmctl; the user's folder shadows it, and a project's own shadows both.

    Each of them has a folder for definitions, the default, and one for `workflows`.
    """

    user: Path
    projects: Mapping[str, Path] = field(default_factory=dict)
    shipped: Path | None = None
    folder: str = FOLDER

    @property
    def suffix(self) -> str:
        return SUFFIX if self.folder == FOLDER else WORKFLOW_SUFFIX

    def workflows(self) -> Folders:
        return replace(self, folder=WORKFLOWS)

    def find_files(self, project: str) -> Found:
        """The files that a project can use."""
        files: dict[str, Path] = {}
        refused: dict[Path, str] = {}
        for place in self._places(project):
            for path in _listed(place, self.suffix):
                try:
                    name = _kind(path) if self.folder == FOLDER else kind_of(path, self.suffix)
                    files[name] = path
                except Unusable as error:
                    refused[path] = str(error)
        return Found(files, refused)

    def places(self) -> tuple[Path, ...]:
        """The folders where people may put files, those of projects first."""
        own = (self._own(project) for project in self.projects)
        return tuple(place / self.folder for place in (*own, self.user) if place is not None)

    def kinds(self) -> frozenset[str]:
        """The kinds that at least one project can use."""
        return frozenset(kind for project in ("", *self.projects) for kind in self.find_files(project).files)

    def shadowed_kinds(self) -> frozenset[str]:
        """The built-in kinds whose name a file of at least one project has."""
        return registry.BUILT_IN.intersection(map(kind_of, self.paths()))

    def paths(self) -> frozenset[Path]:
        """The definition files of all projects."""
        return frozenset(path for project in ("", *self.projects) for path in self.find_files(project).files.values())

    def _places(self, project: str) -> list[Path]:
        return [place / self.folder for place in (self.shipped, self.user, self._own(project)) if place is not None]

    def _own(self, project: str) -> Path | None:
        root = self.projects.get(project)
        return None if root is None else root / ".rm"


def _listed(place: Path, suffix: str) -> list[Path]:
    try:
        return sorted(path for path in place.iterdir() if path.name.endswith(suffix))
    except OSError:
        return []


def _kind(path: Path) -> str:
    """The name under which the file's kind is stored. Raises Unusable for a name that is invalid or reserved."""
    kind = kind_of(path)
    other = registry.find_kind(kind)
    newer_built_in = other is not None and other.name in registry.BUILT_IN - RESERVED_KINDS
    if kind in TAKEN or (
        other is not None and not newer_built_in and (other.name in RESERVED_KINDS or other.name != kind)
    ):
        raise Unusable(f"{path}: the name {kind} is reserved by rmctl: choose another one")
    stored = registry.stored_name(kind)
    if stored != kind and path.with_name(stored + SUFFIX).exists():
        raise Unusable(f"{path}: {stored}{SUFFIX} defines the same kind: remove one of them")
    return stored
