"""TOML as editors save it."""

from __future__ import annotations

import re
import tomllib
from typing import Any

from rmctl.resources.documents.text import NotUtf8, decode


class NotToml(Exception):
    """The input is not valid TOML. The message includes the location."""


def toml_value(data: bytes) -> dict[str, Any]:
    """Parse a file, which may have a byte order mark and any line endings. Raises NotToml."""
    try:
        return tomllib.loads(re.sub(r"\r\n?", "\n", decode(data)))
    except (NotUtf8, tomllib.TOMLDecodeError) as error:
        raise NotToml(str(error)) from None
