"""Commands about a project's resources are built by `resources.commands`, which adds the project."""

from __future__ import annotations

import ast
import re

from tests.architecture.tree import PACKAGES, modules, relative_path

UNFINISHED = re.compile(r"rmctl ((?:[a-z][\w-]* )+[\w/-]*)$")
"""Literal text that ends within a command, so that the next placeholder is one of its arguments."""
FLEET_WIDE = re.compile(
    r"(node|uncordon|cordon|drain|runs|effects|restore|init) |plan -f $|.* (node|pool|drain|interruption)/$"
)
WITHOUT_TARGET = (
    "api/certificate_authority.py: authority ",
    "cli/commands/records.py: get ",
    "cli/demo/commands.py: dev replay ",
    "placement/wording.py: had already chosen ",
)


def test_no_target_is_interpolated_into_a_literal_command() -> None:
    offenders = [
        f"{relative_path(path)}: {match[1]}"
        for path in modules(*PACKAGES)
        if "rmctl " in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.JoinedStr)
        for part in node.values[:-1]
        if isinstance(part, ast.Constant) and (match := UNFINISHED.search(part.value))
        if not FLEET_WIDE.match(match[1])
    ]
    assert sorted(offender for offender in offenders if not offender.startswith(WITHOUT_TARGET)) == []
