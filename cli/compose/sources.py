"""Reads and decodes the compose files and env files of a project."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from rmctl.cli.compose.findings import KeyPath, Location
from rmctl.cli.compose.nodes import Mapping
from rmctl.cli.compose.report import ConversionReport
from rmctl.cli.compose.yaml_nodes import SURROGATE, parse_documents

MAX_FILE_BYTES = 1024 * 1024
MISSING = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR)


@dataclass(frozen=True)
class Reference:
    """Where a file is named, which is where a failure to read it is reported. `quoted` is the name to show there."""

    location: Location
    path: KeyPath = ()
    quoted: str = "the file"


@dataclass
class Sources:
    read: Callable[[Path], bytes]
    cwd: Path
    home: str
    report: ConversionReport
    _contents: dict[Path, bytes | OSError] = field(default_factory=dict)

    def resolve(self, directory: Path, path: str | Path) -> Path:
        """Return an absolute path, without following symbolic links."""
        if self.home and Path(path).parts[:1] == ("~",):
            path = self.home + str(path)[1:]
        return Path(os.path.normpath(directory / path))

    def display_name(self, path: Path) -> str:
        return str(path.relative_to(self.cwd) if path.is_relative_to(self.cwd) else path)

    def exists(self, path: Path) -> bool:
        """False for a directory, because `.env` is also a common name for a virtual environment."""
        content = self._content(path)
        return not isinstance(content, FileNotFoundError) and getattr(content, "errno", None) not in MISSING

    def text(self, path: Path, reference: Reference | None = None) -> str | None:
        """Return a file's text with Unix line endings, or None after an error. Invalid bytes become surrogates."""
        location = Location(self.display_name(path))
        content = self._content(path)
        if isinstance(content, OSError):
            reference = reference or Reference(location)
            reason = "no such file" if isinstance(content, FileNotFoundError) else content.strerror or str(content)
            self.report.error(reference.location, reference.path, f"cannot read {reference.quoted}: {reason.lower()}")
            return None
        if len(content) > MAX_FILE_BYTES:
            self.report.error(location, (), f"the file is larger than {MAX_FILE_BYTES // 1024 // 1024} MiB")
            return None
        if b"\0" in content[:4]:  # UTF-16, which the lenient decoding below would let pass
            self.report.error(location, (), "the file is not UTF-8 text; save it as UTF-8")
            return None
        text = content.decode("utf-8-sig", errors="surrogateescape")
        return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")

    def documents(self, path: Path, reference: Reference | None = None) -> list[Mapping] | None:
        """Return a compose file's documents, or None after an error."""
        file = self.display_name(path)
        text = self.text(path, reference)
        if text is None:
            return None
        if invalid := SURROGATE.search(text):
            line = text.count("\n", 0, invalid.start()) + 1
            self.report.error(Location(file, line), (), "the line is not UTF-8 text; save the file as UTF-8")
            return None
        documents = parse_documents(text, file, self.report)
        if documents is None:
            return None
        mappings = [document for document in documents if isinstance(document, Mapping)]
        if len(mappings) < len(documents):
            self.report.error(Location(file), (), 'expected a mapping with the key "services"')
            return None
        return mappings

    def _content(self, path: Path) -> bytes | OSError:
        if path not in self._contents:
            try:
                self._contents[path] = self.read(path)
            except OSError as problem:
                self._contents[path] = problem
        return self._contents[path]
