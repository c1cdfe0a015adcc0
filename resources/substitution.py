"""The `${…}` references in the texts of a job.

The server replaces the own port, the addresses of other jobs and the time of a run, and the node everything else.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

REFERENCE = re.compile(r"\$\$\{|\$\{([^}]*)\}")
"""A reference, or the escaped `$${`, which has no group.

Search a text only up to its last `}`. Beyond it, every `${` would scan the rest in vain, which takes quadratic time.
"""
ESCAPE = "$${"
PARAMETER = "param."
NODE_ADDRESS = "node.address"
RUN_TIME = "run.time"
OWN_PORT = "port"
EACH_ADDRESS = "each.address"
EACH_PORT = "each.port"
"""Of one job after the other, in a file with `each`."""


def reference_names(text: str) -> tuple[str, ...]:
    """The name in each reference: `param.rate` for `${param.rate}`."""
    return _find_names(text) if "${" in text else ()


@lru_cache(maxsize=32)  # all jobs of an entry have the same texts
def _find_names(text: str) -> tuple[str, ...]:
    return tuple(match[1] for match in REFERENCE.finditer(text, 0, text.rfind("}") + 1) if match[1] is not None)


def substitute(text: str, value_of: Callable[[str], str], *, escape: str) -> str:
    """The text with each reference replaced by its value, and each `$${` by `escape`. Values are not searched again."""
    if "${" not in text:
        return text
    end = text.rfind("}") + 1
    head = REFERENCE.sub(lambda match: escape if match[1] is None else value_of(match[1]), text[:end])
    return head + text[end:].replace(ESCAPE, escape)


def with_values(value: Any, values: Mapping[str, str]) -> Any:
    """The value with the references to these names replaced in every text inside.

    Other references and `$${` stay as they are: the node replaces them.
    """
    match value:
        case str():
            return substitute(value, lambda name: values.get(name, f"${{{name}}}"), escape=ESCAPE)
        case dict():
            return {name: with_values(item, values) for name, item in value.items()}
        case list():
            return [with_values(item, values) for item in value]
        case _:
            return value
