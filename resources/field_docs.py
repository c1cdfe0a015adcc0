"""Extracts field descriptions from the docstring that follows each model field.

These docstrings are the single source for `rmctl explain`, the JSON Schema, OpenAPI and the reference pages. pydantic's
`use_attribute_docstrings` parses the source as each class is created, which nearly doubles the models' import time in
every process. This module parses it only when a schema is requested.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator
from functools import cache
from itertools import pairwise

PACKAGE = "rmctl."
"""Only this package's source is read, because a custom kind's file can change after it has been loaded."""


def field_descriptions(model: type) -> dict[str, str]:
    """Return each field's description on one line, by attribute name. Descriptions are inherited from base classes."""
    descriptions: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if base.__module__.startswith(PACKAGE):
            descriptions |= _by_class(base.__module__).get(base.__qualname__, {})
    return descriptions


@cache
def _by_class(module: str) -> dict[str, dict[str, str]]:
    """Return a module's field docstrings by class name, or an empty dict if its source is not installed."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except OSError:
        return {}
    return {node.name: dict(_docstrings(node)) for node in tree.body if isinstance(node, ast.ClassDef)}


def _docstrings(model: ast.ClassDef) -> Iterator[tuple[str, str]]:
    for pair in pairwise(model.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, " ".join(text.split())
