"""The search of lists: words and fields such as `encode node:node-a -state:Running restarts>3`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from operator import eq, gt, lt

from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import Problem
from rmctl.controllers.fleet.status_index import Line

TERM = re.compile(r'(-?)(?:([A-Za-z]+)([:<>=]))?("[^"]*"?|\S*)')
MAX_SEARCH = 500
Test = Callable[[Line, float], bool]
TEXTS: Mapping[str, Callable[[Line], str]] = {
    "name": lambda line: line.name,
    "node": lambda line: line.node,
    "pool": lambda line: line.pool,
    "project": lambda line: line.project,
    "state": lambda line: line.reason,
    "why": lambda line: line.message,
}
NUMBERS: Mapping[str, Callable[[Line, float], float]] = {
    "restarts": lambda line, _now: line.restarts,
    "minutes": lambda line, now: (now - line.since) / 60 if line.since else 0.0,
}
EXACT = ("node", "pool", "project", "state")
"""Fields that are compared whole; the others by a part."""
FIELDS = "name: node: pool: project: state: why: label: is:problem restarts> minutes>"


class BadSearch(Problem):
    """A search that is not understood."""

    def __init__(self, why: str) -> None:
        super().__init__(400, "BadRequest", f"search: {why}")


def parse(text: str) -> list[Test]:
    """A test for each term; a line must pass all. Raises BadSearch."""
    if len(text) > MAX_SEARCH:
        raise BadSearch(f"at most {MAX_SEARCH} characters")
    return [_negated(_term(*found[1:])) if found[0] else _term(*found[1:]) for found in _terms(text)]


def _terms(text: str) -> Iterable[tuple[str, str, str, str]]:
    for found in TERM.finditer(text):
        minus, field, sign, value = (part or "" for part in found.groups())
        if value or field:
            yield minus, field.lower(), sign, value.strip('"')


def _negated(test: Test) -> Test:
    return lambda line, now: not test(line, now)


def _term(field: str, sign: str, value: str) -> Test:
    wanted = value.lower()
    if not field:
        return _name(wanted)
    if field in NUMBERS:
        return _number(field, sign, value)
    if sign == ":" and field in TEXTS:
        read = TEXTS[field]
        if field in EXACT:
            return lambda line, _now: read(line).lower() == wanted
        return lambda line, _now: wanted in read(line).lower()
    if sign == ":" and field == "label" and value:
        key, has_value, label = value.partition("=")
        return lambda line, _now: key in line.labels and (not has_value or line.labels[key] == label)
    if (field, sign, wanted) == ("is", ":", "problem"):
        return lambda line, now: line.is_problem(now)
    raise BadSearch(f'"{printable(field + sign + value)}" is not known; the fields are {FIELDS}')


def _name(wanted: str) -> Test:
    """A part of a name, also as commands take it: after its kind, or a job without its role."""
    if "/" not in wanted:
        return lambda line, _now: wanted in line.name.lower()

    def matches(line: Line, _now: float) -> bool:
        name, part = line.name.lower(), wanted.removeprefix(f"{line.kind}/")
        return part in name or (line.kind == "job" and part in "/".join(name.split("/")[::2]))

    return matches


def _number(field: str, sign: str, value: str) -> Test:
    compare = {">": gt, "<": lt}.get(sign, eq)
    if not value.isascii() or not value.isdigit() or len(value) > 15:
        raise BadSearch(f'{field}{sign} needs a whole number, got "{printable(value)}"')
    read, number = NUMBERS[field], int(value)
    return lambda line, now: bool(compare(read(line, now), number))
