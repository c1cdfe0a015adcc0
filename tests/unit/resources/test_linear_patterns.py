"""User input is parsed in linear time.

At these sizes, a quadratic parser would hit the test timeout.
"""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.resources import selectors
from rmctl.resources.records.messages import on_one_line
from rmctl.resources.substitution import REFERENCE, reference_names, substitute, with_values

SIZE = 1_000_000


def test_unclosed_references_are_parsed_in_linear_time():
    text = "${a}" + "${" * SIZE
    assert (reference_names(text), with_values(text, {"a": "1"})) == (("a",), "1" + "${" * SIZE)


@given(st.text("${}a", max_size=12))
def test_substitution_equals_a_search_of_the_whole_text(text):
    expected = REFERENCE.sub(lambda match: "!" if match[1] is None else f"<{match[1]}>", text)
    assert substitute(text, lambda name: f"<{name}>", escape="!") == expected
    assert reference_names(text) == tuple(match[1] for match in REFERENCE.finditer(text) if match[1] is not None)


def test_whitespace_in_a_message_is_scanned_in_linear_time():
    message = "a" + " " * SIZE + "b"
    assert on_one_line(message) == message


@given(st.text(" \t\r\na", max_size=10))
def test_each_run_of_whitespace_with_a_line_break_becomes_one_space(text):
    assert on_one_line(text) == re.sub(r"\s*[\r\n]+\s*", " ", text.strip())


def test_whitespace_in_a_field_selector_is_scanned_in_linear_time():
    with pytest.raises(selectors.SelectorError, match="expected FIELD=VALUE"):
        selectors.parse_fields("a=" + " " * SIZE + "b c", ("a",))


def test_selector_parsing_stops_at_the_expression_limit():
    with pytest.raises(selectors.SelectorError, match="at most 32 expressions"):
        selectors.parse_devices("a>1," * 33 + "(")
