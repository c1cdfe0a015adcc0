"""The agent's own check of what a job may use: privileges, process jobs and host paths."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.agent.container_options import ContainerOptions
from rmctl.agent.errors import JobRejected
from rmctl.agent.jobs.permissions import Permissions, authorize
from rmctl.agent.start_request import Container, StartRequest
from rmctl.resources.records.effect import NOT_ALLOWED, NOT_SHARED

PROCESS = StartRequest("a.primary.b", "uid", "i1", "key", 1, ("true",))


def a_container(*cap_add: str, network: str = "", mount: Path | str = "") -> StartRequest:
    volumes = {"/mnt": str(mount)} if mount else {}
    container = Container(network=network, volumes=volumes, options=ContainerOptions(cap_add=cap_add))
    return replace(PROCESS, image="nginx", container=container)


def mounted(
    source: Path | str, permissions: Permissions, alive: Sequence[StartRequest] = (), private: Sequence[Path] = ()
) -> str:
    """Return what the engine is asked to mount, or else the reason for the rejection."""
    try:
        return authorize(a_container(mount=source), permissions, alive, private).container.volumes["/mnt"]
    except JobRejected as rejection:
        return rejection.detail.removeprefix("container.volumes: ") if rejection.code == NOT_SHARED else rejection.code


@pytest.mark.parametrize(
    ("request_", "permissions"),
    [
        (a_container("CHOWN", network="host"), Permissions()),
        (a_container("NET_ADMIN"), Permissions(("NET_ADMIN",))),
        (a_container("ALL", "SYS_TIME"), Permissions(("ALL",))),
        (a_container(network="host"), Permissions(("host",), containers_only=True)),
    ],
)
def test_a_granted_permission_is_accepted(request_: StartRequest, permissions: Permissions) -> None:
    assert authorize(request_, permissions, (), ()) == request_


@pytest.mark.parametrize(
    ("request_", "permissions", "remedy"),
    [
        (a_container("NET_ADMIN"), Permissions(), "--allow NET_ADMIN"),
        (a_container("NET_ADMIN", "SYS_ADMIN"), Permissions(("NET_ADMIN",)), "--allow SYS_ADMIN"),
        (a_container("ALL"), Permissions(("NET_ADMIN",)), "--allow ALL"),
        (a_container(network="host"), Permissions(("ALL",), containers_only=True), "--allow host"),
        (PROCESS, Permissions(("ALL", "host"), containers_only=True), "remove --containers-only"),
    ],
)
def test_a_missing_permission_is_rejected_with_the_option_that_grants_it(
    request_: StartRequest, permissions: Permissions, remedy: str
) -> None:
    with pytest.raises(JobRejected) as raised:
        authorize(request_, permissions, (), ())
    assert raised.value.code == NOT_ALLOWED
    assert raised.value.detail.endswith(remedy)


@pytest.fixture
def share(tmp_path: Path) -> Path:
    (tmp_path / "share").mkdir()
    return tmp_path / "share"


def test_a_share_covers_files_and_creates_missing_directories(share: Path) -> None:
    (share / "file").touch()
    assert mounted(f"{share}/file:ro", Permissions(shares=(share,))) == f"{share}/file:ro"
    assert mounted(share / "file", Permissions(shares=(share / "file",))) == f"{share}/file"
    assert mounted(share / "a/b", Permissions(shares=(share,))) == f"{share}/a/b"
    assert (share / "a/b").is_dir()
    assert mounted(share / "file/x", Permissions(shares=(share,))).endswith("/file/x: Not a directory")


def test_a_missing_share_is_not_created(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    assert mounted(disk / "data", Permissions(shares=(disk,))).startswith(f"{disk} does not exist on this node")
    assert not disk.exists()


def test_a_special_file_must_be_shared_by_its_own_path(share: Path) -> None:
    os.mkfifo(pipe := share / "pipe")
    assert mounted(pipe, Permissions(shares=(share,))).endswith(f"start the agent with --share {pipe}")
    assert mounted(pipe, Permissions(shares=(share, pipe))) == str(pipe)


@pytest.mark.parametrize("source", ["out", "out/new", "dangling", "through-loop/new", "loop", "colon"])
def test_a_symlink_does_not_lead_out_of_a_share(tmp_path: Path, share: Path, source: str) -> None:
    (outside := tmp_path / "outside").mkdir()
    links = {"out": outside, "dangling": outside / "new", "loop": "loop", "through-loop": "loop/../out", "colon": "a:b"}
    for name, target in links.items():
        (share / name).symlink_to(target)
    with pytest.raises(JobRejected):
        authorize(a_container(mount=share / source), Permissions(shares=(share,)), (), ())
    assert list(outside.iterdir()) == []


@pytest.mark.parametrize(
    ("running", "new", "is_accepted"),
    [
        ("a", "a/b", False),
        ("a/b:ro", "a", False),
        ("a", "a", True),
        ("a:ro", "a/b", True),
        ("a/b", "a:ro", True),
        ("a", "ab", True),
    ],
)
def test_with_containers_only_no_mount_is_inside_another_writable_mount(
    share: Path, running: str, new: str, *, is_accepted: bool
) -> None:
    alive, source = [a_container(mount=share / running)], str(share / new)
    assert (mounted(source, Permissions(shares=(share,), containers_only=True), alive) == source) == is_accepted
    assert mounted(source, Permissions(shares=(share,)), alive) == source


def test_with_containers_only_a_broad_share_does_not_expose_private_paths(share: Path) -> None:
    (data := share / "lib/agent").mkdir(parents=True)
    permissions = Permissions(shares=(share,), containers_only=True)
    for source in (share, data, data / "jobs"):
        assert mounted(source, permissions, private=[data]).startswith(f"{source} would expose {data}")
    assert mounted(share / "lib/other", permissions, private=[data]) == f"{share}/lib/other"
    assert mounted(data, replace(permissions, shares=(data,)), private=[data]) == str(data)
