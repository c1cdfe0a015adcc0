"""Copies files to and from a job, for `rmctl cp`, `rmctl run --fetch` and the Python client."""

from __future__ import annotations

import errno
import posixpath
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Literal

from rmctl.agent import trees
from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.tasks import task_pages
from rmctl.cli.client.transport.stream import ClientStream, open_stream, print_warning
from rmctl.cli.errors import FAILED, REFUSED, BadEnvironment, CliError
from rmctl.cli.output.progress import Progress, open_progress, transfer_bar
from rmctl.cli.output.terminal import warn
from rmctl.resources.archives import InvalidArchive
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.messages import abridged
from rmctl.resources.streams import INDEX, Read, StreamChannel, Write

MAX_NAMED_TASKS = 10
LOCAL_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES)


def download(
    session: Session,
    job: Target,
    path: str,
    destination: str,
    task: int | Literal["all"] | None = None,
    *,
    quiet: bool = False,
) -> None:
    """Copy like `cp -r`, but create a destination that ends with a slash. `quiet` hides progress. Raises CliError."""
    with open_progress(live=not quiet, lines=False) as progress:
        if task != "all":
            return _download(session, job, Read(path or ROOT, task), destination, progress)
        indexes = [item["index"] for page in task_pages(session, job) for item in page["items"]]
        failures = {}
        for number, index in enumerate(indexes):
            progress.update("tasks", f"{number} of {len(indexes)}")
            directory = destination if INDEX in trees.name_of(path) else f"{destination}/{index}"
            if directory != destination and Path(directory).is_symlink():  # an earlier copy may have created it
                raise CliError(f'cannot write "{directory}": a directory cannot replace a symlink')
            try:
                _download(session, job, Read(path or ROOT, index), f"{directory}/", progress)
            except CliError as error:
                if error.exit_code not in (FAILED, REFUSED) or error.reason in ("Forbidden", "Unauthorized"):
                    raise
                failures[str(index)] = error.message
    if failures:
        first, *others = failures
        also = f"; other tasks that failed: {abridged(others, MAX_NAMED_TASKS)}" if others else ""
        copied = f"copied from {len(indexes) - len(failures)} of {len(indexes)} tasks"
        raise CliError(f"{copied}; task {first}: {failures[first]}{also}")
    return None


def _download(session: Session, job: Target, request: Read, destination: str, progress: Progress) -> None:
    path = request.task_path
    name, target = trees.name_of(path), Path(destination)
    if name == ROOT or destination.endswith("/") or target.is_dir():
        directory = target
    else:
        directory, name = target.parent, target.name
    try:
        with (
            trees.naming(ROOT),
            _ensure_directory(directory) if directory is target else nullcontext(),
            trees.open_directory(directory) as parent,
            open_stream(session.client, paths.item(job, session.project), request) as stream,
        ):
            members = trees.decode(read_output(stream), trees.name_of(posixpath.normpath(path)), warn)
            trees.extract(_showing(members, progress, path), parent, name)
    except InvalidArchive as error:
        raise CliError(f"nothing was copied: the archive from {job} {error}") from None
    except trees.FileError as error:
        problem = f'cannot write "{directory / name / error.path}": {error.reason}'
        raise (BadEnvironment if error.code in LOCAL_DISK_ERRORS else CliError)(problem) from None


@contextmanager
def _ensure_directory(directory: Path) -> Iterator[None]:
    """Create a directory with its parents, and remove them again if they remain empty after a failure."""
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    try:
        directory.mkdir(parents=True, exist_ok=True)
        yield
    except BaseException:
        for path in missing:
            with suppress(OSError):
                path.rmdir()
        raise


def upload(
    session: Session, source: str, job: Target, path: str, task: int | None = None, *, quiet: bool = False
) -> None:
    """Copy like `cp -r`. `quiet` hides progress. Raises CliError."""
    name = trees.name_of(source)
    directory, entry = (source, ROOT) if name == ROOT else posixpath.split(source)
    try:
        with (
            trees.naming(ROOT),
            trees.open_directory(directory or ROOT) as parent,
            open_progress(live=not quiet, lines=False) as progress,
            open_stream(session.client, paths.item(job, session.project), Write(path or ROOT, task, name)) as stream,
        ):
            members = _showing(trees.walk(parent, entry or ROOT, warn), progress, source)
            stream.send(trees.encode(members, name))
            list(read_output(stream))
    except trees.FileError as error:
        raise CliError(f'cannot read "{trees.join(source, error.path)}": {error.reason}') from None
    except CliError as error:
        if path.startswith("/") and error.reason not in ("Forbidden", "NotFound"):
            error.hint = error.hint or "a copy into a container that fails midway can leave a partial file there"
        raise


def read_output(stream: ClientStream) -> Iterator[bytes]:
    while frame := stream.receive():
        if frame.channel == StreamChannel.OUTPUT:
            yield frame.data
        elif frame.channel == StreamChannel.ERROR:
            print_warning(frame.data)


def _showing(members: Iterable[trees.Member], progress: Progress, label: str) -> Iterator[trees.Member]:
    copied_bytes = total_bytes = 0

    def count(content: Iterable[bytes]) -> Iterator[bytes]:
        nonlocal copied_bytes
        for data in content:
            copied_bytes += len(data)
            progress.update(label, transfer_bar(copied_bytes, total_bytes))
            yield data

    try:
        for header, content in members:
            if header.name == ROOT:
                total_bytes = trees.size_of(header)
            yield header, count(content)
    finally:
        progress.clear(label)
