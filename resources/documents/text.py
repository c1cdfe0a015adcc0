"""Document decoding, and the source position of each field."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, NamedTuple


class NotUtf8(Exception):
    """The input is not valid UTF-8. The message gives the offset of the first invalid byte."""


class Malformed(Exception):
    """The input is not a valid document. `offset` is in characters, and `path` is empty outside any field."""

    def __init__(self, message: str, offset: int, path: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.offset = offset
        self.path = path

    @property
    def text(self) -> str:
        return f"{self.path}: {self.message}" if self.path else self.message


class Lines:
    """Maps a character offset to a line and column, both 1-based."""

    def __init__(self, text: str) -> None:
        self._starts = [0]
        newline = text.find("\n")
        while newline >= 0:
            self._starts.append(newline + 1)
            newline = text.find("\n", newline + 1)

    def at(self, offset: int) -> tuple[int, int]:
        line = bisect_right(self._starts, offset)
        return line, offset - self._starts[line - 1] + 1


class Position:
    """A value's location in the source, with the locations of its fields.

    The offset of an object field points to its key, and the offset of a list item points to the item. A position stores
    its parent rather than its path, because the paths under a long key could take far more memory than the source
    itself.
    """

    __slots__ = ("fields", "literal", "offset", "parent", "part")

    def __init__(self, offset: int, parent: Position | None = None, part: str | int = "") -> None:
        self.offset = offset
        self.parent = parent
        self.part = part
        self.fields: dict[str | int, Position] = {}
        self.literal = ""
        """A number or boolean as it was written."""

    @property
    def path(self) -> str:
        """The field path, which is empty for the document root."""
        return "" if self.parent is None else join_path(self.parent.path, self.part)

    def find(self, path: str) -> Position:
        """Return the position of a field, or of its nearest existing ancestor."""
        names = {f"[{part}]" if isinstance(part, int) else part: part for part in self.fields}
        matches = [name for name in names if path == name or path.startswith((f"{name}.", f"{name}["))]
        if not matches:
            return self
        name = max(matches, key=len)  # a key may contain dots
        return self.fields[names[name]].find(path.removeprefix(name).removeprefix("."))

    def error(self, message: str, offset: int) -> Malformed:
        """Build an error for this field."""
        return Malformed(message, offset, self.path)


class Parsed(NamedTuple):
    """A parsed document and the positions of its fields."""

    value: Any
    position: Position


def decode(data: bytes) -> str:
    """Decode UTF-8, dropping any byte order mark. Raises NotUtf8."""
    if b"\0" in data[:4]:  # ASCII text in UTF-16 is valid UTF-8, but no document begins this way
        raise NotUtf8("not UTF-8 (it looks like UTF-16)")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8(f"invalid UTF-8 at byte {error.start}") from None


def single_document(documents: Sequence[Parsed]) -> Any:
    """Return the value of the only document. Raises Malformed unless there is exactly one."""
    if not documents:
        raise Malformed("expected a document, found none", 0)
    if len(documents) > 1:
        raise Malformed(f"expected one document, found {len(documents)}", documents[1].position.offset)
    return documents[0].value


def join_path(path: str, part: str | int) -> str:
    """Append a key or index to a field path: `spec.jobs` and 1 give `spec.jobs[1]`."""
    if isinstance(part, int):
        return f"{path}[{part}]"
    return f"{path}.{part}" if path else part
