"""Builds blobs for tests, including ones that the client would never produce."""

from __future__ import annotations

import gzip
import hashlib
import io
import tarfile
from typing import Any, NamedTuple

from rmctl.resources.records.blobs import blob_digest


class Packed(NamedTuple):
    digest: str
    data: bytes


def member(name: str, content: bytes = b"", **fields: Any) -> tuple[tarfile.TarInfo, bytes]:
    header = tarfile.TarInfo(name)
    header.size = len(content)
    for field, value in fields.items():
        setattr(header, field, value)
    return header, content


def directory(name: str) -> tuple[tarfile.TarInfo, bytes]:
    return member(name, type=tarfile.DIRTYPE)


def symlink(name: str, target: str) -> tuple[tarfile.TarInfo, bytes]:
    return member(name, type=tarfile.SYMTYPE, linkname=target)


def packed(*members: tuple[tarfile.TarInfo, bytes]) -> Packed:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for header, content in members:
            archive.addfile(header, io.BytesIO(content))
    return Packed(blob_digest(hashlib.sha256(output.getvalue()).hexdigest()), gzip.compress(output.getvalue(), 1))
