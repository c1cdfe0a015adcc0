"""Suggested commands are built by `resources.commands`, which quotes their arguments and adds the project."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache

import pytest

from rmctl.cli.command_table import VERBS
from tests.architecture.tree import PACKAGES, modules, relative_path

INTERPOLATED = re.compile(rf"\brmctl (?:{'|'.join(VERBS)}) (?:(?!(?:to|for) )[\w/=.-]+ )*[\w/=-]*\{{\w*\}}")
"""A command with a placeholder among its arguments, in an f-string or in a template for `str.format`."""
VALIDATED = {
    "api/http/openapi/v3.py": "a schema's description, with a valid kind",
    "cli/command_table.py": "a Slurm job's number",
    "cli/commands/init.py": "comments in a manifest, with a valid name",
}
"""Files whose templates may have such placeholders."""


def text_of(node: ast.AST) -> str:
    if isinstance(node, ast.JoinedStr):
        return "".join(text_of(part) or "{}" for part in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def interpolated_commands(tree: ast.AST, *, templates: bool = True) -> Iterator[str]:
    for node in ast.walk(tree):
        if templates or isinstance(node, ast.JoinedStr):
            yield from INTERPOLATED.findall(text_of(node))


def joined_arguments(tree: ast.AST) -> Iterator[str]:
    """Yield the arguments that the builder would turn into one word by mistake, or would quote twice."""
    for call in ast.walk(tree):
        if isinstance(call, ast.Call) and name_of(call) in ("command", "quoted"):
            for node in (node for argument in call.args[1:] for node in ast.walk(argument)):
                is_quoted = isinstance(node, ast.Call) and name_of(node) == "quote"
                if is_quoted or re.search(r"^-\S* | -", text_of(node)):
                    yield ast.unparse(node)


def name_of(call: ast.Call) -> str:
    return getattr(call.func, "attr", "") or getattr(call.func, "id", "")


@cache
def sources() -> dict[str, ast.AST]:
    texts = {str(relative_path(path)): path.read_text() for path in modules(*PACKAGES)}
    return {name: ast.parse(text) for name, text in texts.items() if re.search(r"rmctl |command\(|quoted\(", text)}


def test_no_value_is_interpolated_into_a_literal_command() -> None:
    offenders = [
        f"{name}: {text}"
        for name, tree in sources().items()
        for text in interpolated_commands(tree, templates=name not in VALIDATED)
    ]
    assert offenders == []


def test_each_argument_of_a_suggested_command_is_one_unquoted_word() -> None:
    assert [f"{name}: {text}" for name, tree in sources().items() for text in joined_arguments(tree)] == []


@pytest.mark.parametrize(
    "source",
    [
        'f"run rmctl get {name} -w"',
        'f"see `rmctl why node/{node.name}`"',
        '"rmctl node join NAME --pool {pool}"',
        'command("undo", ref, "--to GENERATION")',
        'session.command("get", f"{name} -w")',
        'quoted("why", shlex.quote(name))',
    ],
)
def test_a_command_that_bypasses_the_quoting_is_detected(source: str) -> None:
    tree = ast.parse(source)
    assert [*interpolated_commands(tree), *joined_arguments(tree)] != []
