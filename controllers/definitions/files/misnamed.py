"""Finds the files that define a kind or a workflow, but are not loaded because of their names. Executes nothing."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from rmctl.controllers.definitions.files.discovery import DIRECTORY, WORKFLOWS, list_files
from rmctl.controllers.definitions.files.loading import SUFFIX, WORKFLOW_SUFFIX, InvalidDefinition, read_source
from rmctl.resources import registry
from rmctl.resources.installation import SERVER_DATA
from rmctl.resources.names import KIND

SUFFIXES = {DIRECTORY: SUFFIX, WORKFLOWS: WORKFLOW_SUFFIX}
DIRECTORY_BY_DECORATOR = {"rmctl.resource_manager": DIRECTORY, "rmctl.workflow": WORKFLOWS}
TEST_FILE = re.compile(r"(test_.*|.*_test|conftest)\.py")
MAX_CACHED_OUTLINES = 128


class MisnamedFile(NamedTuple):
    """`name` is the kind or workflow that the file defines, and `needed` the path from which it would be loaded."""

    path: Path
    name: str
    needed: Path

    def describe(self) -> str:
        is_in_place = self.needed.parent == self.path.parent
        target = self.needed.name if is_in_place else f"{self.needed.parent.name}/{self.needed.name}"
        message = f"{self.path} is not loaded because of its name; rename it to {target}"
        if self.path.is_relative_to(SERVER_DATA):
            return f"{message} in your .rm, and run `rmctl setup SERVER --definitions .rm`"
        return message


class _Outline(NamedTuple):
    """`directory` is where the file's definition belongs, if it has one. `name` is empty if it is computed."""

    imports: frozenset[str] = frozenset()
    directory: str | None = None
    name: str = ""


def list_misnamed(root: Path) -> Iterator[MisnamedFile]:
    """Yield the misnamed files of a directory such as `.rm`.

    A file is not misnamed if it is a test, if a definition imports it, or if another file has the name that it needs.
    """
    for directory, suffix in SUFFIXES.items():
        paths = [path for path in list_files(root / directory, ".py") if not path.name.startswith(".")]
        loaded = [path for path in paths if KIND.fullmatch(path.name.removesuffix(suffix))]
        for path in paths:
            if path not in loaded and (file := _find_needed_name(path)) and path not in _imported_files(loaded):
                yield file


def list_misnamed_on_server() -> Iterator[MisnamedFile]:
    """Yield the misnamed files on this server's search path. Outside a server, there are none."""
    for list_directories in registry.DEFINITION_DIRECTORY_LISTERS:
        for directory in dict.fromkeys(list_directories()):
            yield from list_misnamed(directory.parent)


def describe_misnamed_kinds() -> dict[str, str]:
    """Return the hint for each kind that this server lacks because its file is misnamed."""
    return {file.name: file.describe() for file in list_misnamed_on_server() if file.needed.name.endswith(SUFFIX)}


def _find_needed_name(path: Path) -> MisnamedFile | None:
    outline = _read_outline(path)
    own_name = path.name.partition(".")[0].lower().replace("_", "-")
    name = outline.name if KIND.fullmatch(outline.name) else own_name
    is_test = TEST_FILE.fullmatch(path.name) and outline.name != own_name
    if outline.directory is None or is_test or not KIND.fullmatch(name):
        return None
    needed = path.parent.with_name(outline.directory) / (name + SUFFIXES[outline.directory])
    return None if os.path.lexists(needed) else MisnamedFile(path, name, needed)


def _imported_files(definitions: list[Path]) -> list[Path]:
    """Return the definitions, and the sibling files that they may import, directly or indirectly."""
    paths = list(definitions)
    for path in paths:
        paths += {path.with_name(f"{module}.py") for module in _read_outline(path).imports}.difference(paths)
    return paths


def _read_outline(path: Path) -> _Outline:
    try:
        return _parse_outline(read_source(path))
    except InvalidDefinition:
        return _Outline()


@lru_cache(MAX_CACHED_OUTLINES)  # every discovery request asks
def _parse_outline(text: bytes) -> _Outline:
    try:
        module = ast.parse(text)
    except (SyntaxError, ValueError, RecursionError, MemoryError):  # the last two mean that it is nested too deeply
        return _Outline()
    imports: set[str] = set()
    origins: dict[str, str] = {}
    for node in ast.walk(module):
        match node:
            case ast.Import(names=aliases):
                imports.update(alias.name for alias in aliases)
                origins |= {alias.asname: alias.name for alias in aliases if alias.asname}
            case ast.ImportFrom(module=str(source), names=aliases):
                imports.add(source)
                origins |= {alias.asname or alias.name: f"{source}.{alias.name}" for alias in aliases}
    for call in _top_level_decorators(module):
        if directory := DIRECTORY_BY_DECORATOR.get(_qualified_name(call.func, origins)):
            return _Outline(frozenset(imports), directory, _name_argument(call, module))
    return _Outline(frozenset(imports))


def _top_level_decorators(module: ast.Module) -> Iterator[ast.Call]:
    """A decorator inside a function belongs to a factory or a test, and defines nothing on import."""
    for statement in module.body:
        match statement:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                yield from (call for call in statement.decorator_list if isinstance(call, ast.Call))
            case ast.Assign(value=ast.Call(func=ast.Call() as call)):
                yield call


def _qualified_name(function: ast.expr, origins: Mapping[str, str]) -> str:
    match function:
        case ast.Name(id=name) if name not in origins and origins.get("*") == "rmctl.*":
            return f"rmctl.{name}"
        case ast.Name(id=name):
            return origins.get(name, name)
        case ast.Attribute(value=ast.Name(id=module), attr=name):
            return f"{origins.get(module, module)}.{name}"
    return ""


def _name_argument(call: ast.Call, module: ast.Module) -> str:
    argument = next(iter([*call.args, *(keyword.value for keyword in call.keywords if keyword.arg == "name")]), None)
    for statement in module.body:
        match statement, argument:
            case ast.Assign(targets=[ast.Name(id=assigned)], value=value), ast.Name(id=used) if assigned == used:
                argument = value
    return argument.value if isinstance(argument, ast.Constant) and isinstance(argument.value, str) else ""
