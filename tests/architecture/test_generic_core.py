"""The store (except the capacity ledger) and the controller runtime name no built-in kind."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator

import pytest

from rmctl.resources.registry import BUILT_IN
from rmctl.store.db.tables import metadata
from tests.architecture.tree import modules, parsed, relative_path

COLUMNS = {column.name for table in metadata.sorted_tables for column in table.c}
"""Some kinds, such as `node`, are also column names. They count only where they are used as a kind."""
SQL_FILTER = re.compile(r"WHERE.*\bkind (?:=|<>|IN) \(?'([a-z-]+)'", re.DOTALL)


def named_kinds(tree: ast.AST) -> set[str]:
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            names |= {node.value} - COLUMNS | set(SQL_FILTER.findall(node.value))
        names.update(literals(used_as_kinds(node)))
    return names & BUILT_IN


def used_as_kinds(node: ast.AST) -> list[ast.AST]:
    match node:
        case ast.Call(func=ast.Name(id="Ref"), args=[kind, *_]):
            return [kind]
        case ast.Call(func=ast.Attribute(value=subject, attr="in_" | "not_in"), args=args) if is_kind(subject):
            return list(args)
        case ast.Call(args=[ast.Name(id="tx") | ast.Attribute(attr="_tx"), kind, *_]):
            return [kind]
        case ast.keyword(arg="kind", value=kind):
            return [kind]
        case ast.Compare(left=left, comparators=others) if any(map(is_kind, (left, *others))):
            return [left, *others]
        case ast.Match(subject=subject, cases=cases) if is_kind(subject):
            return [part for case in cases for part in ast.walk(case.pattern)]
        case ast.Dict(keys=keys, values=values):
            return [value for key, value in zip(keys, values, strict=True) if set(literals([key])) & {"k", "kind"}]
        case _:
            return []


def is_kind(node: ast.AST) -> bool:
    return ast.unparse(node).endswith(("kind", "kind.name", "kind']"))


def literals(nodes: Iterable[ast.AST | None]) -> Iterator[object]:
    for node in nodes:
        if isinstance(node, ast.Constant):
            yield node.value
        elif isinstance(node, ast.Tuple | ast.List | ast.Set):
            yield from literals(node.elts)


def test_the_store_and_the_runtime_do_not_refer_to_built_in_kinds() -> None:
    paths = (
        path
        for path in modules("store", "controllers/runtime")
        if not relative_path(path).startswith("store/capacity/")
    )
    assert {relative_path(path): kinds for path in paths if (kinds := named_kinds(parsed(path)))} == {}


@pytest.mark.parametrize(
    ("code", "kinds"),
    [
        ('Ref("node", name)', {"node"}),
        ('ref.kind == "job"', {"job"}),
        ('row.kind not in ("job", "pool")', {"job", "pool"}),
        ('table.c.kind.in_(["node", "bundle"])', {"node", "bundle"}),
        ('resources.list_all(tx, "pool")', {"pool"}),
        ('tx.execute(query, {"k": "job", "pool": pool})', {"job"}),
        ('match ref.kind:\n case "node": pass', {"node"}),
        (""" execute("SELECT * FROM resources WHERE kind = 'job'") """.strip(), {"job"}),
        ('DELAYS = {"drain": 60}', {"drain"}),
        ('Column("node", Text), {"node": name}, row.purpose == "node"', set()),
    ],
)
def test_a_kind_is_distinguished_from_a_column(code: str, kinds: set[str]) -> None:
    assert named_kinds(ast.parse(code)) == kinds
