"""The oldest versions of the programs that carry the fleet's traffic."""

from __future__ import annotations

import re

Version = tuple[int, ...]
MIN_VERSIONS: dict[str, Version] = {"haproxy": (2, 4), "nginx": (1, 18), "keepalived": (2, 1)}


def parse_version(output: str) -> Version | None:
    """Read the output of `PROGRAM -v`."""
    match = re.search(r"[0-9]+(\.[0-9]+)+", output)
    return None if match is None else tuple(map(int, match[0].split(".")))


def version_problem(name: str, version: Version | None) -> str | None:
    """Return why the program cannot be used, or None. An unknown version is assumed to be recent."""
    if version is None or version >= MIN_VERSIONS[name]:
        return None
    installed, needed = (".".join(map(str, each)) for each in (version, MIN_VERSIONS[name]))
    return f"{name} {installed} is too old: install version {needed} or later"
