"""Substitution of `${…}` references in a job's strings.

The server substitutes the job's own port, other jobs' addresses and the run time. The node substitutes the rest.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any

REFERENCE = re.compile(r"\$\$\{|\$\{([^}]*)\}")
"""Matches a reference, or the escape `$${`, which has no capture group.

Search only up to the last `}`. Past that point, each `${` would scan the rest of the string, taking quadratic time.
"""
ESCAPE = "$${"
PARAMETER = "param."
SECRET_VARIABLE = "env."  # noqa: S105  a prefix
NODE_ADDRESS = "node.address"
RUN_TIME = "run.time"
TASK_INDEX = "task.index"
OWN_PORT = "port"
FLOATING_ADDRESS = "address"
REPLICA_STATE, REPLICA_TERM = REPLICA = "replica.state", "replica.term"
EACH_ADDRESS = "each.address"
EACH_PORT = "each.port"
"""In a file with `each`, these two references resolve to the address and port of each job in turn."""


def reference_names(text: str) -> tuple[str, ...]:
    """Return the name in each reference: `param.rate` for `${param.rate}`."""
    return _find_names(text) if "${" in text else ()


def referenced_variables(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct variables that the strings reference: `TOKEN` for `${env.TOKEN}`."""
    names = (name for text in texts for name in reference_names(text) if name.startswith(SECRET_VARIABLE))
    return tuple(dict.fromkeys(name.removeprefix(SECRET_VARIABLE) for name in names))


@lru_cache(maxsize=32)  # all of an entry's jobs share the same strings
def _find_names(text: str) -> tuple[str, ...]:
    return tuple(match[1] for match in REFERENCE.finditer(text, 0, text.rfind("}") + 1) if match[1] is not None)


def substitute(text: str, value_of: Callable[[str], str], *, escape: str) -> str:
    """Replace each reference with its value, and each `$${` with `escape`. Substituted values are not rescanned."""
    if "${" not in text:
        return text
    end = text.rfind("}") + 1
    head = REFERENCE.sub(lambda match: escape if match[1] is None else value_of(match[1]), text[:end])
    return head + text[end:].replace(ESCAPE, escape)


def with_values(value: Any, values: Mapping[str, str]) -> Any:
    """Recursively substitute references to these names in every string within the value.

    Other references and `$${` are left for the node to substitute.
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
