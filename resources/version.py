"""The version of this code, for client, server and agent alike.

It changes whenever the database schema or the agent protocol does: see `tests/architecture/test_releases.py`.
"""

VERSION = "0.2.0"


def is_older(version: str, other: str) -> bool:
    """Compares the leading numbers of two versions. A version without any is older than all others."""
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> list[int]:
    numbers = []
    for part in version.split("."):
        if not (part.isascii() and part.isdecimal() and len(part) < 10):
            break
        numbers.append(int(part))
    return numbers
