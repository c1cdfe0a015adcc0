"""Kind-specific display logic lives in presenters, never in renderers."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from rmctl.resources.names import BUILT_IN_KINDS
from tests.architecture.tree import ROOT, modules, parsed, relative_path

RENDERERS = [
    *modules("cli/views"),
    *(ROOT / name for name in ("cli/commands/listing.py", "cli/commands/describe.py", "api/http/pages/detail.py")),
]
KINDS = {kind.name for kind in BUILT_IN_KINDS}
CONSTANTS = {name.upper().replace("-", "_") for name in KINDS}
KIND_MODULES = tuple(
    f"{package}.{name.replace('-', '_')}"
    for package in ("rmctl.resources.kinds", "rmctl.api.http.presenters")
    for name in KINDS
)


def kind_dependencies(tree: ast.AST) -> Iterator[str]:
    """Yield imports of a kind's model, presenter or constant, and comparisons, cases and dicts that use its name."""
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom(module, names) if module in KIND_MODULES or CONSTANTS & {n.name for n in names}:
                yield ast.unparse(node)
            case ast.Compare(left, _, others) if any(map(names_kind, (left, *others))):
                yield ast.unparse(node)
            case ast.MatchValue(value) if names_kind(value):
                yield ast.unparse(node)
            case ast.Dict(keys) if any(map(names_kind, keys)):
                yield ast.unparse(node)


def names_kind(node: ast.expr | None) -> bool:
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return any(map(names_kind, node.elts))
    return isinstance(node, ast.Constant) and node.value in KINDS


def test_no_renderer_has_a_table_or_branch_by_kind() -> None:
    branches = {relative_path(path): list(kind_dependencies(parsed(path))) for path in RENDERERS}
    assert {path: lines for path, lines in branches.items() if lines} == {}


@pytest.mark.parametrize(
    "source",
    [
        'document["kind"] == "node"',
        'kind in ("drain", "migration")',
        'BY_KIND = {"job": of_job}',
        'match kind, reason:\n    case "drain", _: pass',
        "from rmctl.resources.kinds.pool import Pool",
        "from rmctl.cli.client.kinds import NODE",
    ],
)
def test_each_way_to_depend_on_a_kind_is_detected(source: str) -> None:
    assert len(list(kind_dependencies(ast.parse(source)))) == 1
