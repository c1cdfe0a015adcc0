"""Lets definitions and workflows import the sibling modules in their directory."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import MetaPathFinder, SourceLoader
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType


def find_modules(directory: Path) -> list[Path]:
    """Return a directory's `NAME.py` files, sorted. Definitions and workflows have dotted names and are excluded."""
    try:
        names = os.listdir(directory)  # noqa: PTH208  several times faster, and every reconcile calls this
    except OSError:
        return []
    return [directory / name for name in sorted(names) if name.endswith(".py") and name[:-3].isidentifier()]


class SharedModules(MetaPathFinder):
    """Imports a directory's modules from previously read sources. Installed modules take precedence."""

    def __init__(self, directory: Path, texts: Mapping[str, bytes]) -> None:
        self._directory = directory
        self._texts = texts

    def install(self) -> None:
        """Install this finder, unloading the sibling modules of any previously loaded file."""
        sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, SharedModules)]
        for name, module in sys.modules.copy().items():  # only `copy` is safe while another thread imports
            if isinstance(getattr(module, "__loader__", None), _TextLoader):
                del sys.modules[name]
        sys.meta_path.append(self)

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,  # noqa: ARG002  part of the protocol
    ) -> ModuleSpec | None:
        if path is not None or fullname not in self._texts:
            return None
        file = str(self._directory / f"{fullname}.py")
        return spec_from_file_location(fullname, file, loader=_TextLoader(file, self._texts[fullname]))


class _TextLoader(SourceLoader):
    """Loads a module from memory, bypassing bytecode caches, which could be stale."""

    def __init__(self, file: str, text: bytes) -> None:
        self._file = file
        self._text = text

    def get_filename(self, fullname: str) -> str:  # noqa: ARG002  part of the protocol
        return self._file

    def get_data(self, path: str) -> bytes:  # noqa: ARG002  part of the protocol
        return self._text
