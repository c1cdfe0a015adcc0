"""Strict JSON (RFC 8259), which rejects duplicate keys, NaN, out-of-range numbers, deep nesting and trailing data."""

from __future__ import annotations

import json
import re
from typing import Any

from rmctl.resources.canonical_json import MAX_DEPTH, depth
from rmctl.resources.documents.text import Malformed, Parsed, Position, single_document

WHITESPACE = re.compile(r"[ \t\n\r]*")
NUMBER = re.compile(r"(-?(?:0|[1-9][0-9]*))(\.[0-9]+)?([eE][-+]?[0-9]+)?", re.ASCII)
CHUNK = re.compile(r'[^"\\\x00-\x1f]*')
WORD = re.compile(r"-?[A-Za-z0-9_.+-]+")
HEX = re.compile(r"[0-9a-fA-F]{4}")
ESCAPES = {'"': '"', "\\": "\\", "/": "/", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
LITERALS = {"true": True, "false": False, "null": None}
CONSTANTS = ("NaN", "Infinity", "-Infinity")
SEPARATOR = re.compile(r"---(?:[ \t]+#[^\n]*|[ \t\r]*)(?:\n|\Z)")
SURROGATE = re.compile(r"[\ud800-\udfff]|\\u[dD][89a-fA-F]")
MIN_INTEGER, MAX_INTEGER = -(2**63), 2**63 - 1
MAX_INTEGER_DIGITS = 19
MIN_EXPONENT_FORM = 1e21
"""Go, and therefore kubectl, encodes whole numbers below this value as integers."""
HINTS = {
    "`": "; remove the Markdown code fences (```)",
    "/": "; JSON has no comments",
    "#": "; JSON has no comments",
}
"""Hints for characters that often appear by mistake in JSON."""
END_OF_JSON = "unexpected end of JSON"
NOT_UNICODE = "invalid Unicode"


def read_json(text: str, *, positions: bool = True) -> list[Parsed]:
    """Parse a stream of documents separated by `---` lines. Raises Malformed.

    Pass `positions=False` to skip recording field positions, which can take many times the memory of the input.
    """
    documents = []
    scanner = _Scanner(text, positions=positions)
    offset = scanner.document(0)
    while offset < len(text):
        position = Position(offset)
        value, end = scanner.value(offset, position, 0)
        documents.append(Parsed(value, position))
        offset = scanner.document(end)
        if offset < len(text) and "---" not in text[end:offset]:
            raise Malformed("unexpected data after the document; separate documents with a --- line", offset)
    return documents


def json_value(text: str) -> Any:
    """Parse exactly one document, and return its value. Raises Malformed.

    The standard library's parser is about 20 times faster than `read_json`, but does not track positions. Input that it
    rejects, and the few cases where it is too lenient, are parsed again with `read_json`.
    """
    try:
        value = _decoder.decode(text)
    except (ValueError, RecursionError, Malformed):
        return single_document(read_json(text, positions=False))
    if SURROGATE.search(text) or depth(value) > MAX_DEPTH:
        return single_document(read_json(text, positions=False))
    return value


class _Scanner:
    def __init__(self, text: str, *, positions: bool) -> None:
        self.text = text
        self.positions = positions

    def blanks(self, offset: int) -> int:
        match = WHITESPACE.match(self.text, offset)
        return match.end() if match else offset

    def document(self, offset: int) -> int:
        """Skip whitespace and separators, and return the offset of the next document."""
        offset = self.blanks(offset)
        while (separator := SEPARATOR.match(self.text, offset)) and self.text[offset - 1 : offset] in ("", "\n"):
            offset = self.blanks(separator.end())
        return offset

    def value(self, offset: int, position: Position, depth: int) -> tuple[Any, int]:
        match self.text[offset : offset + 1]:
            case "{":
                return self.mapping(offset, position, self.deeper(offset, depth))
            case "[":
                return self.sequence(offset, position, self.deeper(offset, depth))
            case '"':
                return self.string(offset, position)
            case _:
                return self.plain(offset, position)

    def deeper(self, offset: int, depth: int) -> int:
        if depth >= MAX_DEPTH:
            raise Malformed(f"nested more than {MAX_DEPTH} levels deep", offset)
        return depth + 1

    def mapping(self, offset: int, position: Position, depth: int) -> tuple[dict[str, Any], int]:
        result: dict[str, Any] = {}
        offset = self.blanks(offset + 1)
        if self.text[offset : offset + 1] == "}":
            return result, offset + 1
        while True:
            if self.text[offset : offset + 1] != '"':
                raise self.unexpected(offset, "a quoted key", position)
            start = offset
            key, offset = self.string(offset, position)
            child = Position(start, position, key)
            if key in result:
                raise child.error(f'duplicate key "{key}"', start)
            if self.positions:
                position.fields[key] = child
            offset = self.blanks(offset)
            if self.text[offset : offset + 1] != ":":
                raise self.unexpected(offset, '":"', child)
            result[key], offset = self.value(self.blanks(offset + 1), child, depth)
            offset = self.blanks(offset)
            match self.text[offset : offset + 1]:
                case ",":
                    offset = self.blanks(offset + 1)
                case "}":
                    return result, offset + 1
                case _:
                    raise self.unexpected(offset, '"," or "}"', position)

    def sequence(self, offset: int, position: Position, depth: int) -> tuple[list[Any], int]:
        items: list[Any] = []
        offset = self.blanks(offset + 1)
        if self.text[offset : offset + 1] == "]":
            return items, offset + 1
        while True:
            child = Position(offset, position, len(items))
            if self.positions:
                position.fields[len(items)] = child
            item, offset = self.value(offset, child, depth)
            items.append(item)
            offset = self.blanks(offset)
            match self.text[offset : offset + 1]:
                case ",":
                    offset = self.blanks(offset + 1)
                case "]":
                    return items, offset + 1
                case _:
                    raise self.unexpected(offset, '"," or "]"', position)

    def string(self, offset: int, position: Position) -> tuple[str, int]:
        start, parts = offset, []
        offset += 1
        while True:
            chunk = CHUNK.match(self.text, offset)
            if chunk:
                parts.append(chunk[0])
                offset = chunk.end()
            match self.text[offset : offset + 1]:
                case '"':
                    break
                case "\\":
                    part, offset = self.escape(offset, position)
                    parts.append(part)
                case "":
                    raise Malformed(END_OF_JSON, offset)
                case other:
                    raise position.error(f"control character in a string; escape it as \\u{ord(other):04x}", offset)
        text = "".join(parts)
        if any("\ud800" <= character <= "\udfff" for character in text):
            raise position.error(NOT_UNICODE, start)
        return text, offset + 1

    def escape(self, offset: int, position: Position) -> tuple[str, int]:
        """Decode one escape sequence. A surrogate pair of escapes decodes to a single character."""
        letter = self.text[offset + 1 : offset + 2]
        if letter in ESCAPES:
            return ESCAPES[letter], offset + 2
        if not letter:
            raise Malformed(END_OF_JSON, offset + 1)
        digits = HEX.match(self.text, offset + 2) if letter == "u" else None
        if digits is None:
            raise position.error("invalid escape in a string", offset)
        code, offset = int(digits[0], 16), digits.end()
        if 0xD800 <= code < 0xDC00 and self.text.startswith("\\u", offset):
            low = HEX.match(self.text, offset + 2)
            if low is not None and 0xDC00 <= int(low[0], 16) < 0xE000:
                return chr(0x10000 + (code - 0xD800) * 0x400 + int(low[0], 16) - 0xDC00), low.end()
        return chr(code), offset

    def plain(self, offset: int, position: Position) -> tuple[Any, int]:
        word = WORD.match(self.text, offset)
        if word is None:
            raise self.unexpected(offset, "a value", position)
        if word[0] in LITERALS:
            return LITERALS[word[0]], word.end()
        if word[0] in CONSTANTS:
            raise position.error(f"{word[0]} is not valid JSON", offset)
        number = NUMBER.fullmatch(word[0])
        if number is not None:
            position.literal = word[0]
            return _number(number, offset, position), word.end()
        if word[0][0] in "-0123456789":
            raise position.error(f'"{word[0][:40]}" is not a number', offset)
        raise self.unexpected(offset, "a value", position)

    def unexpected(self, offset: int, expected: str, position: Position) -> Malformed:
        if offset >= len(self.text):
            return Malformed(END_OF_JSON, offset)
        char = self.text[offset]
        after_comma = char in "}]" and self.text[:offset].rstrip().endswith(",")
        hint = "; remove the comma before it" if after_comma else HINTS.get(char, "")
        return position.error(f'expected {expected}, found "{char}"{hint}', offset)


def _number(match: re.Match[str], offset: int, position: Position) -> int | float:
    whole, fraction, exponent = match.groups()
    if fraction is None and exponent is None:
        return checked_integer(whole, 10, offset, position)
    return checked_float(match[0], offset, position)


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
