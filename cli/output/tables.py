"""Plain-text tables.

Columns fit their widest cell, nothing is truncated, and every cell is escaped.
"""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.cli.output.terminal import out_lines, safe, supports_color

GAP = "  "
MAX_RICH_ROWS = 2000
"""Larger tables are printed as plain text: terminal layout would be slow, and they are too long to read anyway."""


def print_table(rows: Sequence[Sequence[str]], header: Sequence[str] | None = None, *, status: int) -> None:
    """Print a table, fitted to the terminal if there is one. `status` is the index of the True/False column."""
    if supports_color() and len(rows) <= MAX_RICH_ROWS:
        from rmctl.cli.output.screen import draw_table

        draw_table(rows, header, status=status)
    else:
        out_lines(table_lines([header, *rows] if header else rows))


def table_lines(rows: Sequence[Sequence[str]], *, min_widths: Sequence[int] = ()) -> list[str]:
    """Format one line per row, without padding the last column. `min_widths` applies to the leading columns."""
    cells = [[safe(cell) for cell in row] for row in rows]
    if not cells:
        return []
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    widths[: len(min_widths)] = [max(pair) for pair in zip(widths, min_widths, strict=False)]
    return [GAP.join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in cells]


def grid(pairs: Sequence[tuple[str, str]]) -> list[str]:
    """Lay out (label, text) pairs two per line, as `describe` does. An empty label leaves its half blank."""
    rows = [pairs[start : start + 2] for start in range(0, len(pairs), 2)]
    escaped = [[(safe(label), safe(text)) for label, text in row] for row in rows]
    first = max((len(row[0][0]) for row in escaped), default=0)
    left = max((len(row[0][1]) for row in escaped if len(row) > 1 and row[1][0]), default=0)
    second = max((len(row[1][0]) for row in escaped if len(row) > 1), default=0)
    out = []
    for row in escaped:
        text = f"{row[0][0].ljust(first)}{GAP}{row[0][1].ljust(left)}"
        if len(row) > 1 and row[1][0]:
            text += f"{GAP}{row[1][0].ljust(second)}{GAP}{row[1][1]}"
        out.append(text.rstrip())
    return out
