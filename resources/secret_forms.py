"""The forms in which a secret's value appears in text. Everything that masks or refuses a value searches for these."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterable, Iterator
from urllib.parse import quote, quote_plus

MASK = "***"
MIN_SECRET_LENGTH = 6
"""In characters. Shorter values are not masked, because they also occur in ordinary text."""
MIN_CREDENTIAL_LENGTH = 16
"""A shorter value may occur by coincidence, as the password `postgres` does in the image `postgres:17`."""


def forms_of(values: Iterable[str], min_length: int = MIN_SECRET_LENGTH) -> list[str]:
    """Return each value as it is, stripped, line by line, escaped and encoded, longest first.

    A value or line with fewer than `min_length` characters has no forms.
    """
    forms: set[str] = set()
    for value in values:
        whole = {text for text in (value, value.strip()) if len(text) >= min_length}
        lines = {line for line in map(str.strip, value.splitlines()) if len(line) >= min_length}
        forms.update(*map(_escaped, whole | lines), *map(_in_base64, whole))
    return _longest_first(forms)


def mask(values: Iterable[str]) -> Callable[[str], str]:
    """Return a function that replaces every form of the values with MASK."""
    return replacer(forms_of(values), lambda _: MASK)


def replacer(forms: Iterable[str], replace: Callable[[str], str]) -> Callable[[str], str]:
    """Return a function that replaces the forms in one pass, so that no replacement is searched again."""
    alternatives = "|".join(map(re.escape, _longest_first(forms)))
    if not alternatives:
        return str
    pattern = re.compile(alternatives)
    return lambda text: pattern.sub(lambda match: replace(match[0]), text)


def find_credentials(document: object, values: Iterable[str]) -> set[str]:
    """Return the forms in a JSON document that are too long to be there by coincidence."""
    forms = forms_of(values, MIN_CREDENTIAL_LENGTH)
    text = json.dumps(document, ensure_ascii=False) if forms else ""
    return {form for form in forms if in_json(form) in text}


def in_json(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)[1:-1]


def _escaped(text: str) -> Iterator[str]:
    raw = text.encode(errors="surrogateescape")
    yield from (text, repr(text)[1:-1], ascii(text)[1:-1], repr(raw)[2:-1])
    yield repr(text + "'\"")[1:-4]  # as it appears in a string that contains both kinds of quotes
    yield from (json.dumps(text)[1:-1], in_json(text))
    yield from (quote(raw), quote(raw, safe=""), quote_plus(raw))


def _in_base64(text: str) -> Iterator[str]:
    """The encoding depends on the value's byte offset. The characters that it shares with its neighbors are omitted."""
    raw = text.encode(errors="surrogateescape")
    for offset in range(3):
        for encode in (base64.b64encode, base64.urlsafe_b64encode):
            yield encode(bytes(offset) + raw).decode()[(offset * 8 + 5) // 6 : (offset + len(raw)) * 8 // 6]


def _longest_first(forms: Iterable[str]) -> list[str]:
    return sorted(forms, key=lambda form: (-len(form), form))
