"""Field descriptions, read from the docstring that follows each field of a model.

They are the only source for `rmctl explain`, the JSON Schema, OpenAPI and the reference pages. pydantic's own
`use_attribute_docstrings` parses the source while each class is being created, which nearly doubles the import time of
the models in every process. This module parses it only when a schema is requested.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator
from functools import cache
from itertools import pairwise

PACKAGE = "rmctl."
"""Other source is not read: the file of a custom kind can change after it was loaded."""


def field_descriptions(model: type) -> dict[str, str]:
    """Descriptions by attribute name, each on one line. A field without its own inherits that of a base class."""
    descriptions: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if base.__module__.startswith(PACKAGE):
            descriptions |= _by_class(base.__module__).get(base.__qualname__, {})
    return descriptions


@cache
def _by_class(module: str) -> dict[str, dict[str, str]]:
    """Empty if the source is not installed: a schema without descriptions is still valid."""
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
