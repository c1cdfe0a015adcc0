"""Builds and cuts strings without losing track of the variables in them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, groupby

from rmctl.cli.compose.findings import Location
from rmctl.cli.compose.nodes import Part, Scalar


def literal(text: str, location: Location) -> Scalar:
    return Scalar(text, location, (Part(text),) if text else ())


def joined(parts: Iterable[Part], location: Location) -> Scalar:
    """Concatenate parts, and combine neighbors that have the same variables."""
    groups = groupby((part for part in parts if part.text), key=lambda part: part.variables)
    combined = tuple(Part("".join(part.text for part in group), variables) for variables, group in groups)
    return Scalar("".join(part.text for part in combined), location, combined)


def rewritten(original: Scalar, text: str) -> Scalar:
    """Return a string that was computed from `original`. If it differs, all of it depends on all of the variables."""
    if text == original.value:
        return original
    variables = dict.fromkeys(variable for part in original.parts for variable in part.variables)
    return joined([Part(text, tuple(variables))], original.location)


class Slicer:
    """Cuts a string at character offsets."""

    def __init__(self, string: Scalar) -> None:
        self.text = str(string.value)
        self._string = string
        self._starts = [0, *accumulate(len(part.text) for part in string.parts)]

    def parts(self, start: int, end: int) -> Iterator[Part]:
        index = bisect_right(self._starts, start) - 1
        while index < len(self._string.parts) and self._starts[index] < end:
            part, offset = self._string.parts[index], self._starts[index]
            yield Part(part.text[max(start - offset, 0) : end - offset], part.variables)
            index += 1

    def cut(self, start: int, end: int) -> Scalar:
        return joined(self.parts(start, end), self._string.location)


def split(string: Scalar, separator: str, max_splits: int) -> list[Scalar]:
    slicer = Slicer(string)
    pieces, start = [], 0
    for piece in slicer.text.split(separator, max_splits):
        pieces.append(slicer.cut(start, start + len(piece)))
        start += len(piece) + len(separator)
    return pieces
