"""Loads definition files, reading each only once so that the executed code is exactly the code that was hashed."""

from __future__ import annotations

import hashlib
import stat
import sys
import traceback
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple, TypeVar

from rmctl.controllers.definitions.files.shared_modules import SharedModules, find_modules
from rmctl.controllers.definitions.ipc.errors import describe
from rmctl.controllers.definitions.sdk.models import Definition
from rmctl.controllers.definitions.sdk.workflows import Workflow
from rmctl.resources.extras import Extra, install_hint
from rmctl.resources.names import KIND

SUFFIX = ".resource_manager.py"
WORKFLOW_SUFFIX = ".workflow.py"
Named = TypeVar("Named", Definition, Workflow)
EXTRAS: dict[str, Extra] = {"gidgethub": "github", "httpx2": "github"}
"""Maps the SDK's optional imports to the extra that installs them."""
MAX_SOURCE_BYTES = 1024 * 1024


class InvalidDefinition(Exception):
    """The file cannot be used as a definition. The message gives the reason."""


class Code(NamedTuple):
    """The contents of a definition file and its sibling modules (by name), with their combined SHA-256 in hex."""

    text: bytes
    modules: Mapping[str, bytes]
    digest: str


def kind_of(path: Path, suffix: str = SUFFIX) -> str:
    """Return the kind or workflow name derived from the filename. Raises InvalidDefinition."""
    name = path.name.removesuffix(suffix)
    if name == path.name or not KIND.fullmatch(name):
        raise InvalidDefinition(f"{path.name}: expected NAME{suffix}, where NAME matches {KIND.pattern}")
    return name


def source(path: Path) -> Code:
    """Read a file and its sibling modules, skipping unreadable modules. Raises InvalidDefinition."""
    text = read_source(path)
    modules = {}
    for module in find_modules(path.parent):
        with suppress(InvalidDefinition):
            modules[module.stem] = read_source(module)
    digest = hashlib.sha256(text)
    for name, content in modules.items():
        digest.update(f"\n{name} {len(content)}\n".encode() + content)
    return Code(text, modules, digest.hexdigest())


def read_source(path: Path) -> bytes:
    """Read a source file. Raises InvalidDefinition if it is unreadable or too large."""
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise InvalidDefinition(f"{path}: not a regular file")
        if status.st_size > MAX_SOURCE_BYTES:
            raise InvalidDefinition(f"{path}: exceeds the limit of {MAX_SOURCE_BYTES} bytes")
        with path.open("rb", buffering=0) as file:
            return file.readall()
    except OSError as error:
        raise InvalidDefinition(f"{path}: {error.strerror or error}") from error


def load(path: Path, digest: str | None = None) -> Definition:
    """Execute a file and return its single definition. Raises InvalidDefinition, including on a digest mismatch."""
    return _exported(path, SUFFIX, Definition, digest)


def load_workflow(path: Path, digest: str | None = None) -> Workflow:
    """Like `load`, for a workflow file."""
    return _exported(path, WORKFLOW_SUFFIX, Workflow, digest)


def _exported(path: Path, suffix: str, type_: type[Named], digest: str | None) -> Named:
    name = kind_of(path, suffix)
    code = source(path)
    if digest is not None and code.digest != digest:
        raise InvalidDefinition(f"{path}: changed since it was hashed")
    module = ModuleType(f"rmctl_definition_{name.replace('-', '_')}")
    module.__file__ = str(path)
    sys.modules[module.__name__] = module
    SharedModules(path.parent, code.modules).install()
    try:
        exec(compile(code.text, str(path), "exec", dont_inherit=True), module.__dict__)  # noqa: S102  a definition is code
    except SystemExit as error:
        raise InvalidDefinition(f"{path}: calls sys.exit({error.code}) when it is imported") from error
    except MemoryError as error:
        raise InvalidDefinition(f"{path}: out of memory") from error
    except Exception as error:
        raise InvalidDefinition(f"{path}: {_describe(error, path)}") from error
    exported = {id(value): value for value in vars(module).values() if isinstance(value, type_)}
    if len(exported) != 1:
        raise InvalidDefinition(f"{path}: expected one {type_.__name__.lower()}, found {len(exported) or 'none'}")
    (definition,) = exported.values()
    if definition.name != name:
        raise InvalidDefinition(f'{path}: defines "{definition.name}", but the filename requires "{name}"')
    return definition


def _describe(error: Exception, path: Path) -> str:
    if isinstance(error, SyntaxError):
        file = "" if error.filename in (None, str(path)) else f"{Path(error.filename).name}, "
        return f"{file}line {error.lineno}: {error.msg}" if error.lineno else error.msg
    if isinstance(error, ModuleNotFoundError) and (extra := EXTRAS.get((error.name or "").partition(".")[0])):
        return f"requires module {error.name}, which the server lacks; {install_hint(extra)}"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(path)]
    location = f"line {frames[-1].lineno}: " if frames else ""
    return f"{location}{describe(error)}"
