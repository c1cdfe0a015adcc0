"""The names that docs/internals/design-names.md gives as rmctl's exist."""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Sequence
from typing import Any, get_args

from rmctl.cli.command_table import VERBS
from rmctl.cli.server.settings import ServerSettings
from rmctl.cli.typer_app import build
from rmctl.resources.registry import BY_NAME
from tests.architecture.tree import PACKAGES, ROOT, modules

PAGE = (ROOT / "docs" / "internals" / "design-names.md").read_text(encoding="utf-8")
ROWS = re.findall(r"^\| (.+) \| .+ \| (.+) \|$", PAGE, re.MULTILINE)
"""Each row's subject and rmctl column."""


def test_every_name_in_the_rmctl_column_exists() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in modules(*PACKAGES))
    names = {name for _, cell in ROWS for name in re.findall(r"`(.+?)`", cell)}
    wrong = {"rmctl plan --nope", "rmctl server nope", "rmctl.Context.nope", "pool.spec.tiers.nope", "createAwsNode"}
    assert "RunMachine" in names
    assert {name for name in names | wrong if not exists(name, source)} == wrong


def test_every_requirement_that_does_not_apply_names_a_row() -> None:
    text = (ROOT / "tests" / "not-applicable.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^- \S+: (.+)", text, re.MULTILINE)) <= {subject for subject, _ in ROWS}


def exists(name: str, source: str) -> bool:
    """A name is a command, a Python path, a field of a kind, a setting, or else a string literal in the source."""
    first, *path = name.split(".")
    if name.startswith("rmctl "):
        return is_command(*name.split()[1:])
    if first == "rmctl":
        return is_python_path(name)
    if first in BY_NAME and path:
        return has_field(getattr(BY_NAME[first], path[0]), path[1:])
    return has_field(ServerSettings, [first, *path]) or f'"{name}"' in source


def is_command(verb: str, *words: str) -> bool:
    if verb not in VERBS:
        return False
    command = build(verb)
    for word in words:
        if word in getattr(command, "commands", ()):
            command = command.commands[word]
        elif not any(word in option.opts for option in command.params):
            return False
    return True


def is_python_path(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except AttributeError:
        owner, _, attribute = name.rpartition(".")
        return attribute in getattr(pkgutil.resolve_name(owner), "__dataclass_fields__", ())
    return True


def has_field(annotation: Any, path: Sequence[str]) -> bool:
    if not path:
        return True
    if arguments := get_args(annotation):
        return any(has_field(argument, path) for argument in arguments)
    fields = {field.alias or name: field for name, field in getattr(annotation, "model_fields", {}).items()}
    return path[0] in fields and has_field(fields[path[0]].annotation, path[1:])
