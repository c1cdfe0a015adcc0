"""The values that presenters produce, which the terminal and the web pages render without knowing any kind."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Self

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref


class Summary(NamedTuple):
    """A table row, apart from the name and the age."""

    ready: str
    reason: str
    where: str
    detail: str


class Link(str):
    """A table cell that names a resource."""

    __slots__ = ("ref",)
    ref: Ref

    def __new__(cls, ref: Ref, text: str = "") -> Self:
        link = super().__new__(cls, text or str(ref))
        link.ref = ref
        return link


class Advice(str):
    """A line of text that ends with a command."""

    __slots__ = ("command", "text")
    text: str
    command: str

    def __new__(cls, text: str, command: str) -> Self:
        advice = super().__new__(cls, f"{text}: {command}" if command else text)
        advice.text, advice.command = text, command
        return advice


Row = Sequence[str] | str
"""Cells, or a line of text."""


class Section(NamedTuple):
    """A table or a block of text. Programs select it by `id`; without a title it continues the previous section."""

    id: str
    title: str
    rows: tuple[Row, ...]
    is_output: bool = False
    """Whether the rows are the output of a program, to be shown verbatim."""


class Fact(NamedTuple):
    """A labelled value. `ref` is the resource that it links to; a `wide` fact gets its own line in the terminal."""

    label: str
    text: str
    ref: Ref | None = None
    wide: bool = False

    @property
    def document(self) -> Document:
        return {"label": self.label, "text": self.text, "ref": self.ref and self.ref._asdict(), "wide": self.wide}


class Report(NamedTuple):
    """Everything that is shown about one resource."""

    ref: Ref
    sentence: str
    facts: tuple[Fact, ...]
    more_facts: tuple[Fact, ...]
    """Further facts for the web page, which has room for them."""
    details: tuple[Section, ...]
    """What the resource consists of, for `describe`."""
    sections: tuple[Section, ...]
    """The evidence for its state, for `why`."""
    steps: tuple[str, ...]
    """The commands to try next."""
    steps_after_describe: tuple[str, ...]
    """The same, without the suggestion to run `describe`."""


def truncated(rows: Sequence[Row], limit: int) -> tuple[Row, ...]:
    """The first rows, and one that counts the rest."""
    return (*rows[:limit], (f"and {len(rows) - limit} more",)) if len(rows) > limit else tuple(rows)
