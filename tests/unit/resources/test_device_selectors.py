"""Device selectors: operators, limits, and round-tripping the shorthand syntax."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.resources.selectors import (
    OPERATORS,
    Expression,
    Selector,
    SelectorError,
    format_selector,
    from_document,
    number,
    parse_devices,
    to_comparable_string,
    valid_expression,
)

EXAMPLE = "gpuProduct in (H100-SXM5-80GB), vramGiB >= 80, mig.capable = true, fabric.domain"


def an_expression(key: str, op: str, *values: object) -> Expression:
    """Parses a selector document with a single expression, and returns that expression."""
    document = {"matchExpressions": [{"key": key, "op": op, "values": list(values)}]}
    (expression,) = from_document(document).expressions
    return expression


@pytest.mark.req("P83")
def test_the_documented_example_parses_to_its_document_form():
    expressions = parse_devices(EXAMPLE).to_document()["matchExpressions"]
    assert [expressions[0], expressions[1], expressions[3]] == [
        {"key": "gpuProduct", "op": "In", "values": ["H100-SXM5-80GB"]},
        {"key": "vramGiB", "op": "Gte", "values": [80]},
        {"key": "fabric.domain", "op": "Exists"},
    ]


@pytest.mark.req("P68")
def test_there_are_eight_operators_and_no_others():
    assert OPERATORS == ("In", "NotIn", "Exists", "DoesNotExist", "Gt", "Gte", "Lt", "Lte")
    with pytest.raises(ValueError, match=r'matchExpressions\[0\].op: "Equals" is not one of In, NotIn, Exists'):
        an_expression("a", "Equals", "b")


@pytest.mark.req("P69", "PA7", "PD3")
@pytest.mark.parametrize(
    ("value", "asked", "holds"),
    [
        (80, "80", True),
        ("80", 80, True),
        (80.0, 80, True),
        (80.5, "80.5", True),
        (True, "true", True),
        ("true", True, True),
        (True, "True", False),
        (True, 1, False),
        ("a", "A", False),
    ],
)
def test_set_operators_compare_as_strings(value, asked, holds):
    assert an_expression("k", "In", "other", asked).holds(value) is holds
    assert an_expression("k", "NotIn", "other", asked).holds(value) is not holds


@pytest.mark.req("P70")
@pytest.mark.parametrize(
    ("op", "below", "equal", "above"),
    [("Gt", False, False, True), ("Gte", False, True, True), ("Lt", True, False, False), ("Lte", True, True, False)],
)
def test_comparisons_are_numeric(op, below, equal, above):
    expression = an_expression("k", op, 9)
    assert (expression.holds("8.75"), expression.holds("9.0"), expression.holds(10)) == (below, equal, above)


@pytest.mark.req("P71", "PA9")
@pytest.mark.parametrize("values", [(), (1, 2), ("many",), (True,), ("",), ("1_000",)])
@pytest.mark.parametrize("op", ["Gt", "Gte", "Lt", "Lte"])
def test_a_comparison_takes_exactly_one_number(op, values):
    with pytest.raises(ValueError, match=f"{op} takes exactly one number"):
        an_expression("k", op, *values)


@pytest.mark.req("P72", "PA6", "PD4")
@pytest.mark.parametrize("value", [True, False, "", "many", "nan", "inf", "0x10", "1_000", " 5", None, "1e", "."])
def test_a_non_numeric_value_matches_no_comparison(value):
    assert not any(an_expression("k", op, 1).holds(value) for op in ("Gt", "Gte", "Lt", "Lte"))


@pytest.mark.req("PD4")
@pytest.mark.parametrize("text", ["5", "+5", "-5", "5.25", "5e3", "5.5E-2"])
def test_decimal_strings_parse_as_numbers(text):
    parsed = number(text)
    assert parsed is not None
    assert float(parsed) == float(text)


@pytest.mark.req("PA5", "PD2", "PA8")
def test_a_missing_key_matches_only_negated_operators():
    expressions = [
        an_expression("k", "In", "a"),
        an_expression("k", "NotIn", "a"),
        an_expression("k", "Exists"),
        an_expression("k", "DoesNotExist"),
    ]
    expressions += [an_expression("k", op, 1) for op in ("Gt", "Gte", "Lt", "Lte")]
    assert [expression.operator for expression in expressions if expression.holds(None)] == ["NotIn", "DoesNotExist"]


@pytest.mark.req("PD5")
def test_an_empty_selector_matches_everything():
    assert parse_devices(" ") == from_document({"matchExpressions": []}) == Selector()
    assert Selector().matches({})


@pytest.mark.req("P73")
def test_a_selector_has_at_most_32_expressions():
    at_limit = ",".join(f"k{n}" for n in range(32))
    assert len(parse_devices(at_limit).expressions) == 32
    assert len(from_document(parse_devices(at_limit).to_document()).expressions) == 32
    with pytest.raises(SelectorError, match="at most 32 expressions"):
        parse_devices(f"{at_limit},k32")
    with pytest.raises(ValueError, match="at most 32 expressions"):
        from_document({"matchExpressions": [{"key": f"k{n}", "op": "Exists"} for n in range(33)]})


@pytest.mark.req("P74")
def test_an_expression_has_at_most_64_values():
    values = [f"v{n}" for n in range(64)]
    assert parse_devices(f"k in ({', '.join(values)})").expressions[0] == an_expression("k", "In", *values)
    with pytest.raises(SelectorError, match="at most 64 values"):
        parse_devices(f"k in ({', '.join([*values, 'more'])})")
    with pytest.raises(ValueError, match="at most 64 values"):
        an_expression("k", "In", *values, "more")


@pytest.mark.req("P75")
def test_a_key_starts_with_a_letter():
    for key in ("a", "A9", "gpu.product", "rack_1/row-2"):
        assert parse_devices(key).expressions[0].key == key
    for key in ("9a", ".a", "_a", "a$", "ä", "a" * 318):
        with pytest.raises(SelectorError, match="is not a valid key: expected a letter followed by letters, digits"):
            parse_devices(key)
        with pytest.raises(ValueError, match="is not a valid key"):
            an_expression(key, "Exists")


@pytest.mark.req("PA10")
@pytest.mark.parametrize(("op", "values"), [("In", ()), ("NotIn", ()), ("Exists", ("a",)), ("DoesNotExist", (1,))])
def test_sets_need_values_and_existence_takes_none(op, values):
    with pytest.raises(ValueError, match="at least one value" if not values else "takes no values"):
        an_expression("k", op, *values)


@pytest.mark.parametrize(
    ("text", "op", "values"),
    [
        pytest.param("k in (a, b)", "In", ("a", "b"), marks=pytest.mark.req("P76")),
        pytest.param("k notin (a,b)", "NotIn", ("a", "b"), marks=pytest.mark.req("P76")),
        pytest.param("k = a", "In", ("a",), marks=pytest.mark.req("P77")),
        pytest.param("k != a", "NotIn", ("a",), marks=pytest.mark.req("P77")),
        pytest.param("k", "Exists", (), marks=pytest.mark.req("P78")),
        pytest.param("!k", "DoesNotExist", (), marks=pytest.mark.req("P79")),
        pytest.param("k >= 80", "Gte", (80,), marks=pytest.mark.req("P80")),
        pytest.param("k > 80", "Gt", (80,), marks=pytest.mark.req("P80")),
        pytest.param("k <= 8.5", "Lte", (8.5,), marks=pytest.mark.req("P80")),
        pytest.param("k<80", "Lt", (80,), marks=pytest.mark.req("P80")),
        pytest.param('k in ("a, b", "(c)")', "In", ("a, b", "(c)"), marks=pytest.mark.req("PA12")),
    ],
)
def test_each_shorthand_operator_is_parsed(text, op, values):
    assert parse_devices(text) == Selector((an_expression("k", op, *values),))


@pytest.mark.req("P78")
def test_a_bare_key_matches_whatever_the_value_is():
    assert parse_devices("mig.capable").matches({"mig.capable": "false"})
    assert not parse_devices("mig.capable = true").matches({"mig.capable": "false"})


@pytest.mark.req("P81")
def test_commas_inside_parentheses_separate_values_not_expressions():
    assert [e.key for e in parse_devices("a in (x, y), b, c notin (z, w), d").expressions] == ["a", "b", "c", "d"]


@pytest.mark.req("P66")
def test_every_expression_must_hold():
    selector = parse_devices("a = 1, b > 1, !c")
    assert selector.matches({"a": "1", "b": "2"})
    for labels in ({"a": "2", "b": "2"}, {"a": "1", "b": "1"}, {"a": "1", "b": "2", "c": ""}):
        assert not selector.matches(labels)


@pytest.mark.req("PD7")
@pytest.mark.parametrize(
    ("text", "column"),
    [("a in (", 7), ("a,,b", 3), ("a b", 3), ("= x", 1), ('a = "x', 5), ("a >= many", 5), ("a >= 1, 2", 6), ("9", 1)],
)
def test_a_syntax_error_reports_its_column(text, column):
    with pytest.raises(SelectorError) as caught:
        parse_devices(text)
    assert caught.value.column == column


@pytest.mark.req("PA11", "PD6")
def test_expressions_are_formatted_canonically():
    expressions = [
        an_expression("k", "In", "a"),
        an_expression("k", "NotIn", "a"),
        an_expression("k", "In", "b", "a"),
        an_expression("k", "NotIn", "c", "b"),
    ]
    expressions += [
        an_expression("k", "Exists"),
        an_expression("k", "DoesNotExist"),
        an_expression("k", "Gte", "80.0"),
        an_expression("k", "In", 'a "b"', ""),
    ]
    assert [format_selector(Selector((expression,))) for expression in expressions] == [
        "k = a",
        "k != a",
        "k in (b, a)",
        "k notin (c, b)",
        "k",
        "!k",
        "k >= 80",
        r'k in ("a \"b\"", "")',
    ]


scalars = st.one_of(st.text(max_size=6), st.integers(-(10**17), 10**17), st.booleans(), st.floats(-1e9, 1e9))
keys = st.from_regex(r"[A-Za-z][A-Za-z0-9._/-]{0,8}", fullmatch=True).filter(lambda key: key not in ("in", "notin"))
sets = st.builds(valid_expression, keys, st.sampled_from(["In", "NotIn"]), st.lists(scalars, min_size=1, max_size=4))
existence_checks = st.builds(valid_expression, keys, st.sampled_from(["Exists", "DoesNotExist"]), st.just(()))
bounds = st.builds(
    valid_expression,
    keys,
    st.sampled_from(["Gt", "Gte", "Lt", "Lte"]),
    st.tuples(st.integers(-(10**17), 10**17) | st.decimals(-1000, 1000, places=3).map(float)),
)
selectors = st.lists(sets | existence_checks | bounds, max_size=5).map(lambda expressions: Selector(tuple(expressions)))


@pytest.mark.req("P82", "PA12")
@given(selectors)
def test_the_shorthand_round_trips(selector):
    assert parse_devices(format_selector(selector)) == selector


@given(selectors)
def test_the_document_form_round_trips(selector):
    assert from_document(json.loads(json.dumps(selector.to_document()))) == selector


@given(scalars)
def test_a_value_matches_a_set_that_contains_it(value):
    assert Expression("k", "In", (to_comparable_string(value),)).holds(value)
