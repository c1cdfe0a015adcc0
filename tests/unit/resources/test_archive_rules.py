"""The rules that the server and the agent apply to a blob."""

from __future__ import annotations

import gzip
import io
import tarfile

import pytest

from rmctl.resources import archives
from rmctl.resources.archives import ArchiveEntry, InvalidArchive, list_entries, read_entries
from tests.support.archives import Packed, directory, member, packed, symlink

ONE = packed(member("a", b"1"))


def test_entries_are_normalized_and_follow_their_parent_directories() -> None:
    blob = packed(directory("./"), member("./a/b/run", b"x" * 300_000, mode=0o4700), symlink("link", "/data"))
    assert [(entry, b"".join(content)) for entry, content in read_entries(io.BytesIO(blob.data), blob.digest)] == [
        (ArchiveEntry("a", "directory"), b""),
        (ArchiveEntry("a/b", "directory"), b""),
        (ArchiveEntry("a/b/run", "file", executable=True), b"x" * 300_000),
        (ArchiveEntry("link", "symlink", target="/data"), b""),
    ]


@pytest.mark.parametrize(
    ("blob", "problem"),
    [
        (packed(member("../a")), "has a path outside its directory: '../a'"),
        (packed(member("a/../b")), "has a path outside its directory: 'a/../b'"),
        (packed(member("/a")), "has a path outside its directory: '/a'"),
        (packed(symlink("a", "/data"), member("a/b/c")), "has an entry below a symlink: 'a/b/c'"),
        (packed(member("."), member("a")), "has an entry below a file: 'a'"),
        (packed(symlink("a", "/data"), member("a")), "lists 'a' twice, or after its contents"),
        (packed(symlink(".", "/data")), "has an invalid symlink: '.'"),
        (packed(member("a", type=tarfile.LNKTYPE, linkname="b")), "has an entry that is not a regular file, a "),
        (packed(member("a", type=tarfile.CHRTYPE)), "has an entry that is not a regular file, a "),
        (packed(member("a" * 256)), "has a path that is too long: 'aaa"),
        (packed(member("a", pax_headers={"comment": "x" * 100_000})), "has oversized headers or padding"),
        (packed(*(member(str(number)) for number in range(4))), "has more than 3 files and directories"),
        (packed(member("a/b/c/d")), "has more than 3 files and directories"),
        (packed(member("a", bytes(2**19)), member("b", bytes(2**19 + 1))), "is larger than 1 MiB when unpacked"),
        (ONE._replace(data=b"plain text"), "is not valid gzip data: "),
        (ONE._replace(data=ONE.data[:-4]), "is not valid gzip data: "),
        (ONE._replace(data=gzip.compress(b"x" * 1024)), "is not a tar archive: "),
        (ONE._replace(data=ONE.data + gzip.compress(b"more")), "has data after its last entry"),
        (ONE._replace(digest="sha256:" + "0" * 64), f"has the digest {ONE.digest}"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unsafe_or_damaged_archive_is_rejected(blob: Packed, problem: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archives, "MAX_ENTRIES", 3)
    monkeypatch.setattr(archives, "MAX_UNPACKED_BYTES", 2**20)
    with pytest.raises(InvalidArchive) as caught:
        list_entries(io.BytesIO(blob.data), blob.digest)
    assert str(caught.value)[: len(problem)] == problem
