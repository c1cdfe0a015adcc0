"""Tests are grouped by subject, and share code only through support modules and fixtures that are defined once."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator

from tests.architecture.tree import ROOT, modules, relative_path

# The formatter normalizes the layout, so regular expressions suffice. They are several times faster than parsing.
IMPORT = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*\)|.*)", re.MULTILINE)
FIXTURE = re.compile(r"^@pytest\.fixture.*?^(?:async )?def .*?(?=\n\n\n\S|\Z)", re.MULTILINE | re.DOTALL)
TOP_LEVEL_NAME = re.compile(r"^(?:class |def |async def )?(\w+)", re.MULTILINE)


def test_no_test_module_is_imported() -> None:
    importers = [
        relative_path(path)
        for path in modules("tests", "benchmarks", "docs")
        if re.search(r"\btest_\w+", " ".join(IMPORT.findall(path.read_text())))
    ]
    assert importers == [], "move what they share to tests/support or tests/fixtures"


def test_no_fixture_is_a_copy_of_another() -> None:
    files = defaultdict(list)
    for path in modules("tests"):
        for fixture in shareable_fixtures(path.read_text()):
            files[fixture].append(relative_path(path))
    copies = {fixture: paths for fixture, paths in files.items() if len(paths) > 1}
    assert copies == {}, "define it once, in tests/fixtures or a conftest.py"


def test_end_to_end_and_controller_tests_are_grouped_by_subject() -> None:
    loose = [*ROOT.glob("tests/e2e/test_*.py"), *ROOT.glob("tests/unit/controllers/test_*.py")]
    assert list(map(relative_path, loose)) == []


def test_the_directories_of_the_controller_tests_mirror_the_source() -> None:
    directories = {path.parent.relative_to(ROOT / "tests" / "unit") for path in modules("tests/unit/controllers")}
    assert {directory for directory in directories if not (ROOT / directory).is_dir()} == set()


def shareable_fixtures(source: str) -> Iterator[str]:
    """Yield the normalized code of each fixture that uses nothing that its own module defines."""
    for code in FIXTURE.findall(source):
        (function,) = ast.parse(code).body
        names = [node for node in ast.walk(function) if isinstance(node, ast.Name)]
        parameters = [argument.arg for argument in function.args.args]
        variables = [name.id for name in names if isinstance(name.ctx, ast.Store)]
        if ({name.id for name in names} - {*parameters, *variables}) & set(TOP_LEVEL_NAME.findall(source)):
            continue
        for name in names:
            if name.id in variables:
                name.id = f"v{variables.index(name.id)}"
        options = [option for option in getattr(function.decorator_list[0], "keywords", ()) if option.arg != "name"]
        body = function.body[1:] if ast.get_docstring(function) else function.body
        statements = [statement for statement in body if not isinstance(statement, ast.ImportFrom)]
        yield "\n".join([*parameters, *map(ast.unparse, [*options, *statements])])
