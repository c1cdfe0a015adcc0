"""The recorded results, and the tables that are generated from them.

A table of results follows a comment that names its suites, such as `<!-- ./dev bench whole lost -->`. The page chooses
the rows by naming results in the first column, and the columns by their headers. `render` fills in the cells.
"""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

from benchmarks.results import BenchmarkResult

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks/results.json"
PAGES = (ROOT / "README.md", ROOT / "docs/reference/limits.md", ROOT / "benchmarks/README.md")
TABLE = re.compile(r"(?P<comment><!-- \./dev bench (?P<suites>[^>]*?) ?-->\n\n?)(?P<table>(?:\|.*\|\n)+)")

Rows = dict[str, dict[str, str]]
"""The cells of each row, by the row's name and the column's header."""


class MissingFigure(LookupError):
    """A table names a row or a column that was not recorded."""


def find_commit() -> str | None:
    """Return the commit that is checked out, or None if anything but the figures differs from it."""
    outputs = [f":!{path.relative_to(ROOT)}" for path in (RESULTS, *PAGES)]
    try:
        if _git("status", "--porcelain", "--untracked-files=no", "--", ".", *outputs):
            return None
        return _git("rev-parse", "--short=9", "HEAD")
    except (OSError, subprocess.CalledProcessError):
        return None


def record(suite: str, results: Iterable[BenchmarkResult], commit: str) -> None:
    """Replace the suite's results, in the file and in the tables. Raises MissingFigure, and then changes nothing."""
    rows = {result.name: result.columns or {"result": result.measured} for result in results}
    recorded = load() | {suite: {"commit": commit, "machine": _describe_machine(), "rows": rows}}
    recorded = dict(sorted(recorded.items()))
    write_pages(recorded)
    RESULTS.write_text(json.dumps(recorded, indent=1, ensure_ascii=False) + "\n")


def load() -> dict[str, dict]:
    return json.loads(RESULTS.read_text())


def published_suites() -> set[str]:
    tables = (table for page in PAGES for table in TABLE.finditer(page.read_text()))
    return {suite for table in tables for suite in table["suites"].split()}


def write_pages(recorded: dict[str, dict]) -> None:
    rendered = {page: render(page.read_text(), recorded) for page in PAGES}
    for page, text in rendered.items():
        page.write_text(text)


def render(page: str, recorded: dict[str, dict]) -> str:
    """Fill in the page's tables. A table without suites lists the commits and machines of all of them."""

    def fill(match: re.Match[str]) -> str:
        header, rule, *lines = match["table"].splitlines()
        suites = match["suites"].split()
        if suites:
            rows = {name: cells for suite in suites for name, cells in recorded[suite]["rows"].items()}
            names = [_cells(line)[0] for line in lines]
        else:
            rows = _origins(recorded)
            names = list(rows)
        filled = [_line(name, _cells(header)[1:], rows) for name in names]
        return match["comment"] + "\n".join([header, rule, *filled]) + "\n"

    return TABLE.sub(fill, page)


def _origins(recorded: dict[str, dict]) -> Rows:
    suites: dict[tuple[str, str], list[str]] = {}
    for suite, entry in recorded.items():
        suites.setdefault((entry["commit"], entry["machine"]), []).append(f"`{suite}`")
    return {", ".join(names): {"commit": commit, "machine": machine} for (commit, machine), names in suites.items()}


def _cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|")[1:-1]]


def _line(name: str, columns: list[str], rows: Rows) -> str:
    missing = [column for column in columns if column not in rows.get(name, {})]
    if missing:
        raise MissingFigure(f'the row "{name}" has no value for the column "{missing[0]}"')
    return "| " + " | ".join([name, *(rows[name][column] for column in columns)]) + " |"


def _describe_machine() -> str:
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    processor = model[1] if model else platform.machine()
    return f"{len(os.sched_getaffinity(0))} × {processor}, Python {platform.python_version()}"


def _git(*args: str) -> str:
    return subprocess.run(["git", *args], cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()


if __name__ == "__main__":
    write_pages(load())
