"""Label, field and device selectors, and their parser."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache
from typing import Any, Literal

from rmctl.resources.canonical_json import Document
from rmctl.resources.errors import InvalidField

Operator = Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Gte", "Lt", "Lte"]
Scalar = str | int | float | bool
OPERATORS: tuple[Operator, ...] = ("In", "NotIn", "Exists", "DoesNotExist", "Gt", "Gte", "Lt", "Lte")
SIGNS: dict[str, Operator] = {">=": "Gte", "<=": "Lte", ">": "Gt", "<": "Lt"}
MAX_EXPRESSIONS = 32
MAX_VALUES = 64
MAX_KEY = 317
KEY = re.compile(
    r"(?:[a-z0-9](?:[-a-z0-9.]{0,251}[a-z0-9])?/)?[A-Za-z0-9](?:[-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?", re.ASCII
)
VALUE = re.compile(r"(?:[A-Za-z0-9](?:[-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?", re.ASCII)
ATTRIBUTE = re.compile(r"[A-Za-z][A-Za-z0-9._/-]*", re.ASCII)
"""A device attribute key."""
NUMBER = re.compile(r"[+-]?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]{1,3})?", re.ASCII)
Dialect = Literal["labels", "devices"]
WORD = re.compile(r"[^\s,()=!<>\"]+")
"""A key or an unquoted value."""
QUOTED = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
INTEGER = re.compile(r"-?[0-9]{1,18}", re.ASCII)
FIELD_TERM = re.compile(r"\s*+([^=!\s]++)\s*+(!=|==?)\s*+(\S*+)\s*+")
EXTRA_NUMBER = re.compile(r",\s*-?[0-9]+\s*(,|$)", re.ASCII)


class SelectorError(ValueError):
    """A selector could not be parsed. `column` is the 1-based position of the error."""

    def __init__(self, column: int, problem: str) -> None:
        self.column, self.problem = column, f"column {column}: {problem}"
        super().__init__(f"selector: {self.problem}")


@dataclass(frozen=True)
class Expression:
    """A requirement on one key. A missing key satisfies only NotIn and DoesNotExist.

    The values for In and NotIn are strings. A comparison has exactly one numeric value.
    """

    key: str
    operator: Operator
    values: tuple[str | int | float, ...] = ()

    @property
    def exact(self) -> bool:
        """Whether the expression is a simple equality, which exactly one value satisfies."""
        return self.operator == "In" and len(self.values) == 1

    def holds(self, value: Scalar | None) -> bool:
        """Return True if the value satisfies the expression. None represents a missing key or null."""
        match self.operator:
            case "Exists":
                return value is not None
            case "DoesNotExist":
                return value is None
            case "In":
                return value is not None and to_comparable_string(value) in self.values
            case "NotIn":
                return value is None or to_comparable_string(value) not in self.values
        actual = number(value)
        if actual is None:
            return False
        bound = Decimal(str(self.values[0]))
        match self.operator:
            case "Gt":
                return actual > bound
            case "Gte":
                return actual >= bound
            case "Lt":
                return actual < bound
        return actual <= bound

    def matches(self, labels: Mapping[str, str]) -> bool:
        return self.holds(labels.get(self.key))


@dataclass(frozen=True)
class Selector:
    """A conjunction of expressions. An empty selector matches everything."""

    expressions: tuple[Expression, ...] = ()

    def matches(self, labels: Mapping[str, str]) -> bool:
        return all(expression.matches(labels) for expression in self.expressions)

    def __bool__(self) -> bool:
        return bool(self.expressions)

    def to_document(self) -> Document:
        """Return the manifest form: {matchExpressions: [{key, op, values}]}."""
        return {"matchExpressions": [_to_document(expression) for expression in self.expressions]}


ANYTHING = Selector()


def to_comparable_string(value: Scalar) -> str:
    """Stringify a value for In and NotIn: strings as is, whole floats as integers, and anything else as JSON."""
    if isinstance(value, str):
        return value
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return json.dumps(value)


def number(value: object) -> Decimal | None:
    """Parse a finite number or a decimal string. Returns None for anything else, including booleans."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None
    text = value if isinstance(value, str) else repr(value)
    return Decimal(text) if NUMBER.fullmatch(text) else None


def from_document(document: object) -> Selector:
    """Parse a selector from a manifest. Raises a ValueError that names the invalid field."""
    if not isinstance(document, Mapping) or set(document) != {"matchExpressions"}:
        raise ValueError("expected {matchExpressions: [{key, op, values}]} or its shorthand")
    listed = document["matchExpressions"]
    if not isinstance(listed, list | tuple):
        raise InvalidField("matchExpressions", "expected a list")
    if len(listed) > MAX_EXPRESSIONS:
        raise InvalidField("matchExpressions", f"must have at most {MAX_EXPRESSIONS} expressions")
    return Selector(tuple(_expression(item, f"matchExpressions[{index}]") for index, item in enumerate(listed)))


def valid_expression(key: str, operator: Operator, values: Iterable[Any]) -> Expression:
    """Build a validated expression over device attributes. Raises a ValueError that says what is allowed."""
    operands = tuple(values)
    if not ATTRIBUTE.fullmatch(key) or len(key) > MAX_KEY:
        raise ValueError(f'"{key}" is not a valid key: expected a letter followed by letters, digits and . _ / -')
    if len(operands) > MAX_VALUES:
        raise ValueError(f"must have at most {MAX_VALUES} values")
    if any(not isinstance(value, str | int | float | bool) for value in operands):
        raise ValueError("values must be strings, numbers or booleans")
    match operator:
        case "Exists" | "DoesNotExist":
            if operands:
                raise ValueError(f"{operator} takes no values")
            return Expression(key, operator)
        case "In" | "NotIn":
            if not operands:
                raise ValueError("expected at least one value")
            return Expression(key, operator, tuple(map(to_comparable_string, operands)))
    if len(operands) != 1 or number(operands[0]) is None:
        raise ValueError(f"{operator} takes exactly one number")
    bound = _as_number(operands[0])
    if math.isinf(bound):
        raise ValueError(f'"{operands[0]}" is out of range: use a number between -1e308 and 1e308')
    return Expression(key, operator, (bound,))


def format_selector(selector: Selector) -> str:
    """Format a selector as shorthand that parses back to an equal selector."""
    return ", ".join(map(_shorthand, selector.expressions))


def _expression(document: object, path: str) -> Expression:
    if not isinstance(document, Mapping) or not {"key", "op"} <= set(document) <= {"key", "op", "values"}:
        raise InvalidField(path, "expected key, op and values")
    key, operator, values = document["key"], document["op"], document.get("values", ())
    if not isinstance(key, str):
        raise InvalidField(f"{path}.key", "expected a string")
    if operator not in OPERATORS:
        raise InvalidField(f"{path}.op", f'"{operator}" is not one of {", ".join(OPERATORS)}')
    if not isinstance(values, list | tuple):
        raise InvalidField(f"{path}.values", "expected a list")
    try:
        return valid_expression(key, operator, values)
    except ValueError as error:
        raise InvalidField(path, str(error)) from None


def _as_number(value: Any) -> int | float:
    exact = Decimal(str(value))
    return int(exact) if exact == exact.to_integral_value() and abs(exact) < 10**18 else float(exact)


def _to_document(expression: Expression) -> Document:
    document: Document = {"key": expression.key, "op": expression.operator}
    return document | {"values": list(expression.values)} if expression.values else document


def _shorthand(expression: Expression) -> str:
    key, values = expression.key, [_quoted(value) for value in expression.values]
    match expression.operator:
        case "Exists":
            return key
        case "DoesNotExist":
            return f"!{key}"
        case "In" | "NotIn" if len(values) == 1:
            return f"{key} {'=' if expression.operator == 'In' else '!='} {values[0]}"
        case "In" | "NotIn":
            return f"{key} {expression.operator.lower()} ({', '.join(values)})"
    sign = next(sign for sign, operator in SIGNS.items() if operator == expression.operator)
    return f"{key} {sign} {values[0]}"


def _quoted(value: str | float) -> str:
    if not isinstance(value, str):
        return to_comparable_string(value)
    if WORD.fullmatch(value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


@lru_cache(1024)
def parse(text: str) -> Selector:
    """Parse a label selector. A blank string selects everything. Raises SelectorError."""
    return _parse(text, "labels")


def valid_selector(value: str) -> str:
    try:
        parse(value)
    except SelectorError as error:
        raise ValueError(error.problem) from None
    return value


def parse_devices(text: str) -> Selector:
    """Parse a device selector such as `gpuProduct in (A, B), vramGiB >= 80`. Raises SelectorError."""
    return _parse(text, "devices")


def parse_fields(text: str, allowed: tuple[str, ...]) -> Selector:
    """Parse a field selector such as `PATH=VALUE,PATH!=VALUE`, restricted to `allowed` paths. Raises SelectorError."""
    expressions = []
    column = 1
    for part in text.split(",") if text.strip() else ():
        match = FIELD_TERM.fullmatch(part)
        if match is None:
            raise SelectorError(column, "expected FIELD=VALUE or FIELD!=VALUE")
        if match[1] not in allowed:
            raise SelectorError(column, f'cannot select by field "{match[1]}"; use {", ".join(allowed)}')
        expressions.append(Expression(match[1], "NotIn" if match[2] == "!=" else "In", (match[3],)))
        if len(expressions) > MAX_EXPRESSIONS:
            raise SelectorError(1, f"must have at most {MAX_EXPRESSIONS} expressions")
        column += len(part) + 1
    return Selector(tuple(expressions))


def _parse(text: str, dialect: Dialect) -> Selector:
    if not text.strip():
        return Selector()
    reader = _TokenReader(text, dialect)
    expressions = [_read_expression(reader)]
    while not reader.at_end():
        reader.expect(",")
        expressions.append(_read_expression(reader))
        if len(expressions) > MAX_EXPRESSIONS:
            raise SelectorError(1, f"must have at most {MAX_EXPRESSIONS} expressions")
    return Selector(tuple(expressions))


class _TokenReader:
    """Reads tokens from a selector string, skipping whitespace before each."""

    def __init__(self, text: str, dialect: Dialect) -> None:
        self.text = text
        self.at = 0
        self.devices = dialect == "devices"

    def skip(self) -> None:
        while self.at < len(self.text) and self.text[self.at].isspace():
            self.at += 1

    @property
    def column(self) -> int:
        return self.at + 1

    def at_end(self) -> bool:
        self.skip()
        return self.at >= len(self.text)

    def take(self, token: str) -> bool:
        self.skip()
        if not self.text.startswith(token, self.at):
            return False
        self.at += len(token)
        return True

    def expect(self, token: str) -> None:
        if not self.take(token):
            raise SelectorError(self.column, f"expected {token!r}")

    def word(self, pattern: re.Pattern[str] = WORD) -> str:
        self.skip()
        match = pattern.match(self.text, self.at)
        if match is None:
            return ""
        self.at = match.end()
        return match[0]

    def expression(self, column: int, key: str, operator: Operator, *values: str) -> Expression:
        """Build an expression that is valid in this dialect. Raises SelectorError."""
        if not self.devices:
            operands: tuple[str | int, ...] = tuple(map(int, values)) if operator in SIGNS.values() else values
            return Expression(key, operator, operands)
        try:
            return valid_expression(key, operator, values)
        except ValueError as error:
            raise SelectorError(column, str(error)) from None


def _read_expression(reader: _TokenReader) -> Expression:
    reader.skip()
    start = reader.column
    if reader.take("!"):
        return reader.expression(start, _read_key(reader), "DoesNotExist")
    key = _read_key(reader)
    if reader.take("!="):
        return reader.expression(start, key, "NotIn", _read_value(reader))
    if reader.take("==") or reader.take("="):
        return reader.expression(start, key, "In", _read_value(reader))
    for sign, operator in SIGNS.items():
        if reader.take(sign):
            return reader.expression(reader.column, key, operator, _read_number(reader, sign))
    if reader.at_end() or reader.text[reader.at] == ",":
        return reader.expression(start, key, "Exists")
    return _read_set(reader, start, key)


def _read_set(reader: _TokenReader, start: int, key: str) -> Expression:
    column = reader.column
    word = reader.word()
    if word == "in":
        return reader.expression(start, key, "In", *_read_values(reader))
    if word == "notin":
        return reader.expression(start, key, "NotIn", *_read_values(reader))
    raise SelectorError(column, "expected =, ==, !=, >, >=, <, <=, in, notin, a comma or the end of the selector")


def _read_key(reader: _TokenReader) -> str:
    reader.skip()
    start = reader.column
    word = reader.word()
    if not word:
        raise SelectorError(start, "expected a key")
    if not reader.devices and not KEY.fullmatch(word):
        raise SelectorError(start, f'"{word}" is not a valid label key')
    return word


def _read_value(reader: _TokenReader) -> str:
    reader.skip()
    start = reader.column
    if reader.devices:
        return _read_device_value(reader, start)
    word = reader.word()
    if not VALUE.fullmatch(word):
        raise SelectorError(start, f'"{word}" is not a valid label value')
    return word


def _read_device_value(reader: _TokenReader, start: int) -> str:
    quoted = reader.word(QUOTED)
    if quoted:
        return re.sub(r"\\(.)", r"\1", quoted[1:-1])
    word = reader.word()
    if not word:
        raise SelectorError(start, "expected a value")
    return word


def _read_number(reader: _TokenReader, sign: str) -> str:
    """Read a comparison's single operand. Label selectors accept integers, and device selectors any number."""
    reader.skip()
    start = reader.column
    word = reader.word()
    rest = reader.text[reader.at :].lstrip()
    if EXTRA_NUMBER.match(rest) or (not reader.devices and not INTEGER.fullmatch(word)):
        raise SelectorError(start, f"{sign} takes exactly one number")
    return word


def _read_values(reader: _TokenReader) -> tuple[str, ...]:
    reader.expect("(")
    start = reader.column
    values = _read_list(reader, _read_value)
    reader.expect(")")
    if values == [""] and not reader.devices:
        raise SelectorError(start, "expected at least one value")
    if len(values) > MAX_VALUES:
        raise SelectorError(start, f"must have at most {MAX_VALUES} values")
    return tuple(values)


def _read_list(reader: _TokenReader, read_item: Callable[[_TokenReader], str]) -> list[str]:
    values = [read_item(reader)]
    while reader.take(","):
        values.append(read_item(reader))
    return values
