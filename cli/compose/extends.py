"""Merges each service into the service that it extends, which may be in another file."""

from __future__ import annotations

import posixpath
from dataclasses import dataclass, field, replace
from pathlib import Path

from rmctl.cli.compose.interpolation import Variables, interpolate
from rmctl.cli.compose.long_syntax import SERVICE, convert
from rmctl.cli.compose.merging import merge
from rmctl.cli.compose.nodes import Mapping, Node, Scalar, entries_of, find, items_of, value_of
from rmctl.cli.compose.scalars import ValueScope
from rmctl.cli.compose.sources import Reference, Sources

MAX_CHAIN_LENGTH = 64


@dataclass(eq=False)
class _File:
    """`directory` is None if the services are already in long syntax, and otherwise the base of their paths."""

    services: dict[str, Node]
    directory: str | None = None
    resolved: dict[str, Node] = field(default_factory=dict)


class Extender:
    def __init__(self, sources: Sources, directory: Path, variables: Variables) -> None:
        self._sources = sources
        self._report = sources.report
        self._directory = directory
        self._variables = variables
        self._files: dict[Path, _File | None] = {}

    def extend(self, document: Mapping) -> Mapping:
        """Resolve `extends` in a document that is in long syntax."""
        services = find(document, "services")
        if not isinstance(services, Mapping):
            return document
        file = _File(services.entries)
        resolved = {name: self._service(file, name, ()) for name in services.entries}
        return replace(document, entries=document.entries | {"services": replace(services, entries=resolved)})

    def _service(self, file: _File, name: str, chain: tuple[tuple[_File, str], ...]) -> Node:
        if name not in file.resolved:
            service, path = file.services[name], ("services", name)
            if file.directory is not None:
                service = interpolate(service, self._variables, self._report, path)
                service = convert(SERVICE, service, ValueScope(self._report, path, file.directory))
            if isinstance(service, Mapping) and "extends" in service.entries:
                base = self._base(service.entries["extends"], (*chain, (file, name)))
                own = {key: value for key, value in service.entries.items() if key != "extends"}
                service = replace(merge(base, replace(service, entries=own), path), location=service.location)
            file.resolved[name] = service
        return file.resolved[name]

    def _base(self, extends: Node, chain: tuple[tuple[_File, str], ...]) -> Node | None:
        name, other_file = find(extends, "service"), find(extends, "file")
        path = ("services", chain[-1][1], "extends")
        file: _File | None = chain[-1][0]
        if isinstance(other_file, Scalar) and other_file.value is not None:
            file = self._file(str(other_file.value), Reference(other_file.location, path, other_file.quoted))
        if file is None or not isinstance(name, Scalar) or value_of(name) is None:
            return None
        key = str(name.value)
        if key not in file.services:
            where = other_file.quoted if isinstance(other_file, Scalar) else "this file"
            problem = f"service {name.quoted} not found in {where}"
        elif (file, key) in chain:
            cycle = [link for _, link in chain[chain.index((file, key)) :]]
            problem = f"services extend each other in a cycle: {' -> '.join([*cycle, cycle[0]])}"
        elif len(chain) > MAX_CHAIN_LENGTH:
            problem = f"more than {MAX_CHAIN_LENGTH} services extend each other"
        else:
            base = self._service(file, key, chain)
            self._spend(base, extends)
            return base
        self._report.error(name.location, path, problem)
        return None

    def _file(self, name: str, reference: Reference) -> _File | None:
        path = self._sources.resolve(self._directory, name)
        if path not in self._files:
            documents = self._sources.documents(path, reference)
            services = {
                key: node for root in documents or () for key, node in entries_of(find(root, "services")).items()
            }
            directory = posixpath.dirname(str(path) if name.startswith("~") else name)
            self._files[path] = None if documents is None else _File(services, directory)
        return self._files[path]

    def _spend(self, node: Node, extends: Node) -> None:
        self._report.spend(extends.location, 1, len(str(value_of(node))))
        for child in (*entries_of(node).values(), *items_of(node)):
            self._spend(child, extends)
