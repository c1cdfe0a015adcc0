"""The rmctl version, shared by the client, server and agent.

It must change whenever the database schema or the agent protocol does. See `tests/architecture/test_releases.py`.
"""

VERSION = "0.8.0"
MIN_VERSION = "0.7.0"
"""The oldest agent, client or server that this version works with. Stored data has no such floor."""


def is_older(version: str, other: str) -> bool:
    """Return True if `version` is older than `other`, comparing only their leading numeric components.

    A version with no numeric components is older than any version that has them.
    """
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> list[int]:
    numbers = []
    for part in version.split("."):
        if not (part.isascii() and part.isdecimal() and len(part) < 10):
            break
        numbers.append(int(part))
    return numbers
