"""Masks secrets in job output by value, or by keyed digest after an agent restart."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from rmctl.agent.shim.files import PRIVATE_FILE, read_json, replace, replace_json
from rmctl.agent.shim.secrets import MASK, partial_match_length
from rmctl.resources.secret_forms import forms_of

MIN_PARTIAL_LENGTH = 3
"""If output ends with at least this many characters of a secret, they are dropped, because the rest may follow."""
KEY_BYTES = 32
DIGEST_BYTES = 16
KEY_FILE = "mask-key"
MASKS_FILE = "masks.json"
ALPHABETS = (re.compile(rb"(?s).+"), re.compile(rb"\S+"), re.compile(rb"[\w+/%.~-]+"))
"""Widest first. A digest is computed only within runs of its form's alphabet, and few runs in a log are long enough."""


class Digest(NamedTuple):
    """A keyed digest of a secret, which is safe to store on disk."""

    length: int
    digest: str
    alphabet: int = 0
    """An index into ALPHABETS."""


class Mask:
    """Masks one instance's secrets. `longest` is the length of the longest secret, in bytes."""

    def __init__(
        self, values: Iterable[str] = (), digests: Iterable[Digest] = (), key: bytes = b"", *, forms: Iterable[str] = ()
    ) -> None:
        """`forms` are masked only as they are, and must be sorted longest first."""
        self._needles = (*needles(values), *map(_encode, forms))
        self._digests: dict[tuple[int, int], set[str]] = {}
        for digest in sorted(digests, reverse=True):
            self._digests.setdefault((digest.length, digest.alphabet), set()).add(digest.digest)
        self._key = key
        self.longest = max([*map(len, self._needles), *(length for length, _ in self._digests)], default=0)

    def apply(self, data: bytes) -> bytes:
        """Replace all secrets in `data`, and drop a partial secret at its end."""
        for needle in self._needles:
            data = data.replace(needle, MASK)
        for (length, alphabet), digests in self._digests.items():
            data = _mask_by_digest(data, length, ALPHABETS[alphabet], digests, self._key)
        return data[: len(data) - max((_partial_length(data, needle) for needle in self._needles), default=0)]


def needles(values: Iterable[str]) -> tuple[bytes, ...]:
    """Return the forms to mask, longest first."""
    return tuple(map(_encode, forms_of(values)))


def save_digests(directory: Path, secrets: Mapping[str, str], key: bytes) -> None:
    """Store the names and digests of an instance's secrets, so that a restarted agent can mask them."""
    if not secrets:
        return
    digests = [
        Digest(len(needle), digest_of(needle, key), _alphabet_of(needle)) for needle in needles(secrets.values())
    ]
    replace_json(directory / MASKS_FILE, {"names": sorted(secrets), "digests": digests})


def list_names(directory: Path) -> list[str]:
    """Return the variable names and file paths of an instance's secrets."""
    return list((read_json(directory / MASKS_FILE) or {}).get("names", ()))


def restore(directory: Path, key: bytes) -> Mask:
    """Rebuild the mask from the stored digests, for an instance whose secrets are unavailable."""
    record = read_json(directory / MASKS_FILE)
    if record is None:
        return EMPTY_MASK
    return Mask(digests=[Digest(*fields) for fields in record["digests"]], key=key)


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
    return hashlib.blake2b(value, key=key, digest_size=DIGEST_BYTES).hexdigest()


def _encode(form: str) -> bytes:
    return form.encode(errors="surrogateescape")


def _alphabet_of(needle: bytes) -> int:
    return max(index for index, alphabet in enumerate(ALPHABETS) if alphabet.fullmatch(needle))


def _mask_by_digest(data: bytes, length: int, alphabet: re.Pattern[bytes], digests: set[str], key: bytes) -> bytes:
    keyed = hashlib.blake2b(key=key, digest_size=DIGEST_BYTES)
    parts: list[bytes] = []
    start = 0
    for run in alphabet.finditer(data):
        at, end = run.span()
        while at + length <= end:
            hasher = keyed.copy()
            hasher.update(data[at : at + length])
            if hasher.hexdigest() in digests:
                parts += [data[start:at], MASK]
                at += length
                start = at
            else:
                at += 1
    return b"".join([*parts, data[start:]])


def _partial_length(data: bytes, needle: bytes) -> int:
    """Return the length of a partial secret at the end of `data`, or 0 if it is too short to matter."""
    length = partial_match_length(data, needle)
    return length if length >= MIN_PARTIAL_LENGTH else 0


EMPTY_MASK = Mask()
