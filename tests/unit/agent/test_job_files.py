"""Writing a job's files to its directory, to memory, and as container mounts."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from rmctl.agent.errors import InvalidSpec, JobRejected
from rmctl.agent.files import job_files
from rmctl.agent.files.job_files import FileLocations, rewrite, write
from rmctl.agent.files.secret_memory import SecretMemory
from rmctl.agent.start_request import JobFile

NAME = "b.primary.j"
FULL_DISK = """
import subprocess, tempfile
from pathlib import Path
from rmctl.agent.files.job_files import FileLocations, rewrite, write
from rmctl.agent.start_request import JobFile
disk = Path(tempfile.mkdtemp())
subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(disk)], check=True)
directories = FileLocations(disk / "jobs", "j", disk / "own", disk / "files" / "j.json")
mounts = write([JobFile("a", "old"), JobFile("/a", "old")], directories, Path)
errors = []
for path in ("a", "/a"):
    try:
        rewrite([JobFile(path, "x" * 70000)], directories, print, is_container=False)
    except OSError as error:
        errors.append(error.strerror)
print(errors, (disk / "jobs" / "j" / "a").read_text(), Path(mounts["/a"]).read_text())
"""


@pytest.fixture
def directories(tmp_path: Path) -> FileLocations:
    return FileLocations(tmp_path / "jobs", NAME, tmp_path / "own", tmp_path / "files" / f"{NAME}.json")


@pytest.fixture
def memory() -> Iterator[SecretMemory]:
    with TemporaryDirectory(dir="/dev/shm") as directory:
        yield SecretMemory(Path("/data"), [Path(directory)])


def no_memory() -> Path:
    raise AssertionError


def tree(directories: FileLocations) -> dict[str, str]:
    root = directories.jobs / NAME
    return {str(path.relative_to(root)): path.read_text() for path in sorted(root.rglob("*")) if path.is_file()}


def test_files_are_written_and_replaced_by_later_versions(directories: FileLocations):
    write([JobFile("a", "1"), JobFile("conf/b", "2"), JobFile("conf/c", "3")], directories, no_memory)
    assert tree(directories) == {"a": "1", "conf/b": "2", "conf/c": "3"}
    (directories.jobs / NAME / "own").write_text("of the job")
    write([JobFile("a", "")], directories, no_memory)
    assert tree(directories) == {"a": "", "own": "of the job"}
    rewrite([JobFile("a", "4"), JobFile("d", "5")], directories, pytest.fail, is_container=False)
    rewrite([JobFile("a", "4")], directories, pytest.fail, is_container=False)
    assert tree(directories) == {"a": "4", "own": "of the job"}


def test_a_secret_is_a_symlink_to_a_private_in_memory_file(directories: FileLocations, memory: SecretMemory):
    files = [JobFile("tls/key", "private", secret=True)]
    assert write(files, directories, lambda: memory.open("i")) == {}
    link = directories.jobs / NAME / "tls" / "key"
    target = link.readlink()
    assert (link.read_text(), target.stat().st_mode & 0o777, target.parent.stat().st_mode & 0o777) == (
        "private",
        0o400,
        0o700,
    )
    assert not any("private" in path.read_text() for path in directories.jobs.parent.rglob("*.json"))

    rewrite([JobFile("tls/key", "", secret=True), JobFile("a", "1")], directories, pytest.fail, is_container=False)
    assert link.read_text() == "private"
    rewrite([JobFile("tls/key", "renewed", secret=True)], directories, lambda: target.parent, is_container=False)
    assert (link.read_text(), target.stat().st_mode & 0o777) == ("renewed", 0o400)

    memory.open("other")
    memory.sweep({"other"})
    assert (target.exists(), target.parent.with_name("other").exists()) == (False, True)
    memory.remove("other")
    assert not target.parent.parent.exists()


def test_a_node_without_an_in_memory_file_system_rejects_secrets(tmp_path: Path):
    with pytest.raises(JobRejected, match="no in-memory file system for secrets") as rejected:
        SecretMemory(tmp_path, [Path("/proc"), tmp_path / "none"]).open("i")
    assert rejected.value.code == "JOB_REJECTED_NO_PROGRAM"


def test_secrets_are_not_written_to_a_directory_that_others_can_access(memory: SecretMemory):
    directory = memory.open("i").parent
    directory.chmod(0o755)
    with pytest.raises(PermissionError, match="is accessible to other users"):
        memory.open("i")


def test_a_container_mounts_secrets_and_files_with_absolute_paths(directories: FileLocations, memory: SecretMemory):
    files = [
        JobFile("conf", "1"),
        JobFile("/etc/app.conf", "a long text"),
        JobFile("key", "private", secret=True),
        JobFile("/etc/key", "private", secret=True),
    ]
    mounts = write(files, directories, lambda: memory.open("i"), user="")
    assert {path: Path(source).read_text() for path, source in mounts.items()} == {
        "/etc/app.conf": "a long text",
        "/rmctl/key": "private",
        "/etc/key": "private",
    }
    assert tree(directories) == {"conf": "1", "key": ""}

    mounted = Path(mounts["/etc/app.conf"])
    inode = mounted.stat().st_ino
    rewrite([JobFile("/etc/app.conf", "short")], directories, pytest.fail, is_container=True)
    assert (mounted.read_text(), mounted.stat().st_ino) == ("short", inode)


@pytest.mark.parametrize(("user", "mode"), [("", 0o400), ("0", 0o400), ("postgres", 0o444)])
def test_a_container_can_read_its_secrets(directories: FileLocations, memory: SecretMemory, user: str, mode: int):
    mounts = write([JobFile("/key", "private", secret=True)], directories, lambda: memory.open("i"), user=user)
    assert Path(mounts["/key"]).stat().st_mode & 0o777 == mode


@pytest.mark.parametrize("user", ["", "0", "999:999"])
def test_every_user_in_a_container_can_read_a_read_only_secret(
    directories: FileLocations, memory: SecretMemory, user: str
):
    file = JobFile("/key", "private", secret=True, read_only=True)
    mounts = write([file], directories, lambda: memory.open("i"), user=user)
    assert Path(mounts["/key:ro"]).stat().st_mode & 0o777 == 0o444


def test_a_secret_is_owned_by_the_container_user(directories: FileLocations, memory: SecretMemory):
    mounts = write([JobFile("/key", "private", secret=True)], directories, lambda: memory.open("i"), user="999:999")
    stat = Path(mounts["/key"]).stat()
    assert (stat.st_uid, stat.st_mode & 0o777) == ((999, 0o400) if os.getuid() == 0 else (os.getuid(), 0o444))


@pytest.mark.parametrize("path", ["../x", "a/../../x", "~/x"])
def test_a_path_that_escapes_the_job_directory_is_rejected(directories: FileLocations, path: str):
    with pytest.raises(InvalidSpec, match="files: must stay inside the job directory"):
        write([JobFile(path, "1")], directories, no_memory)


def test_symlinks_created_by_the_job_are_not_followed(directories: FileLocations, tmp_path: Path):
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "kept").write_text("kept")
    (directories.jobs / NAME).mkdir(parents=True)
    (directories.jobs / NAME / "link").symlink_to(outside)
    (directories.jobs / NAME / "file").symlink_to(outside / "kept")
    with pytest.raises(JobRejected, match='files: "link" is not a directory inside the job directory'):
        write([JobFile("link/x", "1")], directories, no_memory)
    write([JobFile("file", "1")], directories, no_memory)
    assert [(path.name, path.read_text()) for path in outside.iterdir()] == [("kept", "kept")]
    assert (directories.jobs / NAME / "file").read_text() == "1"


def test_a_conflicting_directory_is_reported_and_nothing_is_left_behind(directories: FileLocations):
    (directories.jobs / NAME / "a" / "b").mkdir(parents=True)
    with pytest.raises(JobRejected, match='files: "a/b" is a directory on this node'):
        write([JobFile("a/b", "1")], directories, no_memory)
    assert [path.name for path in (directories.jobs / NAME / "a").iterdir()] == ["b"]


def test_all_secrets_of_a_job_are_masked():
    files = [JobFile("a", "plain"), JobFile("k", "private", secret=True)]
    assert job_files.secrets_to_mask({"KEY": "hidden"}, files) == {"KEY": "hidden", "k": "private"}


@pytest.mark.needs("user-namespaces")
def test_a_full_disk_is_reported_and_preserves_the_old_contents():
    """Runs on a private 64 KiB file system."""
    no_space = "no disk space left for the job's files"
    result = subprocess.run(["unshare", "-rm", sys.executable, "-c", FULL_DISK], capture_output=True, check=False)
    assert (result.returncode, result.stderr, result.stdout) == (
        0,
        b"",
        f"{[no_space, no_space]} old old\n".encode(),
    )
