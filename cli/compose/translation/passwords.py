"""Recognizes the passwords in a compose project."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rmctl.cli.compose.nodes import Scalar

PASSWORD_WORD = re.compile(r"PASS|PW|SECRET|TOKEN|KEY|SALT", re.IGNORECASE)
PRODUCT_NAME = re.compile(r"KEYCLOAK|KEYDB|VALKEY|PASSBOLT", re.IGNORECASE)
PUBLIC_NAME = re.compile(r"(OLD)?PWD|.*[_.-](FILE|PATH|DIR|HOST|PORT|IMAGE|TAG|VERSION)", re.IGNORECASE)
"""Variables that say where something is or which one to use, such as `KEY_PATH`."""
_OPTION = r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|(?:api|access|secret|master)[-_]?key)"
_VALUE = r"""(?:"([^"$]{1,512})"|'([^']{1,512})'|(?![$/-]|(?:true|false)\b)([^\s;&"']+))"""
INLINE_PASSWORDS = (
    re.compile(r"://[^\s/:@]{0,512}:(?!\$)([^\s/]{1,512})@"),
    re.compile(r":(?!\$)([^\s/:]{1,512})@(?:tcp|unix)\("),
    re.compile(rf"{_OPTION}={_VALUE}", re.IGNORECASE),
    re.compile(rf"--[\w.-]{{0,64}}{_OPTION} {_VALUE}", re.IGNORECASE),
)
"""A password in a URL, a MySQL address, a connection string or an option. It is the last group that matched."""
PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]{0,32}PRIVATE KEY")
ENV_FILE_NAME = re.compile(r"\.env(\..+)?|.+\.env")
NOT_TEXT = re.compile("[\0\ud800-\udfff]")
MIN_SEARCHED_LENGTH = 6
"""Shorter passwords are not searched for by value, because they also occur in ordinary text."""


class Span(NamedTuple):
    """The position of a password in a string. `variable` is the variable that supplied it, if any."""

    start: int
    end: int
    variable: str = ""


def is_password_name(name: str) -> bool:
    return bool(PASSWORD_WORD.search(PRODUCT_NAME.sub("_", name))) and not PUBLIC_NAME.fullmatch(name)


def is_confidential_file(name: str, text: str, known: Iterable[str]) -> bool:
    """Return True for a file with a password or a private key, and for an env file."""
    if any(password in text for password in known):
        return True
    is_match = ENV_FILE_NAME.fullmatch(name) or any(
        pattern.search(text) for pattern in (PRIVATE_KEY, *INLINE_PASSWORDS)
    )
    return bool(is_match) and not NOT_TEXT.search(text)


def find_passwords(scalar: Scalar, known: Iterable[str] = (), previous_word: str = "") -> list[Span]:
    """Return the disjoint spans of a string that hold passwords, in order.

    `known` are passwords from elsewhere in the project. `previous_word` may be an option such as `--requirepass`.
    """
    text = str(scalar.value)
    spans = [*from_variables(scalar), *_inline(text, previous_word)]
    spans += (Span(*match.span()) for value in known if value in text for match in re.finditer(re.escape(value), text))
    merged: list[Span] = []
    for span in sorted(spans):
        if merged and span.start <= merged[-1].end:
            last = merged.pop()
            merged.append(Span(last.start, max(last.end, span.end), last.variable or span.variable))
        else:
            merged.append(span)
    return merged


def from_variables(scalar: Scalar) -> Iterator[Span]:
    """Yield the spans that were interpolated from password variables."""
    start = 0
    for part in scalar.parts:
        end = start + len(part.text)
        if name := next((variable.name for variable in part.variables if is_password_name(variable.name)), None):
            yield Span(start, end, name)
        start = end


def _inline(text: str, previous_word: str) -> Iterator[Span]:
    prefix = f"{previous_word} " if previous_word.startswith("--") and "=" not in previous_word else ""
    for pattern in INLINE_PASSWORDS:
        for match in pattern.finditer(prefix + text):
            start, end = match.span(match.lastindex or 0)
            if start >= len(prefix):
                yield Span(start - len(prefix), end - len(prefix))
