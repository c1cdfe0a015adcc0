"""Sanitizing and highlighting job output for the web UI."""

from __future__ import annotations

import pytest

from rmctl.api.http.pages.parts.output import OutputCleaner, highlight

OUTPUT = "\x1b[31mred\x1b[0m caf\u00e9\r\n\x1b]0;title\x07a\tb \u202e <b>\n".encode() + b"\xff\n10%\r20%\n"
CLEAN = "red caf\u00e9\na\tb \\u202e <b>\n\\xff\n10%\n20%\n"


@pytest.mark.parametrize("size", [1, 2, 3, 7, 100])
def test_sanitized_output_does_not_depend_on_chunk_size(size):
    cleaner = OutputCleaner()
    parts = [cleaner.clean(OUTPUT[at : at + size]) for at in range(0, len(OUTPUT), size)]
    assert "".join([*parts, cleaner.clean(b"", last=True)]) == CLEAN


def test_matches_are_highlighted_and_markup_is_escaped():
    marked = highlight("<b>one</b>\ntwo\nONE", "one", only=False)
    assert (marked.matches, marked.text) == (2, "&lt;b&gt;<mark>one</mark>&lt;/b&gt;\ntwo\n<mark>ONE</mark>")
    assert highlight("one\ntwo", "two", only=True).text == "<mark>two</mark>"
    assert highlight("a<b", "", only=True) == ("a&lt;b", 0)
