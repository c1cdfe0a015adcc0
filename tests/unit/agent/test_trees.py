"""Streamed archives: a tree arrives whole or not at all, and never outside its target."""

from __future__ import annotations

import gzip
import io
import os
import random
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from rmctl.agent import trees
from rmctl.agent.trees import FileError
from rmctl.resources.archives import InvalidArchive
from tests.support.archives import directory, member, packed, symlink
from tests.support.file_trees import a_tree, snapshot


@contextmanager
def opened(path: Path) -> Iterator[int]:
    handle = os.open(path, os.O_RDONLY)
    try:
        yield handle
    finally:
        os.close(handle)


def archive(*members: tuple[tarfile.TarInfo, bytes]) -> bytes:
    return gzip.decompress(packed(*members).data)


def pack(path: Path, warnings: list[str] | None = None) -> bytes:
    with opened(path.parent) as parent:
        return b"".join(trees.encode(trees.walk(parent, path.name, ([] if warnings is None else warnings).append), "t"))


def unpack(chunks: Iterable[bytes], target: Path) -> list[str]:
    warnings: list[str] = []
    with opened(target.parent) as parent:
        trees.extract(trees.decode(chunks, "t", warnings.append), parent, target.name)
    return warnings


@pytest.mark.parametrize("chunk_bytes", [7, 512, 10**7])
def test_a_tree_keeps_its_contents_modes_times_and_links(tmp_path: Path, chunk_bytes: int) -> None:
    data = pack(a_tree(tmp_path / "source"))
    unpack((data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes)), tmp_path / "copy")
    assert snapshot(tmp_path / "copy") == snapshot(tmp_path / "source")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy", "source"]


def test_tarfile_reads_an_archive(tmp_path: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(pack(a_tree(tmp_path / "source")))) as read:
        assert {os.path.relpath(name, "t") for name in read.getnames()} == snapshot(tmp_path / "source").keys()


def test_setuid_bits_are_dropped_hard_links_become_files_and_devices_are_skipped(tmp_path: Path) -> None:
    data = archive(
        member("t/bin/a", b"x", mode=0o6755, mtime=5),
        member("t/b", type=tarfile.LNKTYPE, linkname="t/bin/a", mode=0o644, mtime=6),
        member("t/null", type=tarfile.CHRTYPE),
    )
    assert unpack([data], tmp_path / "copy") == ['skipped "t/null": not a file, a directory or a symlink']
    assert snapshot(tmp_path / "copy") == {
        ".": ("drwxr-xr-x", 5, None),
        "bin": ("drwxr-xr-x", 5, None),
        "bin/a": ("-rwxr-xr-x", 5, b"x"),
        "b": ("-rw-r--r--", 6, b"x"),
    }


def test_a_fifo_is_skipped_in_a_directory_and_is_an_error_by_itself(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    warnings: list[str] = []
    pack(tmp_path, warnings)
    assert warnings == ['skipped "pipe": not a file, a directory or a symlink']
    with pytest.raises(FileError, match="not a file"):
        pack(tmp_path / "pipe")


@pytest.mark.parametrize(("size", "copied"), [(20, b"0123456789"), (3, None)])
def test_a_file_may_grow_during_the_copy_but_not_shrink(tmp_path: Path, size: int, copied: bytes | None) -> None:
    (tmp_path / "log").write_bytes(b"0123456789")
    with opened(tmp_path) as parent:
        members = trees.walk(parent, "log", pytest.fail)
        _, content = next(members)
        os.truncate(tmp_path / "log", size)
        with nullcontext() if copied else pytest.raises(FileError, match="truncated during the copy"):
            assert b"".join(content) == copied


GOOD = archive(directory("t"), member("t/old", b"new" * 300), member("t/added", b"new"))
BAD = {
    "parent": (archive(member("t/../x")), "outside its directory"),
    "absolute": (archive(member("/x")), "outside its directory"),
    "through a link": (archive(symlink("t/l", ".."), member("t/l/x")), "below a symlink"),
    "over a link": (archive(symlink("t/l", "../x"), member("t/l")), "twice"),
    "another name": (archive(member("t/a"), member("x")), "not requested"),
    "a longer name": (archive(member("tx")), "not requested"),
    "hard link out": (archive(member("t/a", type=tarfile.LNKTYPE, linkname="t/../x")), "not requested"),
    "hard link to a link": (
        archive(symlink("t/l", "../x"), member("t/a", type=tarfile.LNKTYPE, linkname="t/l")),
        "hard link",
    ),
    "deep": (archive(member("t/" + "d/" * 300 + "x")), "nested"),
    "huge header": (archive(member("t/a", pax_headers={"comment": "x" * 10**6})), "oversized"),
    "huge time": (archive(member("t/a", mtime=10**30)), "invalid size or time"),
    "cut in a file": (GOOD[:1500], "incomplete"),
    "cut between files": (GOOD[:2048], "incomplete"),
    "damaged header": (GOOD[:2048] + b"?" + GOOD[2049:], "damaged header"),
    "trailing data": (GOOD + b"x", "after its last entry"),
    "empty": (archive(), "empty"),
}


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("case", BAD)
def test_a_bad_archive_changes_nothing(tmp_path: Path, case: str, exists: bool) -> None:
    (tmp_path / "x").write_text("outside")
    if exists:
        (tmp_path / "copy").mkdir()
        (tmp_path / "copy/old").write_text("old")
    before = snapshot(tmp_path, times=False)
    with pytest.raises(InvalidArchive, match=BAD[case][1]):
        unpack([BAD[case][0]], tmp_path / "copy")
    assert snapshot(tmp_path, times=False) == before


def test_a_failure_after_the_last_member_changes_nothing(tmp_path: Path) -> None:
    def chunks() -> Iterator[bytes]:
        yield GOOD
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        unpack(chunks(), tmp_path / "copy")
    assert list(tmp_path.iterdir()) == []


def test_a_directory_is_merged_and_keeps_its_mode(tmp_path: Path) -> None:
    (tmp_path / "copy").mkdir(0o750)
    for name in ("old", "mine"):
        (tmp_path / "copy" / name).write_text("old")
    unpack([GOOD], tmp_path / "copy")
    merged = snapshot(tmp_path / "copy")
    assert {path: entry[2] for path, entry in merged.items()} == {
        ".": None,
        "old": b"new" * 300,
        "mine": b"old",
        "added": b"new",
    }
    assert merged["."][0] == "drwxr-x---"


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        (member("t/directory"), "a file cannot replace a directory"),
        (member("t/file/x"), "a directory cannot replace a file"),
        (symlink("t/file", "x"), "a symlink cannot replace a file"),
        (member("t/link/x"), "a directory cannot replace a symlink"),
        (member("t/link"), "a file cannot replace a symlink"),
        (member("t/pipe"), "a file cannot replace a special file"),
    ],
)
def test_an_entry_of_another_type_is_never_replaced(
    tmp_path: Path, entry: tuple[tarfile.TarInfo, bytes], problem: str
) -> None:
    (tmp_path / "copy/directory").mkdir(parents=True)
    (tmp_path / "copy/file").write_text("old")
    (tmp_path / "copy/link").symlink_to("..")
    os.mkfifo(tmp_path / "copy/pipe")
    before = snapshot(tmp_path, times=False)
    with pytest.raises(FileError, match=problem):
        unpack([archive(member("t/added"), entry)], tmp_path / "copy")
    assert snapshot(tmp_path, times=False) == before


def test_a_mutated_archive_is_extracted_inside_its_target_or_rejected(tmp_path: Path) -> None:
    generator, rejected = random.Random(1), 0
    original = archive(directory("t"), symlink("t/l", ".."), member("t/é", b"x"), member("t/d/f", b"y"))
    for number in range(300):
        data, block = bytearray(original), 512 * generator.choice([0, 1, 2, 3, 4, 6])
        for _ in range(generator.randint(1, 3)):
            data[block + generator.choice([0, 1, 2, 3, 100, 124, 134, 136, 156, 157])] = generator.choice(
                b"\0\xff./-0125LSlxg"
            )
        if block != 512 * 3:  # a header, whose checksum must match
            data[block + 148 : block + 156] = b" " * 8
            data[block + 148 : block + 155] = b"%06o\0" % sum(data[block : block + 512])
        (tmp_path / str(number)).mkdir()
        try:
            unpack([bytes(data)], tmp_path / str(number) / "copy")
        except (InvalidArchive, FileError):
            rejected += 1
            (tmp_path / str(number)).rmdir()
        else:
            assert [path.name for path in (tmp_path / str(number)).iterdir()] == ["copy"]
    assert 30 < rejected < 270
