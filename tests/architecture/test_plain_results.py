"""A check returns None if it finds no problem, and a rejection beside another result has a type."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.architecture.tree import PACKAGES, modules, parsed, relative_path

CHECK_NAME = re.compile(r"problem|obstacle|refus|rejection|mismatch|misplacement|blocker$|reason_to_|^_?check_")
PLAIN_DATA = {"str", "None", "int", "float", "bool", "Document"}
EXCEPTIONS = {
    "cli/manifests/file_inlining.py: _read_text": "the string is the file's content",
    "cli/slurm/job_views.py: peak_memory": "the string is a table cell",
    "controllers/providers/agent_driver.py: _login": "the string is the login",
    "controllers/providers/agent_driver.py: _secret_value": "the string is the secret",
    "placement/index/buckets.py: _port_rejection": "the string is part of a bucket's key",
    "placement/plugins/sandbox.py: as_reason": "the string is a plugin's valid result",
}


def may_be_empty(node: ast.expr | None) -> bool:
    match node:
        case ast.Constant(value=""):
            return True
        case ast.IfExp(body=body, orelse=orelse):
            return may_be_empty(body) or may_be_empty(orelse)
        case ast.BoolOp(values=[*_, last]) | ast.Call(func=ast.Name(id="next"), args=[_, last]):
            return may_be_empty(last)
        case _:
            return False


def has_untyped_result(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    types = set(ast.unparse(function.returns).split(" | ")) if function.returns else set()
    if "str" not in types:
        return False
    if types - PLAIN_DATA:
        return True
    results = (node.value for node in ast.walk(function) if isinstance(node, ast.Return))
    return CHECK_NAME.search(function.name) is not None and any(map(may_be_empty, results))


def list_offenders(body: list[ast.stmt]) -> Iterator[str]:
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and has_untyped_result(node):
            yield node.name
        yield from list_offenders(getattr(node, "body", []))


def test_no_string_stands_for_success_or_for_a_typed_rejection() -> None:
    offenders = {
        f"{relative_path(path)}: {name}" for path in modules(*PACKAGES) for name in list_offenders(parsed(path).body)
    }
    assert offenders == EXCEPTIONS.keys()


@pytest.mark.parametrize(
    "source",
    [
        'def find_problem() -> str: return "it is full" if is_full else ""',
        'def _obstacle() -> str | None: return next(obstacles, "")',
        "def plan() -> Action | str: ...",
    ],
)
def test_each_untyped_result_is_detected(source: str) -> None:
    assert len(list(list_offenders(ast.parse(source).body))) == 1
