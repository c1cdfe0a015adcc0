"""Builds one document from compose files and from the projects that they include."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

from rmctl.cli.compose.defaults import Defaults
from rmctl.cli.compose.env_files import parse_env_file
from rmctl.cli.compose.extends import Extender
from rmctl.cli.compose.findings import Location
from rmctl.cli.compose.interpolation import Variables, interpolate
from rmctl.cli.compose.long_syntax import DOCUMENT
from rmctl.cli.compose.merging import merge
from rmctl.cli.compose.nodes import Mapping, Node, Part, Scalar, find, items_of, value_of
from rmctl.cli.compose.project import EnvFile
from rmctl.cli.compose.report import LimitExceeded
from rmctl.cli.compose.scalars import ValueScope
from rmctl.cli.compose.sources import Reference, Sources
from rmctl.cli.compose.strings import literal

KEY = "include"
MAX_INCLUDED_FILES = 128


@dataclass(frozen=True)
class FileScope:
    """`base` is the directory of relative paths, relative to the project's. `chain` lists the files being loaded."""

    variables: Variables
    base: str = "."
    chain: tuple[Path, ...] = ()


@dataclass
class Assembler:
    sources: Sources
    directory: Path
    env_files: list[EnvFile] = field(default_factory=list)
    """The env files of the included projects."""
    is_complete: bool = True
    """False if a file could not be included."""
    _file_count: int = 0

    def assemble(self, documents: Iterable[Mapping], scope: FileScope, start: Location) -> Mapping:
        """Merge the documents in order. A file overrides those that it includes, of which the first one wins."""
        report, extender = self.sources.report, Extender(self.sources, self.directory, scope.variables)
        merged = Mapping({}, start)
        for written in documents:
            document = DOCUMENT(interpolate(written, scope.variables, report), ValueScope(report, (), scope.base))
            entries = items_of(find(document, KEY))
            if len(entries) < len(items_of(find(written, KEY))) and report.has_errors:
                self.is_complete = False
            document = replace(document, entries={key: node for key, node in document.entries.items() if key != KEY})
            for entry in entries:
                document = _merge(self._include(entry, scope), document)
            merged = _merge(merged, extender.extend(document))
        return merged

    def _include(self, entry: Node, outer: FileScope) -> Mapping:
        names = _scalars(entry, "path")
        if not names:
            self.is_complete = False
            if not self.sources.report.has_errors:
                self.sources.report.error(entry.location, (KEY,), '"path" names no file')
            return Mapping({}, entry.location)
        paths = [self._resolve(name.value) for name in names]
        chosen = value_of(find(entry, "project_directory"))
        directory = self._resolve(chosen) if chosen else paths[0].parent
        documents = [document for name in names for document in self._read(name, outer.chain)]
        variables = self._read_variables(_scalars(entry, "env_file"), names[0], directory, outer.variables)
        scope = FileScope(variables, os.path.relpath(directory, self.directory), (*outer.chain, *paths))
        included = self.assemble(documents, scope, entry.location)
        sections = {key: node for key, node in included.entries.items() if key not in ("name", "version")}
        return Defaults("", directory, variables, self.sources).fill_variables(Mapping(sections, entry.location))

    def _read(self, name: Scalar, chain: tuple[Path, ...]) -> list[Mapping]:
        self._file_count += 1
        if self._file_count > MAX_INCLUDED_FILES:
            raise LimitExceeded(name.location, f"the project includes more than {MAX_INCLUDED_FILES} files")
        path, documents = self._resolve(name.value), None
        if path in chain:
            self.sources.report.error(name.location, (KEY,), f"{name.quoted} includes itself")
        else:
            documents = self.sources.documents(path, Reference(name.location, (KEY,), name.quoted))
        self.is_complete &= documents is not None
        return documents or []

    def _read_variables(self, names: list[Scalar], included: Scalar, directory: Path, outer: Variables) -> Variables:
        """The including project's variables override those of the included one."""
        files = [EnvFile(self._resolve(name.value), name, (KEY, "env_file")) for name in names]
        if not files and self.sources.exists(default := directory / ".env"):
            name = literal(os.path.relpath(default, self.directory), included.location)
            files = [EnvFile(default, name, (KEY, "env_file"))]
        self.env_files += files
        variables: dict[str, tuple[Part, ...]] = {}
        for each in files:
            text = self.sources.text(each.file, Reference(each.entry.location, each.path, each.entry.quoted)) or ""
            shown = self.sources.display_name(each.file)
            assigned = parse_env_file(text, shown, self.sources.report, outer=outer, earlier=variables)
            variables.update((key, value.parts) for key, value in assigned.items())
        return {**variables, **outer}

    def _resolve(self, path: object) -> Path:
        return self.sources.resolve(self.directory, str(path))


def _scalars(entry: Node, key: str) -> list[Scalar]:
    return [item for item in items_of(find(entry, key)) if isinstance(item, Scalar)]


def _merge(base: Mapping, override: Mapping) -> Mapping:
    merged = merge(base, override)
    assert isinstance(merged, Mapping)
    return merged
