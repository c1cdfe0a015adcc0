"""Parses the Traefik rules that the edge can serve: `Host` and `PathPrefix`, combined with `&&` and `||`."""

from __future__ import annotations

import re
from collections import deque
from typing import NamedTuple

from rmctl.resources.kinds.route import MAX_HOSTS

NAME = r"""[`"]([^`"]*)[`"]"""
MATCHER = rf"(?:Host|PathPrefix)\(\s*{NAME}\s*(?:,\s*{NAME}\s*)*\)"
TOKEN = re.compile(rf"{MATCHER}|&&|\|\||\S", re.IGNORECASE)
MAX_DEPTH = 20


class Match(NamedTuple):
    """The requests for a host and a path prefix. An empty field matches all of them."""

    host: str = ""
    path: str = ""


class UnsupportedRule(Exception):
    pass


def parse_rule(rule: str) -> list[Match]:
    """Return the rule's alternatives, each of which has a host. Raises UnsupportedRule."""
    tokens = deque(token[0] for token in TOKEN.finditer(rule))
    matches = _any_of(tokens, 0)
    if tokens or not all(match.host for match in matches):
        raise UnsupportedRule
    return matches


def _any_of(tokens: deque[str], depth: int) -> list[Match]:
    matches = _all_of(tokens, depth)
    while _skip(tokens, "||", ","):
        matches += _all_of(tokens, depth)
    return matches


def _all_of(tokens: deque[str], depth: int) -> list[Match]:
    matches = _operand(tokens, depth)
    while _skip(tokens, "&&"):
        others = _operand(tokens, depth)
        if len(matches) * len(others) > MAX_HOSTS:
            raise UnsupportedRule
        matches = [_both(match, other) for match in matches for other in others]
    return matches


def _operand(tokens: deque[str], depth: int) -> list[Match]:
    if depth < MAX_DEPTH and _skip(tokens, "("):
        matches = _any_of(tokens, depth + 1)
        if not _skip(tokens, ")"):
            raise UnsupportedRule
        return matches
    token = tokens.popleft() if tokens else ""
    if not (values := re.findall(NAME, token)):
        raise UnsupportedRule
    return [Match(host=value) if token.lower().startswith("host") else Match(path=value) for value in values]


def _both(first: Match, second: Match) -> Match:
    if (first.host and second.host) or (first.path and second.path):
        raise UnsupportedRule
    return Match(first.host or second.host, first.path or second.path)


def _skip(tokens: deque[str], *expected: str) -> bool:
    if is_next := bool(tokens) and tokens[0] in expected:
        tokens.popleft()
    return is_next
