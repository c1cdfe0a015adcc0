"""Masks secrets in job output by value, or by keyed digest after an agent restart."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from rmctl.agent.shim.files import PRIVATE_FILE, read_json, replace, replace_json
from rmctl.agent.shim.secrets import MASK, partial_match_length

MIN_SECRET_LENGTH = 6
"""In characters. Shorter secrets are not masked, because they also occur in ordinary text."""
MIN_PARTIAL_LENGTH = 3
"""If output ends with at least this many characters of a secret, they are dropped, because the rest may follow."""
KEY_BYTES = 32
KEY_FILE = "mask-key"
MASKS_FILE = "masks.json"


class Digest(NamedTuple):
    """A keyed digest of a secret, which is safe to store on disk."""

    length: int
    digest: str


class Mask:
    """Masks one instance's secrets. `longest` is the length of the longest secret, in bytes."""

    def __init__(self, values: Iterable[str] = (), digests: Iterable[Digest] = (), key: bytes = b"") -> None:
        self._needles = needles(values)
        self._digests = tuple(digests)
        self._key = key
        self.longest = max([*map(len, self._needles), *(digest.length for digest in self._digests)], default=0)

    def apply(self, data: bytes) -> bytes:
        """Replace all secrets in `data`, and drop a partial secret at its end."""
        for needle in self._needles:
            data = data.replace(needle, MASK)
        for digest in self._digests:
            data = _mask_by_digest(data, digest, self._key)
        return data[: len(data) - max((_partial_length(data, needle) for needle in self._needles), default=0)]


def needles(values: Iterable[str]) -> tuple[bytes, ...]:
    """Return the strings to mask, longest first: each value and each of its lines."""
    patterns: set[bytes] = set()
    for value in values:
        for text in (value, value.strip(), *value.splitlines()):
            if len(text) >= MIN_SECRET_LENGTH:
                patterns.add(text.encode())
    return tuple(sorted(patterns, key=lambda text: (-len(text), text)))


def save_digests(directory: Path, secrets: Mapping[str, str], key: bytes) -> None:
    """Store the names and digests of an instance's secrets, so that a restarted agent can mask them."""
    if not secrets:
        return
    digests = [[len(needle), digest_of(needle, key)] for needle in needles(secrets.values())]
    replace_json(directory / MASKS_FILE, {"names": sorted(secrets), "digests": digests})


def list_names(directory: Path) -> list[str]:
    """Return the variable names and file paths of an instance's secrets."""
    return list((read_json(directory / MASKS_FILE) or {}).get("names", ()))


def restore(directory: Path, key: bytes) -> Mask:
    """Rebuild the mask from the stored digests, for an instance whose secrets are unavailable."""
    record = read_json(directory / MASKS_FILE)
    if record is None:
        return EMPTY_MASK
    return Mask(digests=[Digest(int(length), str(digest)) for length, digest in record["digests"]], key=key)


def load_key(data: Path) -> bytes:
    """Load the digest key from the data directory, creating it on first use."""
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
    """Return the length of a partial secret at the end of `data`, or 0 if it is too short to matter."""
    length = partial_match_length(data, needle)
    return length if length >= MIN_PARTIAL_LENGTH else 0


EMPTY_MASK = Mask()
