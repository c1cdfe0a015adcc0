"""Parsers of user input take linear time: at these sizes, a quadratic one would run into the test timeout."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.resources import selectors
from rmctl.resources.records.messages import on_one_line
from rmctl.resources.substitution import REFERENCE, reference_names, substitute, with_values

SIZE = 1_000_000


def test_unclosed_references():
    text = "${a}" + "${" * SIZE
    assert (reference_names(text), with_values(text, {"a": "1"})) == (("a",), "1" + "${" * SIZE)


@given(st.text("${}a", max_size=12))
def test_substitution_equals_a_search_of_the_whole_text(text):
    expected = REFERENCE.sub(lambda match: "!" if match[1] is None else f"<{match[1]}>", text)
    assert substitute(text, lambda name: f"<{name}>", escape="!") == expected
    assert reference_names(text) == tuple(match[1] for match in REFERENCE.finditer(text) if match[1] is not None)


def test_a_long_run_of_blanks_in_a_message():
    message = "a" + " " * SIZE + "b"
    assert on_one_line(message) == message


@given(st.text(" \t\r\na", max_size=10))
def test_each_run_of_whitespace_with_a_line_break_becomes_one_space(text):
    assert on_one_line(text) == re.sub(r"\s*[\r\n]+\s*", " ", text.strip())


def test_a_long_run_of_blanks_in_a_field_selector():
    with pytest.raises(selectors.SelectorError, match="expected FIELD=VALUE"):
        selectors.parse_fields("a=" + " " * SIZE + "b c", ("a",))


def test_a_selector_is_refused_at_its_first_surplus_expression():
    with pytest.raises(selectors.SelectorError, match="at most 32 expressions"):
        selectors.parse_devices("a>1," * 33 + "(")
