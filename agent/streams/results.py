"""Packs the smallest of a finished job's files for the server, which keeps them when the machine is terminated."""

from __future__ import annotations

import json
import os
import posixpath
import stat
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from rmctl.agent import trees
from rmctl.resources.archives import MAX_PATH_BYTES
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.saved_results import JOB_TREE, MAX_NAMED_FILES, OMITTED_HEADER, TASK_TREE, Omitted

MAX_NAME_CHARACTERS = 200


class Candidate(NamedTuple):
    """A file, symlink or directory. The fields are in the order of precedence."""

    is_sent: bool
    size: int
    tree: str
    path: str
    is_directory: bool
    is_readable: bool

    @property
    def archive_bytes(self) -> int:
        """An upper bound, which includes an extended header and a symlink's target."""
        return 5 * tarfile.BLOCKSIZE + len(os.fsencode(self.path)) + self.size

    @property
    def display_name(self) -> str:
        task, _, path = self.path.partition("/")
        return self.path if self.tree == JOB_TREE else f"{path or ROOT} of task {task}"


def pack(job: Path, tasks: Path | None, sent: Mapping[str, float], max_bytes: int) -> Iterator[trees.Member]:
    """Yield an archive's members, smallest first. Raises FileError.

    `sent` has the time at which each file of a blob was unpacked. If unchanged since, it comes last, and is not missed.
    """
    roots = {JOB_TREE: job} | ({TASK_TREE: tasks} if tasks is not None and tasks.exists() else {})
    candidates = list[Candidate]()
    for tree, root in roots.items():
        with trees.open_directory(root) as directory:
            excluded = tasks.name if tasks is not None and tasks.parent == root else ""
            candidates += _scan(directory, tree, ROOT, sent if tree == JOB_TREE else {}, excluded)
    chosen, omitted = _choose(candidates, max_bytes)
    header = tarfile.TarInfo(ROOT)
    header.type, header.mode, header.pax_headers = tarfile.DIRTYPE, 0o755, {OMITTED_HEADER: json.dumps(omitted)}
    yield header, ()
    for candidate in sorted(chosen, key=lambda each: (each.tree, each.path != ROOT, each.path.split("/"))):
        parent, name = posixpath.split(candidate.path)
        with trees.open_directory(roots[candidate.tree]) as base, trees.open_below(base, parent) as directory:
            yield from trees.entry(directory, name, trees.join(candidate.tree, candidate.path))


def _scan(directory: int, tree: str, path: str, sent: Mapping[str, float], excluded: str = "") -> Iterator[Candidate]:
    """Yield a directory's entries, and the directory itself if it is empty or the root. The others are implied."""
    names = [name for name in os.listdir(directory) if name != excluded]
    if not names or path == ROOT:
        yield Candidate(is_sent=False, size=0, tree=tree, path=path, is_directory=True, is_readable=True)
    for name in names:
        status, child = os.lstat(name, dir_fd=directory), trees.join(path, name)
        is_directory = stat.S_ISDIR(status.st_mode)
        if stat.S_IFMT(status.st_mode) not in trees.TYPES:
            continue
        is_readable = (
            child.count("/") < trees.MAX_DEPTH - 2
            and len(os.fsencode(child)) < MAX_PATH_BYTES - len(TASK_TREE)
            and (stat.S_ISLNK(status.st_mode) or _can_open(directory, name, is_directory=is_directory))
        )
        if is_directory and is_readable:
            with trees.open_below(directory, name) as inside:
                yield from _scan(inside, tree, child, sent)
        else:
            is_sent = status.st_ctime <= sent.get(child, 0.0)
            yield Candidate(is_sent, 0 if is_directory else status.st_size, tree, child, False, is_readable)


def _can_open(directory: int, name: str, *, is_directory: bool) -> bool:
    """`os.access` would not use the identity that this thread has assumed."""
    try:
        handle = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory)
        try:
            if is_directory:
                os.lstat(ROOT, dir_fd=handle)
        finally:
            os.close(handle)
    except OSError:
        return False
    return True


def _choose(candidates: list[Candidate], max_bytes: int) -> tuple[list[Candidate], Omitted]:
    chosen, missed = [], []
    for candidate in sorted(candidates):
        if candidate.is_readable and candidate.archive_bytes <= max_bytes:
            chosen.append(candidate)
            max_bytes -= candidate.archive_bytes
        elif not (candidate.is_sent or candidate.is_directory):
            missed.append(candidate)
    largest = tuple(each.display_name[:MAX_NAME_CHARACTERS] for each in reversed(missed[-MAX_NAMED_FILES:]))
    return chosen, Omitted(len(missed), sum(each.size for each in missed), largest)
