"""Limits a job to what the agent's operator has granted: privileges, process jobs and host paths."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rmctl.agent.errors import JobRejected
from rmctl.agent.start_request import StartRequest
from rmctl.resources.records.effect import NOT_ALLOWED, NOT_SHARED
from rmctl.resources.records.images import split_mode
from rmctl.resources.records.permissions import EDGE, granted_permissions, required_permissions


@dataclass(frozen=True)
class Permissions:
    """The values of `--allow`, `--share`, `--containers-only` and `--run-as-owner`, which implies the former."""

    allowed: tuple[str, ...] = ()
    shares: tuple[Path, ...] = ()
    containers_only: bool = False
    owner_group: str = ""


NO_PERMISSIONS = Permissions()


def authorize(
    request: StartRequest, permissions: Permissions, alive: Sequence[StartRequest], private: Sequence[Path]
) -> StartRequest:
    """Return the request with its host paths resolved, after creating missing directories. Raises JobRejected.

    `alive` holds the requests of the node's other instances. `private` lists the paths that give control of the node.
    Both matter only with `--containers-only`, because a process job could reach those paths anyway.
    """
    _check_privileges(request, permissions)
    volumes = dict(request.container.volumes)
    for path, source, mode in _host_mounts(request):
        try:
            volumes[path] = resolve_path(source, mode, permissions, alive, private) + mode
        except JobRejected as rejection:
            raise _not_shared(f"container.volumes: {rejection.detail}") from None
    return replace(request, container=replace(request.container, volumes=volumes))


def resolve_path(
    source: str, mode: str, permissions: Permissions, alive: Sequence[StartRequest], private: Sequence[Path]
) -> str:
    """Return the real path of a directory that may be mounted, after creating it if necessary. Raises JobRejected."""
    real = Path(os.path.realpath(source))
    share = _find_share(source, real, permissions.shares)
    if permissions.containers_only:
        _check_private(source, real, share, private)
        _check_nesting(source, real, mode, alive)
    _ensure_mountable(source, real, share)
    return str(real)


def _check_privileges(request: StartRequest, permissions: Permissions) -> None:
    if request.account is not None:
        return
    if permissions.owner_group and not request.image:
        raise JobRejected(
            NOT_ALLOWED, "this node runs only containers and members' jobs; set image, or use `rmctl login`"
        )
    if permissions.containers_only and not (request.image or (request.proxy and EDGE in permissions.allowed)):
        raise JobRejected(NOT_ALLOWED, "this node runs only containers; set image, or remove --containers-only")
    granted = granted_permissions(permissions.allowed, runs_processes=not permissions.containers_only)
    for name in required_permissions(request.container.options.cap_add, request.container.network):
        if name not in granted:
            raise JobRejected(NOT_ALLOWED, f"this node does not allow {name}; start its agent with --allow {name}")


def _host_mounts(request: StartRequest) -> Iterator[tuple[str, str, str]]:
    """Yield the container path, host path and mode of each mount that is not a volume."""
    for path, volume in request.container.volumes.items():
        if volume.startswith("/"):
            yield path, *split_mode(volume)


def _find_share(source: str, real: Path, shares: Sequence[Path]) -> Path:
    """Return the innermost share that contains the path."""
    containing = [share for share in (Path(os.path.realpath(share)) for share in shares) if real.is_relative_to(share)]
    if not containing:
        raise _not_shared(f"this node does not share {source}; start its agent with --share {source}")
    return max(containing, key=lambda share: len(share.parts))


def _check_private(source: str, real: Path, share: Path, private: Sequence[Path]) -> None:
    for path in (Path(os.path.realpath(path)) for path in private):
        if (path.is_relative_to(real) or real.is_relative_to(path)) and not share.is_relative_to(path):
            raise _not_shared(f"{source} would expose {path}, which --containers-only protects; mount another path")


def _check_nesting(source: str, real: Path, mode: str, alive: Sequence[StartRequest]) -> None:
    """Reject a mount inside another container's writable mount, or the reverse.

    The engine resolves a path again when it starts the container. Until then, the container with the outer mount could
    replace the inner path with a symlink to anywhere on the node.
    """
    for other in alive:
        for _, other_source, other_mode in _host_mounts(other):
            theirs = Path(other_source)
            if (theirs in real.parents and not other_mode) or (real in theirs.parents and not mode):
                raise _not_shared(
                    f"{source} overlaps a mount of another container, and the outer one is writable, "
                    "which --containers-only forbids; mount the same path in both, or the outer one with :ro"
                )


def _ensure_mountable(source: str, real: Path, share: Path) -> None:
    """Create the path as a directory if it is missing. A missing share may be an unmounted disk, so it is an error."""
    if ":" in source:
        raise _not_shared(f"{source} contains a colon, so it cannot be mounted")
    if ":" in str(real):
        raise _not_shared(f"{source} links to a path that contains a colon")
    if not os.path.exists(share):  # noqa: PTH110 (`Path.exists` raises PermissionError)
        raise _not_shared(f"{share} does not exist on this node, or the agent cannot access it")
    try:
        if os.path.realpath(real) != str(real):  # `realpath` stops resolving at a symlink loop
            raise _not_shared(f"{source} contains a symlink loop")
        if not os.path.lexists(real):
            real.mkdir(parents=True, exist_ok=True)
        file_mode = real.stat().st_mode
    except OSError as error:
        raise _not_shared(f"cannot create or access {source}: {error.strerror}") from error
    if not (stat.S_ISDIR(file_mode) or stat.S_ISREG(file_mode) or real == share):
        raise _not_shared(f"{source} is a socket or another special file; start the agent with --share {source}")


def _not_shared(problem: str) -> JobRejected:
    return JobRejected(NOT_SHARED, problem)
