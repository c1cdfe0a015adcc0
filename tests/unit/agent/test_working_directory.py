"""A job's working directory cannot escape its job directory, by path or by symlink."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from rmctl.agent.errors import InvalidSpec, JobRejected
from rmctl.agent.files import directories

NAME = "b.primary.j"


def opened(jobs: Path, working_dir: str) -> str:
    handle = directories.open_directory(jobs, NAME, working_dir)
    try:
        return str(Path(f"/proc/self/fd/{handle}").readlink().relative_to(jobs))
    finally:
        os.close(handle)


@pytest.mark.parametrize(
    ("working_dir", "directory"),
    [(".", NAME), ("", NAME), ("sub", f"{NAME}/sub"), ("./a//b/.", f"{NAME}/a/b"), ("a..b", f"{NAME}/a..b")],
)
def test_a_subdirectory_is_created_and_opened(tmp_path: Path, working_dir: str, directory: str):
    assert (opened(tmp_path, working_dir), opened(tmp_path, working_dir)) == (directory, directory)


@pytest.mark.req("B59")
@pytest.mark.parametrize(
    "working_dir", ["/etc", "..", "../x", "sub/../../base2", f"../{NAME}-evil", "~", "~root", "a\0b", "a/../b"]
)
def test_a_path_that_escapes_the_job_directory_is_rejected(tmp_path: Path, working_dir: str):
    with pytest.raises(InvalidSpec, match="workingDir: must stay inside the job directory"):
        opened(tmp_path, working_dir)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.req("B59")
def test_a_symlink_out_of_the_job_directory_is_not_followed(tmp_path: Path):
    (tmp_path / "jobs" / NAME).mkdir(parents=True)
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "jobs" / NAME / "link").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(JobRejected, match="not a directory inside the job directory"):
        opened(tmp_path / "jobs", "link/x")
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_a_path_through_a_regular_file_is_rejected(tmp_path: Path):
    (tmp_path / NAME).mkdir()
    (tmp_path / NAME / "file").touch()
    with pytest.raises(JobRejected, match="not a directory inside the job directory"):
        opened(tmp_path, "file")


def test_removing_a_directory_does_not_follow_symlinks(tmp_path: Path):
    (tmp_path / "jobs" / NAME).mkdir(parents=True)
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept" / "file").touch()
    (tmp_path / "jobs" / NAME / "link").symlink_to(tmp_path / "kept")
    directories.remove_tree(tmp_path / "jobs" / NAME)
    assert (list((tmp_path / "jobs").iterdir()), (tmp_path / "kept" / "file").exists()) == ([], True)


def test_a_tree_deeper_than_the_recursion_and_path_limits_is_removed(tmp_path: Path):
    handle = directories.open_directory(tmp_path, NAME, "deep/" * 1500)
    os.close(os.open("file", os.O_CREAT, dir_fd=handle))
    os.fchmod(handle, 0)
    os.close(handle)
    (tmp_path / NAME / "sibling").mkdir()
    directories.remove_tree(tmp_path / NAME)
    assert list(tmp_path.iterdir()) == []


def test_removal_continues_past_a_file_that_cannot_be_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    unlink = os.unlink

    def refuse_one(name: str, **options: int) -> None:
        if name == "foreign":
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        unlink(name, **options)

    for path in ("a/own", "b/foreign", "b/own", "c/own"):
        (tmp_path / NAME / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / NAME / path).touch()
    with monkeypatch.context() as patched:
        patched.setattr(os, "unlink", refuse_one)
        with pytest.raises(PermissionError):
            directories.remove_tree(tmp_path / NAME)
    assert sorted(path.name for path in (tmp_path / NAME).rglob("*")) == ["b", "foreign"]
