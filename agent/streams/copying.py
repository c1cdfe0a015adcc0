"""Serves `rmctl cp`: reads and writes files in a job's directory, a task's directory or a running container."""

from __future__ import annotations

import errno
import os
import posixpath
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from anyio import from_thread

from rmctl.agent import trees
from rmctl.agent.containers.engine import Engine, EngineError, EngineNotFound
from rmctl.agent.containers.volumes import resolve_owner
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.slot import SlotInstance
from rmctl.agent.shim.accounts import acting_as
from rmctl.agent.shim.files import read_json
from rmctl.agent.streams import results
from rmctl.agent.streams.stream import Stream
from rmctl.agent.tasks import wait_in_thread
from rmctl.resources.archives import InvalidArchive
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.images import JOB_DIRECTORY
from rmctl.resources.streams import INDEX, Read, StreamError, Write


async def read(stream: Stream, request: Read) -> None:
    if request.results_bytes is not None:
        with _reporting("read", ROOT):
            return await wait_in_thread(_send_results, stream, _find_instance(stream), request.results_bytes)
    path = posixpath.normpath(request.task_path)
    name = trees.name_of(path)

    def from_container(engine: Engine) -> None:
        for chunk in engine.download_archive(stream.instance_id, path):
            from_thread.run(stream.send, chunk)

    def from_directory(directory: Path, shared: Path, relative: str) -> None:
        first = relative.partition("/")[0]
        if first != ROOT and not os.path.lexists(directory / first) and os.path.lexists(shared / first):
            directory = shared
            if INDEX not in request.path:
                _warn(stream)(f'"{path}" is not in the RM_TASK_DIR of task {request.task}; copying the shared one')
        with trees.open_directory(directory) as root, trees.open_below(root, posixpath.dirname(relative)) as parent:
            for chunk in trees.encode(trees.walk(parent, posixpath.basename(relative), _warn(stream)), name):
                from_thread.run(stream.send, chunk)

    with _reporting("read", path):
        return await _dispatch(stream, path, request.task, from_container, from_directory)


def _send_results(stream: Stream, instance: JobInstance, max_bytes: int) -> None:
    tasks = instance.task_directories if isinstance(instance, SlotInstance) else None
    sent = stream.supervisor.list_unpacked(instance.request)
    with acting_as(instance.request.account):
        for chunk in trees.encode(results.pack(instance.target.directory, tasks, sent, max_bytes), ROOT):
            from_thread.run(stream.send, chunk)


async def write(stream: Stream, request: Write) -> None:
    """Copy into the path if it is a directory or ends with a slash, which creates it. Otherwise, copy to the path."""
    path, is_directory = posixpath.normpath(request.path), request.path.endswith("/")
    members = trees.decode(iter(lambda: from_thread.run(stream.receive), b""), request.name, _warn(stream))

    def to_container(engine: Engine) -> None:
        directory, name, tree = _find_directory(engine, stream.instance_id, path), request.name, members
        if directory is None and is_directory:
            if engine.find_path(stream.instance_id, path) is not None:
                problem = f'cannot write "{path}" in the container: not a directory'
                raise StreamError(500, "CopyFailed", problem, hint="to replace a file, omit the final slash")
            tree = trees.nest(members, name)
        if directory is None:
            directory, name = _find_directory(engine, stream.instance_id, posixpath.dirname(path)), trees.name_of(path)
        if directory is None:
            raise EngineNotFound(path)
        changes = (member for member in tree if trees.join(name, member[0].name) != ROOT)  # keep its mode and owner
        owner = resolve_owner(engine, stream.instance_id)
        engine.upload_archive(stream.instance_id, directory, trees.encode(changes, name, owner))

    def to_directory(directory: Path, _shared: Path, relative: str) -> None:
        with trees.open_directory(directory) as root, trees.open_below(root, posixpath.dirname(relative)) as parent:
            name = posixpath.basename(relative)
            existing = trees.find_type(parent, name)
            if is_directory and existing is None:
                return trees.extract(trees.nest(members, request.name), parent, name)
            if not is_directory and existing != "directory":
                return trees.extract(members, parent, name)
            with trees.open_below(parent, name) as inside:
                return trees.extract(members, inside, request.name)

    with _reporting("write", path):
        await _dispatch(stream, path, request.task, to_container, to_directory)


async def _dispatch(
    stream: Stream,
    path: str,
    task: int | None,
    in_container: Callable[[Engine], None],
    in_directory: Callable[[Path, Path, str], None],
) -> None:
    """Run one of the functions in a thread. The second gets the starting directory, the job's, and a relative path."""
    instance = _find_instance(stream)
    is_running = instance.facts.alive and instance.facts.id == stream.instance_id and task is None
    if path.startswith("/") and is_running and (container := read_json(instance.directory.container)):
        engine = Engine(Path(container["socket"]))
        try:
            return await wait_in_thread(_closing, engine, in_container)
        finally:
            engine.abort()
    if instance.request.image and f"{path}/".startswith(f"{JOB_DIRECTORY}/"):
        path = posixpath.relpath(path, JOB_DIRECTORY)
    if path.partition("/")[0] in ("", ".."):
        hint = "use a path relative to that directory"
        hint += ", or an absolute one while the container is running" if instance.request.image else ""
        raise StreamError(403, "Forbidden", f'"{path}" is outside the job\'s directory', hint=hint)
    return await wait_in_thread(_copy_as_owner, instance, task, path, in_directory)


def _find_instance(stream: Stream) -> JobInstance:
    instances = [other for other in stream.supervisor.instances() if other.request.job_uid == stream.folder.job_uid]
    if not instances:
        raise StreamError(404, "NotFound", "the job's directory is no longer on its node")
    return max(instances, key=lambda other: (other.facts.id == stream.instance_id, other.facts.at))


def _copy_as_owner(instance: JobInstance, task: int | None, path: str, copy: Callable[[Path, Path, str], None]) -> None:
    directory = shared = instance.target.directory
    with acting_as(instance.request.account):
        if isinstance(instance, SlotInstance) and task is not None:
            directory = instance.task_directories / str(task)
            if path == ROOT and not directory.exists():
                raise StreamError(500, "CopyFailed", "the task has no files in RM_TASK_DIR")
        copy(directory, shared, path)


def _closing(engine: Engine, work: Callable[[Engine], None]) -> None:
    with engine:
        work(engine)


def _find_directory(engine: Engine, container: str, path: str) -> str | None:
    """Return the path of a directory in a container, with a final symlink resolved, or None if there is none."""
    found = engine.find_path(container, path)
    if found is not None and found.link_target:
        path, found = found.link_target, engine.find_path(container, found.link_target)
    return path if found is not None and found.is_directory else None


def _warn(stream: Stream) -> trees.Warn:
    return lambda text: from_thread.run(stream.warn, text)


@contextmanager
def _reporting(action: str, path: str) -> Iterator[None]:
    try:
        with trees.naming(ROOT):
            yield
    except trees.FileError as error:
        problem = f'cannot {action} "{trees.join(path, error.path)}" in the job'
        if error.code in (errno.ENOTDIR, errno.ELOOP):
            raise StreamError(409, "Conflict", f"{problem}: its path leads through a symlink or a file") from None
        hint = _hint_for_missing(action, path) if error.code == errno.ENOENT else ""
        raise StreamError(500, "CopyFailed", f"{problem}: {error.reason}", hint=hint) from None
    except EngineNotFound:
        problem = f'cannot {action} "{path}" in the container: no such file or directory'
        raise StreamError(500, "CopyFailed", problem, hint=_hint_for_missing(action, path)) from None
    except EngineError as error:
        raise StreamError(500, "CopyFailed", f'cannot {action} "{path}" in the container: {error}') from None
    except InvalidArchive as error:
        raise StreamError(400, "BadRequest", f"the archive {error}") from None


def _hint_for_missing(action: str, path: str) -> str:
    if action == "write":
        return "create its parent directory first"
    if "*" in path or "?" in path:
        return "patterns are not expanded; copy the directory instead"
    if path.startswith("/"):
        return ""
    return "a relative path starts in the job's directory; for a container's other files, use an absolute path"
