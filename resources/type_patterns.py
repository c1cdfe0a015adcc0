"""Glob patterns that select instance types."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

WILDCARD = re.compile(r"[*?\[]")


def matches(instance_type: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(instance_type, pattern) for pattern in patterns)


def is_pattern(name: str) -> bool:
    return WILDCARD.search(name) is not None


def literal_prefix(pattern: str) -> str:
    return WILDCARD.split(pattern)[0]
