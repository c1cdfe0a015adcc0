"""How Slurm prints values, and the layouts of `squeue` and `sinfo`."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from rmctl.cli.output.terminal import out, out_lines, safe
from rmctl.cli.slurm.options import Options, Syntax

NULL = "(null)"
UNKNOWN = "N/A"
UNITS = "KMGTP"
FIELDS = "--format"
"""The name of the table's group of fields."""
SPECIFIER = re.compile(r"%(\.?)(#|[0-9]{0,4})(.?)")
NAMED = re.compile(r"([^:]*)(?:(:)(\.?)([0-9]{0,4})(.*))?", re.DOTALL)
NAMED_WIDTH = 20
MIN_FITTED_WIDTH = 9


class Ranked(NamedTuple):
    """A text that sorts by a number."""

    rank: float
    text: str

    def __str__(self) -> str:
        return self.text


class FormatField(NamedTuple):
    """A value that is wider than its column is cut, unless that would turn it into another valid value."""

    heading: str
    read: Callable[[Any], object]
    is_cut: bool = True


class Cell(NamedTuple):
    """A `width` of 0 leaves the text as it is, and None fits the longest one."""

    field: FormatField
    width: int | None = 0
    is_right_aligned: bool = False


def constant(heading: str, text: object) -> FormatField:
    return FormatField(heading, lambda _row: text)


def duration(seconds: float | None, *, short: bool = False, unlimited: str = "UNLIMITED") -> Ranked:
    if seconds is None:
        return Ranked(float("inf"), unlimited)
    days, rest = divmod(max(0, int(seconds)), 86400)
    text = time.strftime("%H:%M:%S", time.gmtime(rest))
    if days:
        return Ranked(seconds, f"{days}-{text}")
    return Ranked(seconds, text.removeprefix("00:").removeprefix("0") if short else text)


def instant(seconds: float | None, unknown: str = "Unknown") -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(seconds)) if seconds else unknown


def size(amount: float, unit: str, wanted: str | None = None) -> Ranked:
    """Convert to the `wanted` unit, or keep `unit` if that is empty. By default, use the largest exact unit."""
    power, value = UNITS.index(unit), amount
    if wanted is None:
        while value >= 1024 and value % 512 == 0 and power < len(UNITS) - 1:
            power, value = power + 1, value / 1024
    elif wanted:
        power, value = UNITS.index(wanted), value * 1024.0 ** (power - UNITS.index(wanted))
    number = f"{value:.0f}" if value == int(value) else f"{value:.2f}"
    return Ranked(amount, f"{number}{UNITS[power]}" if amount else "0")


def number(value: float) -> Ranked:
    """CPUs and GPUs can be fractions here."""
    return Ranked(value, f"{value:.3f}".rstrip("0").removesuffix("."))


def pairs(amounts: Mapping[str, object]) -> str:
    """Format trackable resources, such as `cpu=2,gres/gpu=1`. Amounts of zero are left out."""
    return ",".join(f"{name}={amount}" for name, amount in amounts.items() if str(amount) != "0")


class ListingFormat:
    """The columns and the order of a listing, from `--format`, `--Format` and `--sort`. Raises CliError."""

    def __init__(self, syntax: Syntax, fields: Mapping[str, FormatField], options: Options, default: str) -> None:
        self._syntax, self._fields, self._options = syntax, fields, options
        if "format" in options and "Format" in options:
            raise options.error("Format", "cannot be combined with --format")
        self._order: list[tuple[FormatField, bool]] = []
        option = "Format" if "Format" in options else "format"
        try:
            if option == "Format":
                self._parts = self._read_names(options.value("Format"))
            else:
                self._parts = self._read_specifiers(options.value("format", default))
            option = "sort"
            for word in filter(None, options.value("sort", ())):
                name = word.lstrip("+-#")
                self._order.append((self._field(f"%{name}" if len(name) == 1 else name), word.startswith("-")))
        except ValueError as error:
            raise options.error(option, str(error)) from None

    @property
    def fields(self) -> list[FormatField]:
        return [part.field for part in self._parts if isinstance(part, Cell)]

    def print(self, rows: Sequence[object]) -> None:
        rows = list(rows)
        for field, is_descending in reversed(self._order):
            rows.sort(key=lambda row, field=field: _sort_key(field.read(row)), reverse=is_descending)  # type: ignore[misc]
        headings = int("noheader" not in self._options)
        columns = []
        for part in self._parts:
            if isinstance(part, str):
                columns.append([part] * (headings + len(rows)))
            else:
                texts = [safe(str(part.field.read(row))) for row in rows]
                width = max([MIN_FITTED_WIDTH, *map(len, texts)]) if part.width is None else part.width
                texts = [text[: width or None] for text in texts] if part.field.is_cut else texts
                texts[:0] = [part.field.heading[: width or None]] if headings else []
                columns.append([text.rjust(width) if part.is_right_aligned else text.ljust(width) for text in texts])
        out_lines(map("".join, zip(*columns, strict=True)))

    def _field(self, word: str) -> FormatField:
        name = self._syntax.field(FIELDS, word).name
        return self._fields.get(name) or constant(name.upper(), UNKNOWN)

    def _read_specifiers(self, text: str) -> list[Cell | str]:
        if text == "%all":
            entries = self._syntax.fields[FIELDS].values()
            text = "|".join(sorted(each for entry in entries for each in (entry.name, *entry.aliases) if "%" in each))
        prefix, *pieces = SPECIFIER.split(text)
        parts: list[Cell | str] = [prefix]
        for dot, width, letter, suffix in (pieces[at : at + 4] for at in range(0, len(pieces), 4)):
            if letter == "%":
                parts.append("%")
            else:
                parts.append(Cell(self._field(f"%{letter}"), None if width == "#" else int(width or 0), bool(dot)))
            parts.append(suffix)
        return parts

    def _read_names(self, text: str) -> list[Cell | str]:
        if text.lower() == "all":
            return self._read_specifiers("%all")
        parts: list[Cell | str] = []
        for match in filter(None, map(NAMED.fullmatch, filter(None, text.split(",")))):
            name, colon, dot, width, suffix = match.groups("")
            parts += [Cell(self._field(name.strip()), int(width or 0) if colon else NAMED_WIDTH, bool(dot)), suffix]
        return parts


def _sort_key(value: object) -> tuple[float, list[str]]:
    """Texts follow numbers, and `n2` comes before `n10`."""
    if isinstance(value, Ranked | int):
        return value.rank if isinstance(value, Ranked) else value, []
    return float("inf"), [part.zfill(20) if part.isdecimal() else part for part in re.split("([0-9]+)", str(value))]


def repeat(options: Options, report: Callable[[], None]) -> None:
    """Print a report once, or as often as `--iterate` says, under the time where Slurm prints that."""
    while True:
        if options.keys() & {"long", "iterate"} and "noheader" not in options:
            out(time.ctime())
        report()
        if "iterate" not in options:
            return
        out()
        sys.stdout.flush()
        time.sleep(options.value("iterate"))
