"""Downloading blobs, and unpacking them into a job's directory."""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import AsyncGenerator
from pathlib import Path

import anyio
import pytest

from rmctl.agent.errors import DownloadFailed, InvalidSpec, JobRejected
from rmctl.agent.files import blob_cache, unpacking
from rmctl.agent.files.blob_cache import BlobCache
from rmctl.agent.files.job_files import FileLocations
from rmctl.agent.files.unpacking import write_all
from rmctl.agent.start_request import CommandDeferred, JobFile
from rmctl.api.proto import agent_pb2 as wire
from tests.support.archives import Packed, directory, member, packed, symlink
from tests.support.waiting import until


class Node:
    def __init__(self, data: Path) -> None:
        self.data = data
        self.job = data / "jobs" / "b.primary.j"
        self.locations = FileLocations(data / "jobs", self.job.name, data / "mounts", data / "files" / "j.json")

    def write(self, files: dict[str, Packed | str]) -> dict[str, str]:
        job_files = []
        for path, content in files.items():
            if isinstance(content, Packed):
                (self.data / content.digest).write_bytes(content.data)
            job_files.append(
                JobFile(path, content) if isinstance(content, str) else JobFile(path, "", blob=content.digest)
            )
        return dict(write_all(job_files, self.locations, self.data.joinpath, lambda: self.data, None))

    def tree(self) -> dict[str, str]:
        return {str(path.relative_to(self.job)): describe(path) for path in self.job.rglob("*")}


def describe(path: Path) -> str:
    if path.is_symlink():
        return f"-> {path.readlink()}"
    return f"{path.stat().st_mode & 0o7777:o} {'directory' if path.is_dir() else path.read_text()}"


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_blobs_are_unpacked_under_the_text_files(node: Node) -> None:
    source = packed(member("bin/run", b"run", mode=0o4700), member("conf", b"default"), symlink("data", "/mnt"))
    node.write({"conf": "mine", "bin/model": packed(member(".", b"weights")), ".": source, "empty": packed()})
    assert node.tree() == {
        "bin": "755 directory",
        "bin/model": "644 weights",
        "bin/run": "755 run",
        "conf": "644 mine",
        "data": "-> /mnt",
        "empty": "755 directory",
    }


def test_a_new_version_removes_old_entries_but_not_the_jobs_own_files(node: Node, tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    first = packed(member("old/a"), member("out/b"), member("to-file/c"), symlink("to-directory", str(outside)))
    node.write({".": first, "moved": "text"})
    (node.job / "out/result").write_text("mine")
    node.write({".": packed(member("to-file"), member("to-directory/d"), member("moved", b"packed"))})
    assert (sorted(node.tree()), node.tree()["moved"], list(outside.iterdir())) == (
        ["moved", "out", "out/result", "to-directory", "to-directory/d", "to-file"],
        "644 packed",
        [],
    )
    node.write({"moved": "text"})
    assert (sorted(node.tree()), node.tree()["moved"]) == (["moved", "out", "out/result"], "644 text")


def test_a_retry_finds_what_the_job_has_saved_or_removed(node: Node) -> None:
    files: dict[str, Packed | str] = {
        ".": packed(member("epoch", b"0"), member("first-run"), member("conf", b"default")),
        "model": packed(member(".", b"random")),
        "conf": "mine",
    }
    node.write(files)
    for name in ("epoch", "model", "conf"):
        (node.job / name).write_text("saved")
    (node.job / "first-run").unlink()
    node.write(files)
    assert node.tree() == {"epoch": "644 saved", "model": "644 saved", "conf": "644 mine"}
    node.write({".": files["."], "model": packed(member(".", b"new"))})
    assert node.tree() == {"epoch": "644 saved", "model": "644 new", "conf": "644 default"}
    shutil.rmtree(node.job)
    node.write({".": files["."]})
    assert node.tree() == {"epoch": "644 0", "first-run": "644 ", "conf": "644 default"}


def test_after_a_reboot_only_the_entries_that_the_job_has_not_changed_are_written_again(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    files: dict[str, Packed | str] = {".": packed(member("epoch", b"0"), member("lib/code", b"code"), member("kept"))}
    node.write(files)
    unpacked_at, untouched = time.time(), (node.job / "kept").stat().st_ino
    (node.job / "lib/code").unlink()
    until(lambda: (node.job / "epoch").write_text("50") and (node.job / "epoch").stat().st_ctime > unpacked_at)
    for boot in ("second", "third"):
        monkeypatch.setattr(unpacking, "boot_id", boot.lower)
        node.write(files)
        assert node.tree() == {"epoch": "644 50", "lib": "755 directory", "lib/code": "644 code", "kept": "644 "}
        assert boot == "third" or (node.job / "kept").stat().st_ino != untouched


@pytest.mark.parametrize(
    ("path", "obstacle", "inside"),
    [("link/a/conf", "link", "link/a/conf"), ("file/conf", "file", "file/conf"), ("dir", "dir", "dir/")],
)
def test_a_file_that_conflicts_with_a_blob_is_an_invalid_spec(
    node: Node, path: str, obstacle: str, inside: str
) -> None:
    with pytest.raises(InvalidSpec, match=f'"{obstacle}" is a file or symbolic link, but "{inside}" needs it to be a'):
        node.write({".": packed(symlink("link", "/mnt"), member("file"), directory("dir")), path: "text"})
    assert not node.job.exists()


def test_nothing_is_written_or_removed_through_a_symlink(node: Node, tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    (outside / "a").write_text("private")
    blob = packed(member("a", b"new"), member("dir/a", b"new"))
    node.write({".": blob})
    for name, target in (("a", outside / "a"), ("dir", outside)):
        (node.job / name).rename(tmp_path / name)
        (node.job / name).symlink_to(target)
    with pytest.raises(JobRejected, match='files: "dir" is not a directory inside the job directory'):
        node.write({".": packed(member("a", b"newer"), member("dir/a", b"newer"))})
    with pytest.raises(InvalidSpec, match='files: "link" is a file or symbolic link'):
        node.write({".": packed(symlink("link", str(outside))), "link": blob})
    assert {path.name: path.read_text() for path in outside.iterdir()} == {"a": "private"}


def test_an_interrupted_unpack_is_cleaned_up_by_the_next_start(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_entry = unpacking.replace_entry

    def fill_disk(parent: int, path: str, *arguments: object) -> None:
        if path == "b":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        replace_entry(parent, path, *arguments)

    monkeypatch.setattr(unpacking, "replace_entry", fill_disk)
    with pytest.raises(OSError, match="no disk space left for the job's files"):
        node.write({".": packed(member("a"), member("b"))})
    assert list(node.tree()) == ["a"]
    node.write({".": packed(member("c"))})
    assert list(node.tree()) == ["c"]


def test_a_damaged_blob_writes_nothing_and_leaves_the_cache(node: Node) -> None:
    blob = packed(member("a"))._replace(data=packed(member("b")).data)
    with pytest.raises(OSError, match=r'the downloaded archive for "\." has the digest'):
        node.write({".": blob})
    assert list(node.data.iterdir()) == []


def test_the_job_directory_cannot_be_a_single_file(node: Node) -> None:
    with pytest.raises(InvalidSpec, match="is the job directory, but its blob is a single file"):
        node.write({".": packed(member("."))})


def test_absolute_paths_are_mounted_read_only(node: Node) -> None:
    mounts = node.write({"/app": packed(directory("lib")), "/model": packed(member(".", b"weights"))})
    assert {path: describe(Path(source)) for path, source in mounts.items()} == {
        "/app:ro": "755 directory",
        "/model:ro": "644 weights",
    }


@pytest.mark.anyio
async def test_a_download_is_shared_retried_and_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    digest, calls, stalled, resumed, now = "sha256:" + "a" * 64, [], anyio.Event(), anyio.Event(), [0.0]

    async def source(project: str, wanted: str) -> AsyncGenerator[wire.BlobChunk, None]:
        calls.append((project, wanted))
        yield wire.BlobChunk(data=bytes(1024), total_bytes=2048)
        if len(calls) == 1:
            raise DownloadFailed("the server is stopping")
        stalled.set()
        await resumed.wait()
        yield wire.BlobChunk(data=bytes(1024), total_bytes=2048)

    cache, files = BlobCache(tmp_path, lambda: now[0]), [JobFile("text", "x"), JobFile(".", "", blob=digest)]
    subject = '"." (sha256:aaaaaaaaaaaa)'
    async with anyio.create_task_group() as tasks:
        await tasks.start(cache.watch, source)
        monkeypatch.setattr(blob_cache, "WAIT_SECONDS", 60)
        monkeypatch.setattr(blob_cache, "FAILURE_SECONDS", 0)
        failure = CommandDeferred(f"cannot download {subject}: the server is stopping", 5, "DOWNLOAD_FAILED")
        assert (await cache.ensure("lab", files), os.listdir(tmp_path)) == (failure, [])  # noqa: PTH208
        await anyio.wait_all_tasks_blocked()
        monkeypatch.setattr(blob_cache, "WAIT_SECONDS", 0)
        await cache.ensure("lab", files)
        await stalled.wait()
        assert await cache.ensure("lab", files) == CommandDeferred(f"downloading {subject}, 1.0 KiB of 2.0 KiB", 0)
        monkeypatch.setattr(blob_cache, "WAIT_SECONDS", 60)
        resumed.set()
        assert [await cache.ensure("lab", files), await cache.ensure("lab", files)] == [None, None]
        tasks.cancel_scope.cancel()
    assert (calls, cache.path(digest).read_bytes()) == ([("lab", digest)] * 2, bytes(2048))
    for age, retained in ((blob_cache.RETENTION_SECONDS - 1, True), (blob_cache.RETENTION_SECONDS + 1, False)):
        now[0] = cache.path(digest).stat().st_mtime + age
        cache.sweep()
        assert cache.path(digest).exists() == retained
