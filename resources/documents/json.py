"""Strict JSON (RFC 8259), which rejects duplicate keys, NaN, out-of-range numbers, deep nesting and trailing data."""

from __future__ import annotations

import json
import re
from itertools import count
from typing import Any

from rmctl.resources.canonical_json import MAX_DEPTH, depth
from rmctl.resources.documents.text import Malformed, Parsed, Position, single_document

GAP = re.compile(r"[ \t\r\n]*(?:^---(?:[ \t]+#.*|[ \t\r]*)$[ \t\r\n]*)*", re.MULTILINE)
"""What may surround a document: whitespace, and `---` lines."""
PUNCTUATION = re.compile(r"[ \t\r\n,:]*")
SURROGATE = re.compile(r"[\ud800-\udfff]|\\u[dD][89a-fA-F]")
LONE_SURROGATE = re.compile(r"[\ud800-\udfff]")
MIN_INTEGER, MAX_INTEGER = -(2**63), 2**63 - 1
MAX_INTEGER_DIGITS = 19
MIN_EXPONENT_FORM = 1e21
"""Go, and therefore kubectl, encodes whole numbers below this value as integers."""
NOT_UNICODE = "invalid Unicode"


def read_json(text: str, *, positions: bool = True) -> list[Parsed]:
    """Parse a stream of documents separated by `---` lines. Raises Malformed.

    Pass `positions=False` to skip recording field positions, which can take many times the memory of the input.
    """
    documents = []
    offset = _skip(GAP, text, 0)
    while offset < len(text):
        root = Position(offset)
        try:
            value, end = _decoder.raw_decode(text, offset)
        except json.JSONDecodeError as error:
            raise _syntax_error(error) from None
        except (Malformed, RecursionError):
            _locate(text, offset, root, 0, record=False)  # raises the same error, with its position
            raise
        if positions or SURROGATE.search(text, offset, end) or depth(value) > MAX_DEPTH:
            _locate(text, offset, root, 0, record=positions)
        documents.append(Parsed(value, root))
        offset = _skip(GAP, text, end)
        if offset < len(text) and "---" not in text[end:offset]:
            raise Malformed("unexpected data after the document; separate documents with a --- line", offset)
    return documents


def json_value(text: str) -> Any:
    """Parse exactly one document, and return its value. Raises Malformed."""
    return single_document(read_json(text, positions=False))


def _skip(pattern: re.Pattern[str], text: str, offset: int) -> int:
    match = pattern.match(text, offset)
    return match.end() if match else offset


def _syntax_error(error: json.JSONDecodeError) -> Malformed:
    if error.pos == len(error.doc):
        return Malformed("unexpected end of JSON", error.pos)
    problem = error.msg.removesuffix(" at").removesuffix(" starting")
    return Malformed(f"invalid JSON: {problem[0].lower()}{problem[1:]}", error.pos)


def _locate(text: str, offset: int, position: Position, level: int, *, record: bool) -> int:
    """Walk a value whose syntax the decoder has accepted, because the decoder reports no positions. Return its end.

    Raises Malformed at the first key or value that is not allowed.
    """
    if text[offset] not in "{[":
        value, end = _scalar(text, offset, position)
        if type(value) in (int, float):
            position.literal = text[offset:end]
        return end
    if level >= MAX_DEPTH:
        raise Malformed(f"nested more than {MAX_DEPTH} levels deep", offset)
    is_object = text[offset] == "{"
    keys, indices = set[str](), count()
    offset += 1
    while text[start := _skip(PUNCTUATION, text, offset)] not in "}]":
        if is_object:
            key, offset = _scalar(text, start, position)
            child = Position(start, position, key)
            if key in keys:
                raise child.error(f'duplicate key "{key}"', start)
            keys.add(key)
        else:
            child = Position(start, position, next(indices))
        if record:
            position.fields[child.part] = child
        offset = _locate(text, _skip(PUNCTUATION, text, offset), child, level + 1, record=record)
    return start + 1


def _scalar(text: str, offset: int, position: Position) -> tuple[Any, int]:
    try:
        value, end = _decoder.raw_decode(text, offset)
    except Malformed as error:
        raise position.error(error.message, offset) from None
    if isinstance(value, str) and LONE_SURROGATE.search(value):
        raise position.error(NOT_UNICODE, offset)
    return value, end


def checked_integer(text: str, base: int, offset: int, position: Position) -> int:
    """Parse a signed 64-bit integer. Raises Malformed, and rejects very long inputs without converting them."""
    if len(text.lstrip("+-0")) <= (MAX_INTEGER_DIGITS if base == 10 else 64):
        value = int(text, base)
        if MIN_INTEGER <= value <= MAX_INTEGER:
            return value
    raise position.error("integer outside the 64-bit range", offset)


def checked_float(text: str, offset: int, position: Position) -> float:
    """Parse a finite float. Raises Malformed on overflow, and on underflow to zero."""
    value = float(text)
    mantissa = re.split("[eE]", text)[0]
    if value in (float("inf"), float("-inf")) or (value == 0 and mantissa.strip("+-0.")):
        raise position.error("number out of range", offset)
    if MAX_INTEGER < abs(value) < MIN_EXPONENT_FORM:
        raise position.error("integer outside the 64-bit range", offset)
    return value


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) < len(pairs):
        raise Malformed("duplicate key", 0)
    return result


def _constant(name: str) -> Any:
    raise Malformed(f"{name} is not valid JSON", 0)


_START = Position(0)
_decoder = json.JSONDecoder(
    object_pairs_hook=_object,
    parse_int=lambda text: int(text) if len(text) < MAX_INTEGER_DIGITS else checked_integer(text, 10, 0, _START),
    parse_float=lambda text: checked_float(text, 0, _START),
    parse_constant=_constant,
)
