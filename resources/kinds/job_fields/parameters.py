"""Job parameters: their values, and how they reach the job as environment variables."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Annotated

from pydantic import AfterValidator, StrictInt

from rmctl.resources.model import Bool, Number, Text


def _no_nul(value: str) -> str:
    if "\0" in value:
        raise ValueError("must not contain a null character")
    return value


PlainText = Annotated[Text, AfterValidator(_no_nul)]
Parameter = PlainText | Bool | StrictInt | Number
"""The value of a job parameter.

It uses `StrictInt` rather than `Int` so that 2.0 stays a float, because parameters are passed to jobs as strings and
are part of the run fingerprint.
"""


def parameter_text(value: str | float) -> str:
    """Return the string that the job receives. Numbers and booleans are formatted as JSON."""
    if isinstance(value, str):
        return value
    return json.dumps(int(value) if isinstance(value, float) and value.is_integer() else value)


def name_clash(names: Iterable[str]) -> str | None:
    """Return an error message if two of the distinct parameter names map to the same environment variable."""
    seen: dict[str, str] = {}
    for name in names:
        upper = re.sub(r"[^A-Za-z0-9]", "_", name).upper()
        if upper in seen:
            return f'"{seen[upper]}" and "{name}" both map to RM_PARAM_{upper}'
        seen[upper] = name
    return None
