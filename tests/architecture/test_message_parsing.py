"""Only the listed functions parse messages, so rewording a message cannot change other behaviour."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.architecture.tree import PACKAGES, modules, relative_path

TEXTS = ("message", "terminal", "detail", "excluded_reason")
STRING_METHODS = {
    *("partition", "rpartition", "split", "rsplit", "startswith", "endswith"),
    *("removeprefix", "removesuffix", "replace", "find", "index"),
}
REGEX_METHODS = {"match", "fullmatch", "search", "findall", "finditer"}
ANY_TEXT = f"(?:{'|'.join(TEXTS)})"
SUSPECT = re.compile(
    rf"{ANY_TEXT}\b.{{0,20}}(?:\.\w+\(| [=!]= )|(?: in |\.(?:{'|'.join(REGEX_METHODS)})\().*{ANY_TEXT}"
)
"""A prefilter that avoids parsing modules and functions in which no line could match."""
EXCEPTIONS = {
    "resources/kinds/job.py: _convert_legacy_texts": "earlier releases stored only the messages",
    "resources/deletion.py: clause": "drops the prefix that it shares with the controllers",
    "controllers/workloads/expansion/service_jobs.py: in_service": "renames a field path in any text",
    "api/http/operations/exec.py: _run": "this detail is a document",
    "api/http/operations/agent_log_reader.py: read": "this detail is a document",
    "api/agents/result_copies.py: read_output": "this detail is a document",
    "api/http/explain/why.py: _without_reason": "drops a prefix that repeats the reason, whatever that is",
    "api/http/presenters/base.py: headline": "chooses the final punctuation",
    "agent/volumes/restic.py: open_repository": "before 0.17, restic reports a wrong password only in its message",
    "cli/client/version_skew.py: with_skew_hint": "earlier releases report an unknown route only in the message",
    "cli/reporting.py: restore_keys": "renames a job, regardless of the surrounding text",
    "cli/typer_app.py: _usage": "Typer's errors carry only a message",
    "cli/typer_app.py: _hint": "Typer's errors carry only a message",
}


def is_text(node: ast.expr) -> bool:
    match node:
        case ast.Attribute(attr=name) | ast.Name(id=name) | ast.Subscript(slice=ast.Constant(value=name)):
            return name in TEXTS
        case ast.BoolOp(values=values) | ast.Call(func=ast.Name(id="str"), args=values):
            return any(map(is_text, values))
        case ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(value=name), *_]):
            return name in TEXTS
        case _:
            return False


def parses_text(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Attribute(attr=method, value=subject), args=arguments):
            is_searched = method in REGEX_METHODS and any(map(is_text, arguments))
            return is_searched or (method in STRING_METHODS and is_text(subject))
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[subject]):
            return is_text(subject)
        case ast.Compare(left=subject, ops=[ast.Eq() | ast.NotEq()], comparators=[other]) if is_text(subject):
            is_sentence = isinstance(other, ast.Constant) and " " in str(other.value)
            return is_sentence or ast.unparse(other).rpartition(".")[2].isupper()
        case _:
            return False


def parsing_functions(source: str) -> Iterator[str]:
    lines = source.splitlines()
    for node in ast.walk(ast.parse(source)):
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if is_function and any(map(SUSPECT.search, lines[node.lineno - 1 : node.end_lineno])):
            yield from [node.name] if any(map(parses_text, ast.walk(node))) else []


def test_no_other_function_parses_a_message() -> None:
    sources = ((relative_path(path), path.read_text(encoding="utf-8")) for path in modules(*PACKAGES))
    parsers = {f"{path}: {name}" for path, text in sources if SUSPECT.search(text) for name in parsing_functions(text)}
    assert parsers == EXCEPTIONS.keys()


@pytest.mark.parametrize(
    "expression",
    [
        'ready.message.partition(". ")',
        '(status.excluded_reason or "").startswith(REFUSED)',
        'str(ready.get("message")).removeprefix(WAITS)',
        'WAY_OUT in ready["message"]',
        "run.detail == messages.BY_NEXT_RUN",
        "NUMBER.search(status.terminal)",
    ],
)
def test_each_way_of_parsing_is_detected(expression: str) -> None:
    assert list(parsing_functions(f"def reconcile():\n    return {expression}")) == ["reconcile"]
