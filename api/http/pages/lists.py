"""The contents of the lists: any kind, searched, filtered, sorted and cut into pages by the server."""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlencode

from rmctl.api.http import queries
from rmctl.api.http.envelope import printable
from rmctl.api.http.pages import search
from rmctl.api.http.pages.parts.columns import Named
from rmctl.api.http.pages.parts.entries import Row, read_rows
from rmctl.api.http.pages.render import HOME
from rmctl.api.http.presenters.registry import presenter_class
from rmctl.api.http.problems import bad_request
from rmctl.controllers.fleet.status_index import IN_ORDER, Line, Lines
from rmctl.resources.kind import Kind
from rmctl.resources.names import label_problem
from rmctl.store.db.transaction import Tx

ROWS = 50
MOST_ROWS = 200
ATTENTION = "attention"
"""The filter for everything that is not as asked."""
LOOKS = ("bad", "unsure", "idle", "good")
SORTS: Mapping[str, Callable[[Line, float], Any]] = {
    "state": lambda line, now: LOOKS.index(line.look(now)),
    "name": lambda _line, _now: 0,
    "since": lambda line, _now: -line.since,
    "where": lambda line, _now: line.node or line.pool or "\uffff",
    "restarts": lambda line, _now: -line.restarts,
    "age": lambda line, _now: -line.created_at,
}
"""Each in its usual direction; rows that are equal are sorted by name and project."""


class Chip(NamedTuple):
    """A state with the number of its rows."""

    text: str
    number: int
    href: str
    is_current: bool


class Column(NamedTuple):
    """`sorted` is ascending, descending or empty; `href` sorts by this column."""

    name: str
    title: str
    sorted: str
    href: str


class Listed(NamedTuple):
    """`first` and `next` are addresses, empty if there is no such page."""

    kind: str
    plural: str
    sentence: str
    query: str
    state: str
    project: str
    projects: tuple[str, ...]
    sort: str
    chips: tuple[Chip, ...]
    columns: tuple[Column, ...]
    named: tuple[str, ...]
    """Titles of the columns that the author of the kind has named."""
    rows: tuple[Row, ...]
    matching: int
    start: int
    first: str
    next: str
    runs_instances: bool


class Wanted(NamedTuple):
    """The list that an address asks for."""

    query: str
    state: str
    project: str
    sort: str
    rows: int
    after: str

    def address(self, kind: Kind, **changes: str) -> str:
        """Of the same list with some changes. Without `after`, it begins at the first row."""
        fields = {"q": self.query, "state": self.state, "project": self.project, "sort": self.sort, **changes}
        if self.rows != ROWS:
            fields["rows"] = str(self.rows)
        query = urlencode(
            {name: value for name, value in fields.items() if value and (name, value) != ("sort", "state")}
        )
        return f"{HOME}/{kind.plural}{'?' if query else ''}{query}"


def wanted(query: Mapping[str, str]) -> Wanted:
    """Raises a 400 problem."""
    sort = query.get("sort") or "state"
    if sort.removeprefix("-") not in SORTS:
        raise bad_request(f'sort: expected one of {", ".join(SORTS)}, got "{printable(sort)}"')
    rows = queries.number(query, "rows") or ROWS
    if rows > MOST_ROWS:
        raise bad_request(f"rows: at most {MOST_ROWS}")
    project = query.get("project", "")
    if project and label_problem(project):
        raise bad_request(f"project: {label_problem(project)}")
    return Wanted(query.get("q", "").strip(), query.get("state", ""), project, sort, rows, query.get("after", ""))


def listed(tx: Tx, lines: Lines, kind: Kind, asked: Wanted, named: Sequence[Named] = ()) -> Listed:
    """Raises a 400 problem for a search or a place that cannot be read."""
    now, everything = tx.now, lines.of(kind.name)
    found: Sequence[Line] = everything
    if asked.project and kind.namespaced:
        found = [line for line in found if line.project == asked.project]
    for test in search.parse(asked.query):
        found = [line for line in found if test(line, now)]
    chosen = [line for line in found if not asked.state or _has_state(line, asked.state, now)]
    place = _sort(chosen, asked.sort, now)
    start = _start(chosen, place, asked.after, reverse=asked.sort.startswith("-"))
    page = chosen[start : start + asked.rows]
    more = start + len(page) < len(chosen)
    return Listed(
        kind.name,
        kind.plural,
        _sentence(kind, len(everything), sum(line.kind == kind.name for line in lines.problems(now))),
        asked.query,
        asked.state,
        asked.project,
        lines.projects if kind.namespaced else (),
        asked.sort,
        _chips(kind, everything, found, asked, now),
        _columns(kind, asked),
        tuple(column.title for column in named),
        read_rows(tx, page, named),
        len(chosen),
        start,
        asked.address(kind) if start else "",
        asked.address(kind, after=_token(place(page[-1]))) if more else "",
        presenter_class(kind.name).runs_instances,
    )


def _has_state(line: Line, state: str, now: float) -> bool:
    return line.is_problem(now) if state == ATTENTION else line.reason == state


def _sort(chosen: list[Line], sort: str, now: float) -> Callable[[Line], tuple[Any, ...]]:
    """Sort lines that are in the order of the index, and return the function for the place of a line."""
    by = SORTS[sort.removeprefix("-")]
    chosen.sort(key=lambda line: by(line, now))
    if sort.startswith("-"):
        chosen.reverse()
    return lambda line: (by(line, now), *IN_ORDER(line))


def _start(chosen: Sequence[Line], place: Callable[[Line], tuple[Any, ...]], after: str, *, reverse: bool) -> int:
    """The number of rows up to a place: no row is skipped when others come or go."""
    if not after:
        return 0
    last = _read_token(after)
    try:
        return sum((place(line) >= last) if reverse else (place(line) <= last) for line in chosen)
    except TypeError:
        raise _wrong_place() from None


def _token(place: tuple[Any, ...]) -> str:
    return base64.urlsafe_b64encode(json.dumps(place, separators=(",", ":")).encode()).decode().rstrip("=")


def _read_token(text: str) -> tuple[Any, ...]:
    try:
        found = json.loads(base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)))
    except (binascii.Error, ValueError):
        raise _wrong_place() from None
    if not isinstance(found, list):
        raise _wrong_place()
    return tuple(found)


def _wrong_place() -> Exception:
    return bad_request("after: this is not a place in the list")


def _sentence(kind: Kind, total: int, problems: int) -> str:
    if not total:
        return f"There are no {kind.plural} yet."
    if problems:
        return f"{problems:,} of {total:,} {kind.plural} {'needs' if problems == 1 else 'need'} attention."
    return f"All {total:,} {kind.plural} are as asked." if total > 1 else f"The only {kind.name} is as asked."


def _chips(
    kind: Kind, everything: Sequence[Line], found: Sequence[Line], asked: Wanted, now: float
) -> tuple[Chip, ...]:
    """Every state of the kind, also those without a match, so that they stay where they are."""
    numbers = dict.fromkeys(sorted({line.reason for line in everything}), 0)
    for line in found:
        numbers[line.reason] += 1
    problems = sum(line.is_problem(now) for line in found if line.ready != "True")
    states = (("", "All", len(found)), (ATTENTION, "Need attention", problems))
    chips = [*states, *((reason, reason, number) for reason, number in numbers.items() if reason != "-")]
    return tuple(
        Chip(text, number, asked.address(kind, state=state), state == asked.state) for state, text, number in chips
    )


def _columns(kind: Kind, asked: Wanted) -> tuple[Column, ...]:
    titles = {"name": kind.name.replace("-", " ").capitalize(), "state": "State", "since": "For", "where": "Where"}
    if presenter_class(kind.name).runs_instances:
        titles |= {"where": "Node", "restarts": "Restarts"}
    return tuple(_column(kind, asked, name, title) for name, title in titles.items())


def _column(kind: Kind, asked: Wanted, name: str, title: str) -> Column:
    if asked.sort == name:
        return Column(name, title, "ascending", asked.address(kind, sort=f"-{name}"))
    return Column(name, title, "descending" if asked.sort == f"-{name}" else "", asked.address(kind, sort=name))
