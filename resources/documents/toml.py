"""TOML as editors save it, with errors that name the characters which come from pasting."""

from __future__ import annotations

import re
import tomllib
from typing import Any

from rmctl.resources.documents.text import ODD_SPACE, NotUtf8, decode, name_space

LOCATION = re.compile(r"\(at line (\d+), column (\d+)\)$")
"""Before Python 3.14, tomllib gives the location only in its message."""


class NotToml(Exception):
    """The input is not valid TOML. The message includes the location."""


def toml_value(data: bytes) -> dict[str, Any]:
    """Parse a file, which may have a byte order mark and any line endings. Raises NotToml."""
    try:
        text = re.sub(r"\r\n?", "\n", decode(data))
        return tomllib.loads(text)
    except NotUtf8 as error:
        raise NotToml(str(error)) from None
    except tomllib.TOMLDecodeError as error:
        raise NotToml(_explain(str(error), text)) from None


def _explain(problem: str, text: str) -> str:
    location = LOCATION.search(problem)
    if location is None:
        return problem
    rest = text.split("\n")[int(location[1]) - 1][int(location[2]) - 1 :]
    if space := ODD_SPACE.match(rest):
        return f"{name_space(space[0])} is not whitespace in TOML: use a regular space {location[0]}"
    if rest.startswith("```"):
        return f"remove the Markdown code fences (```) {location[0]}"
    return problem
