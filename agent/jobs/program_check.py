"""Predicts whether a job's program can be executed on this node, without changing the job directory.

The old instance is still using that directory, so the check looks at it as it will be once the new files have been
written. A wrong rejection would block a valid update, so anything that cannot be predicted passes.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from rmctl.agent.shim.accounts import acting_as
from rmctl.agent.start_request import JobFile, StartRequest
from rmctl.resources.archives import InvalidArchive, read_entries

SHEBANG_BYTES = 256
"""How much of a script's first line the kernel reads."""


class PathState(NamedTuple):
    """What a path will be. `head` is the beginning of an executable file."""

    kind: Literal["missing", "directory", "file", "executable", "unknown"]
    head: bytes = b""


class Layout:
    """The file system after `files` have been written to the job directory, and the `replaced` paths removed."""

    def __init__(
        self, directory: Path, files: Sequence[JobFile], replaced: Collection[str], cached: Callable[[str], Path]
    ) -> None:
        self.directory = Path(os.path.abspath(directory))  # noqa: PTH100 - normalized, with its symlinks kept
        self._paths = {self._absolute(path): PathState("missing") for path in replaced if not path.endswith("/")}
        for file in sorted(files, key=lambda file: (not file.blob, file.path != ".", file.path)):
            entries = _blob_entries(file, cached(file.blob)) if file.blob else [(file.path, PathState("file"))]
            for path, state in entries:
                self._paths |= {self._absolute(parent): PathState("directory") for parent in Path(path).parents}
                self._paths[self._absolute(path)] = state

    def _absolute(self, path: str | Path) -> Path:
        return Path(os.path.normpath(self.directory / path))

    def state_of(self, path: Path) -> PathState:
        normalized = self._absolute(path)
        if any(self._paths.get(parent) == PathState("unknown") for parent in (*path.parents, *normalized.parents)):
            return PathState("unknown")
        if normalized in self._paths:
            return self._paths[normalized]
        on_disk = _read_state(path)  # with `..`, this fails if the working directory has not been created yet
        return _read_state(normalized) if on_disk.kind == "missing" and path != normalized else on_disk


def check_as_owner(request: StartRequest, program: str, search_path: str, layout: Layout) -> str | None:
    """Call `find_problem` with the job's own access to files, for the directory that it would start in."""
    with acting_as(request.account):
        can_enter = request.submit_dir and os.access(f"{request.submit_dir}/.", os.X_OK, effective_ids=True)
        working_dir = request.submit_dir if can_enter else request.working_dir
        return find_problem(program, search_path, working_dir, layout, name=request.command[0])


def find_problem(program: str, search_path: str, working_dir: str, layout: Layout, *, name: str) -> str | None:
    """Return why executing the program would fail, or None. `name` is the program without its secrets."""
    cwd = layout.directory
    for component in Path(working_dir).parts:
        cwd /= component
        if layout.state_of(cwd).kind in ("file", "executable"):
            return f'workingDir: "{component}" is not a directory inside the job directory'
    candidates = (cwd / directory / program for directory in ([""] if "/" in program else search_path.split(":")))
    problems = [_execution_problem(candidate, cwd, layout) for candidate in candidates]
    if not all(problems):
        return None
    missing = os.strerror(errno.ENOENT)
    return f"{name}: {next((problem for problem in problems if problem != missing), missing)}"


def _execution_problem(path: Path, cwd: Path, layout: Layout) -> str | None:
    kind, head = layout.state_of(path)
    if kind in ("missing", "directory", "file"):
        return os.strerror(errno.ENOENT if kind == "missing" else errno.EACCES)
    words = head[2:].partition(b"\n")[0].replace(b"\t", b" ").lstrip(b" ") if head.startswith(b"#!") else b""
    interpreter = os.fsdecode(words.partition(b" ")[0].partition(b"\0")[0])
    if interpreter and layout.state_of(cwd / interpreter).kind == "missing":
        return f"its interpreter {interpreter!r} does not exist"
    return None


def _blob_entries(file: JobFile, blob_path: Path) -> Iterator[tuple[str, PathState]]:
    try:
        with blob_path.open("rb") as blob:
            for entry, content in read_entries(blob, file.blob):
                if entry.type == "file" and entry.executable:
                    state = PathState("executable", next(content, b"")[:SHEBANG_BYTES])
                else:
                    state = PathState("unknown" if entry.type == "symlink" else entry.type)
                yield f"{file.path}/{entry.path}", state
    except (OSError, InvalidArchive):  # the start downloads the blob again
        yield file.path, PathState("unknown")


def _read_state(path: Path) -> PathState:
    try:
        mode = path.stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        is_dangling = any(part.is_symlink() and not part.exists() for part in (path, *path.parents))
        return PathState("unknown" if is_dangling else "missing")  # the new files may provide the link's target
    except PermissionError:
        return PathState("missing")
    except (OSError, ValueError):
        return PathState("unknown")
    if stat.S_ISDIR(mode):
        return PathState("directory")
    if not stat.S_ISREG(mode) or not os.access(path, os.X_OK, effective_ids=True):
        return PathState("file")
    try:
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
            return PathState("executable", file.read(SHEBANG_BYTES) or b"")
    except OSError:  # a binary need not be readable
        return PathState("executable")
