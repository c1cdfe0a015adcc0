"""`get -w`: prints the initial table, then one line per change until Ctrl-C."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from itertools import filterfalse

from rmctl.cli.client.outages import Deadline
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.watching import Topic, WatchChange, follow
from rmctl.cli.errors import UsageError
from rmctl.cli.output.formats import emit_json, label
from rmctl.cli.output.tables import GAP
from rmctl.cli.output.terminal import out, safe
from rmctl.cli.views.summary import Layout
from rmctl.cli.views.wire import name, project_and_name

Printed = dict[tuple[str, ...], tuple[str, ...]]
"""The last row printed for each resource, rendered at a fixed time so that rows can be compared."""


class StreamingTable:
    """Prints rows under a single header. Each column is as wide as its widest cell so far."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._initial_rows: list[tuple[str, ...]] = [layout.header] if layout.headers else []
        self._widths = [len(name) for name in layout.header[:-1]]
        self._flushed = False

    def add(self, row: tuple[str, ...]) -> None:
        self._widths = [max(width, len(safe(cell))) for width, cell in zip(self._widths, row, strict=False)]
        if self._flushed:
            self._print(row)
        else:
            self._initial_rows.append(row)

    def flush_initial_rows(self) -> None:
        """Print the header and the initial rows. Later rows are printed as they are added."""
        if not self._flushed:
            self._flushed = True
            for row in self._initial_rows:
                self._print(row)

    def _print(self, row: tuple[str, ...]) -> None:
        padded = [safe(cell).ljust(width) for cell, width in zip(row, self._widths, strict=False)]
        out(GAP.join([*padded, safe(row[-1])]).rstrip())
        sys.stdout.flush()


def watch_resources(
    session: Session,
    targets: Sequence[Target],
    query: Mapping[str, str],
    output_format: str,
    layout: Layout,
    *,
    problems: bool,
    finished: bool,
) -> int:
    """Watch until interrupted. Unless `finished` is set, the initial table omits resources that already finished."""
    if output_format not in ("", "wide", "json", "name"):
        raise UsageError(f"-w supports -o json, name and wide, not {output_format.partition('=')[0]}")
    names = {target.name for target in targets if target.name}
    kinds = {target.kind.name: target.kind for target in targets}
    unlisted = set(kinds)
    tables = output_format in ("", "wide")
    if output_format == "wide":
        query = {**query, "includeObject": "Object"}
    columns = StreamingTable(layout)
    printed: Printed = {}

    def is_hidden(change: WatchChange) -> bool:
        already_finished = change.type == "LISTED" and change.summary.health.is_finished and not finished
        is_unrequested = bool(names) and name(change.document) not in names
        return already_finished or is_unrequested or (problems and not change.summary.health.is_unready)

    topics = [Topic(kind, query, targets[0].project, tables=tables) for kind in kinds.values()]
    for update in follow(session, topics, Deadline(None)):
        for change in filterfalse(is_hidden, update.changes):
            if tables:
                _add_row(change, session.now(), columns, printed, layout)
            else:
                _print_document(change, output_format)
        unlisted.discard(update.topic.kind.name)
        if tables and not unlisted:
            columns.flush_initial_rows()
    return 0


def _print_document(change: WatchChange, output_format: str) -> None:
    if output_format == "json":
        emit_json(change.document, compact=True)
    else:
        out(label(change.document))
    sys.stdout.flush()


def _add_row(change: WatchChange, now: float, columns: StreamingTable, printed: Printed, layout: Layout) -> None:
    """Add a row, unless it differs from the resource's previous row only in age."""
    summary = change.summary
    if change.type == "DELETED":
        summary = summary._replace(ready="-", reason="Deleted", detail="")
    resource = (change.kind, *project_and_name(change.document))
    ageless = layout.cells(summary, 0.0)
    if printed.get(resource) != ageless:
        printed[resource] = ageless
        columns.add(layout.cells(summary, now))
