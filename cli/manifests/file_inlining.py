"""Inlines the files that manifests reference with `from`, so that the server receives their contents."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rmctl.cli.errors import BadManifest
from rmctl.cli.manifests.files import STDIN, read_file
from rmctl.resources.canonical_json import Document
from rmctl.resources.documents.text import join_path

KIB = 1024
MAX_FILE_BYTES = 256 * KIB
"""The per-file limit. The server enforces the limit on the total."""


class BadFile(Exception):
    """A referenced file cannot be sent. `field` is the path of the field that references it."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field


def inline_files(document: Document, source: str) -> None:
    """Replace each `from` with the contents of its file. `source` is the manifest's path. Raises BadFile."""
    directory = Path() if source == STDIN else Path(source).parent
    for path, files in _all_files(document.get("spec")):
        for name, entry in files.items():
            if isinstance(entry, dict) and "from" in entry:
                field = join_path(path, name)
                if "text" in entry:
                    raise BadFile(field, "has both text and from; remove one of them")
                text = _read(directory, entry["from"], f"{field}.from")
                rest = {key: value for key, value in entry.items() if key != "from"}
                files[name] = {"text": text, **rest} if rest else text


def _all_files(spec: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the path and value of `files`, for a template or for each job of a bundle."""
    if not isinstance(spec, dict):
        return
    jobs = spec.get("jobs")
    entries = [(f"spec.jobs[{index}]", entry) for index, entry in enumerate(jobs if isinstance(jobs, list) else ())]
    for path, part in (("spec", spec), *entries):
        files = part.get("files") if isinstance(part, dict) else None
        if isinstance(files, dict):
            yield f"{path}.files", files


def _read(directory: Path, name: Any, field: str) -> str:
    if not isinstance(name, str) or not name or "\0" in name:
        raise BadFile(field, "expected a file path")
    path = directory / name
    if not path.resolve().is_relative_to(directory.resolve()):
        raise BadFile(field, f'"{name}" is outside the manifest directory')
    try:
        data = read_file(str(path))
    except BadManifest as error:
        raise BadFile(field, f'"{name}": {error.problems[0].message}') from None
    if len(data) > MAX_FILE_BYTES:
        size = -(-len(data) // KIB)
        raise BadFile(field, f'"{name}" is {size} KiB; the limit is 64 KiB in a bundle (256 KiB in a template)')
    if b"\0" in data:
        raise BadFile(field, f'"{name}" is not a text file: it contains a NUL byte')
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise BadFile(field, f'"{name}" is not a text file: invalid UTF-8 at byte {error.start}') from None
