"""kubectl's JSONPath dialect: literal text around `{…}`, paths without `$`, `{range …}…{end}`, quoted strings."""

from __future__ import annotations

import json
import re
from typing import Any

from rmctl.cli import messages
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import safe

PIECE = re.compile(r"\{((?:[^{}\"']|\"(?:[^\"\\]|\\.)*\"|'(?:[^'\\]|\\.)*')*)\}|([^{]+)|(\{)", re.DOTALL)
NAME = re.compile(r"(?:[^.\[\]\\\s]|\\.)+")
PLAIN = re.compile(r"[A-Za-z_\u0080-\U0010ffff][A-Za-z0-9_\u0080-\U0010ffff]*")
ESCAPED_LETTERS = {"n": "\n", "t": "\t", "r": "\r"}


def evaluate(expression: str, document: Any) -> str:
    """Render an expression against a document. Missing values render as empty strings. Raises UsageError."""
    template = expression if "{" in expression else "{" + expression + "}"
    pieces = [(match[1], match[2], match[3], match.start()) for match in PIECE.finditer(template)]
    text, rest = _render(pieces, 0, document, document, nested=False)
    if rest != len(pieces):
        raise _usage_error("{end} without {range}")
    return text


def values(path: str, document: Any) -> list[Any]:
    """Return all the values at a path. Raises UsageError."""
    from jsonpath_rfc9535 import JSONPathError, find

    query = _standard_query(path)
    try:
        return find(query, document).values()
    except JSONPathError as error:
        raise _usage_error(f"{path}: {' '.join(str(error).split())}") from None


def format_value(value: Any) -> str:
    """Format a string without quotes, and any other value as JSON."""
    return safe(value) if isinstance(value, str) else json.dumps(value, ensure_ascii=True)


Pieces = list[tuple[str | None, str | None, str | None, int]]


def _render(pieces: Pieces, index: int, root: Any, current: Any, *, nested: bool) -> tuple[str, int]:
    text = ""
    while index < len(pieces):
        inside, literal, stray, _ = pieces[index]
        if stray is not None:
            raise _usage_error("unclosed {")
        if literal is not None:
            text += literal
        elif inside is not None and inside.strip() == "end":
            return text, index
        elif inside is not None and inside.strip().startswith("range "):
            part, index = _render_range(pieces, index, root, current)
            text += part
        elif inside is not None:
            text += _evaluate(inside.strip(), root, current)
        index += 1
    if nested:
        raise _usage_error("{range} without {end}")
    return text, index


def _render_range(pieces: Pieces, index: int, root: Any, current: Any) -> tuple[str, int]:
    path = (pieces[index][0] or "").strip().removeprefix("range").strip()
    text, end = "", index
    for item in values(path, _start(path, root, current)):
        part, end = _render(pieces, index + 1, root, item, nested=True)
        text += part
    if end == index:
        _, end = _render(pieces, index + 1, root, None, nested=True)
    return text, end


def _evaluate(text: str, root: Any, current: Any) -> str:
    if text[:1] in ('"', "'"):
        return re.sub(r"\\(.)", lambda match: ESCAPED_LETTERS.get(match[1], match[1]), text[1:-1])
    start = _start(text, root, current)
    return "" if start is None else " ".join(format_value(value) for value in values(text, start))


def _start(path: str, root: Any, current: Any) -> Any:
    return root if path.startswith("$") else current


def _standard_query(path: str) -> str:
    r"""Convert `.metadata.labels.a\.b/c` to RFC 9535 form, `$.metadata.labels['a.b/c']`. Brackets are unchanged."""
    query, position = "$", 1 if path[:1] in ("$", "@") else 0
    if path[position : position + 1] not in (".", "[", ""):
        path = path[:position] + "." + path[position:]
    while position < len(path):
        if path[position] == "[":
            end = _closing_bracket(path, position)
            query, position = query + path[position:end], end
            continue
        dots = ".." if path.startswith("..", position) else "."
        if not path.startswith(".", position):
            raise _usage_error(f'"{path}": expected . or [ at column {position + 1}')
        position += len(dots)
        if position == len(path) and dots == ".":
            break
        if path[position : position + 1] == "[" and dots == "..":
            query += dots
            continue
        match = NAME.match(path, position)
        if match is None:
            raise _usage_error(f'"{path}": expected a name at column {position + 1}')
        name, position = re.sub(r"\\(.)", r"\1", match[0]), match.end()
        if name == "*" or PLAIN.fullmatch(name):
            query += dots + name
        else:
            quoted = name.replace("\\", "\\\\").replace("'", "\\'")
            query += f"{dots if dots == '..' else ''}['{quoted}']"
    return query


def _closing_bracket(path: str, start: int) -> int:
    """Return the position just past the bracket that closes the one at `start`."""
    depth, quote, position = 0, "", start
    while position < len(path):
        char = path[position]
        if quote:
            position += char == "\\"
            quote = "" if char == quote else quote
        elif char in "'\"":
            quote = char
        else:
            depth += (char == "[") - (char == "]")
            if depth == 0:
                return position + 1
        position += 1
    raise _usage_error(f'"{path}": unclosed [')


def _usage_error(problem: str) -> UsageError:
    return UsageError(messages.JSONPATH.format(problem=problem))
