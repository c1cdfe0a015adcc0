"""Removes secrets from the output of jobs: by their values, or by keyed digests after a restart of the agent."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from rmctl.agent.shim.files import PRIVATE_FILE, read_json, replace, replace_json
from rmctl.agent.shim.secrets import MASK, beginning_at_end

LEAST = 6
"""Characters. Shorter secrets are not masked, since they also occur in ordinary text."""
HELD_BACK = 3
"""A text that ends with so many characters of a secret is cut before them, since the rest may follow."""
KEY_BYTES = 32
KEY_FILE = "mask-key"
MASKS_FILE = "masks.json"


class Digest(NamedTuple):
    """A keyed digest of a secret, which may be stored on disk."""

    length: int
    digest: str


class Mask:
    """The secrets of one instance. `longest` is the length in bytes of the longest one."""

    def __init__(self, values: Iterable[str] = (), digests: Iterable[Digest] = (), key: bytes = b"") -> None:
        self._needles = needles(values)
        self._digests = tuple(digests)
        self._key = key
        self.longest = max([*map(len, self._needles), *(digest.length for digest in self._digests)], default=0)

    def apply(self, data: bytes) -> bytes:
        """Replace all secrets in a text, and cut off the beginning of one at its end."""
        for needle in self._needles:
            data = data.replace(needle, MASK)
        for digest in self._digests:
            data = _mask_by_digest(data, digest, self._key)
        return data[: len(data) - max((_partial_length(data, needle) for needle in self._needles), default=0)]


def needles(values: Iterable[str]) -> tuple[bytes, ...]:
    """The texts to replace: each value and each of its lines, the longest first."""
    found: set[bytes] = set()
    for value in values:
        for text in (value, value.strip(), *value.splitlines()):
            if len(text) >= LEAST:
                found.add(text.encode())
    return tuple(sorted(found, key=lambda text: (-len(text), text)))


def remember(folder: Path, secrets: Mapping[str, str], key: bytes) -> None:
    """Store the names and digests of an instance's secrets, for an agent that adopts it."""
    if not secrets:
        return
    digests = [[len(needle), digest_of(needle, key)] for needle in needles(secrets.values())]
    replace_json(folder / MASKS_FILE, {"names": sorted(secrets), "digests": digests})


def list_names(folder: Path) -> list[str]:
    """The variables and file paths of an instance's secrets."""
    return list((read_json(folder / MASKS_FILE) or {}).get("names", ()))


def restore(folder: Path, key: bytes) -> Mask:
    """The mask of an instance whose secrets are not available, from the stored digests."""
    found = read_json(folder / MASKS_FILE)
    if found is None:
        return NOTHING
    return Mask(digests=[Digest(int(length), str(digest)) for length, digest in found["digests"]], key=key)


def load_key(data: Path) -> bytes:
    """The key for digests, created on first use and kept in the data folder."""
    path = data / KEY_FILE
    try:
        key = path.read_bytes()
    except FileNotFoundError:
        key = b""
    if len(key) != KEY_BYTES:
        key = os.urandom(KEY_BYTES)
        replace(path, key)
        path.chmod(PRIVATE_FILE)
    return key


def digest_of(value: bytes, key: bytes) -> str:
    return hashlib.blake2b(value, key=key, digest_size=16).hexdigest()


def _mask_by_digest(data: bytes, digest: Digest, key: bytes) -> bytes:
    parts: list[bytes] = []
    start = at = 0
    while at + digest.length <= len(data):
        if digest_of(data[at : at + digest.length], key) == digest.digest:
            parts += [data[start:at], MASK]
            at += digest.length
            start = at
        else:
            at += 1
    return b"".join([*parts, data[start:]])


def _partial_length(data: bytes, needle: bytes) -> int:
    """How many bytes at the end of a text are the beginning of a secret, if they are enough to tell."""
    length = beginning_at_end(data, needle)
    return length if length >= HELD_BACK else 0


NOTHING = Mask()
