"""A schema revision never changes once it has landed, because a database that has applied it never runs it again."""

from __future__ import annotations

import ast
import hashlib
import sys
from collections.abc import Mapping

import pytest

from tests.architecture.tree import modules, parsed

REVISIONS = modules("migrations/versions")
CHECKSUMS = {
    "0001_first.py": "7582666df3610ef9",
    "0002_bookings.py": "82f09d2c53f68735",
    "0003_definitions.py": "daa16a60ea5edc46",
    "0004_engines.py": "416e15a30091a756",
    "0005_windows.py": "b4cb74466c40b2a0",
    "0006_moves.py": "fa69da49a105b251",
    "0007_machines.py": "fc175b348ae5aa14",
    "0008_refusals.py": "fdcbadebda15c703",
    "0009_generations.py": "73f35abdf7721b35",
    "0010_workloads.py": "b8463552388d7f97",
    "0011_usage.py": "8ba6747fcb766f5b",
    "0012_servers.py": "a27572445d6ca96a",
    "0013_token_limits_exit_causes.py": "f660103ed0107b63",
    "0014_batch.py": "9efaa30ae897089c",
    "0015_volumes.py": "2d0a9bf988530e86",
    "0016_counted_resources.py": "6e69e7696363b4cf",
    "0017_status_fields.py": "6c22c98f15a426ae",
    "0018_image_volumes.py": "d07683fdea5462c1",
    "0019_project_usage.py": "944201906547dd38",
    "0020_task_memory.py": "29610081660018df",
    "0021_document_fields.py": "e88dada5fcc2be14",
    "0022_owners.py": "879cbdde306af292",
    "0023_steps.py": "79558d1f74ff487d",
    "0024_release_verdicts.py": "c115f2be16ad4491",
    "0025_definition_logs.py": "9e56d48af41b3813",
    "0026_data_defaults.py": "65670941f8f57fc8",
    "0027_run_generations.py": "b22b276160bdc576",
}


def required_changes(recorded: Mapping[str, str], actual: Mapping[str, str]) -> list[str]:
    """Compare two maps of file names to checksums, and return one piece of advice per difference."""
    advice = []
    for name in sorted({*recorded, *actual}):
        if name not in recorded:
            advice.append(f'{name} is new: once it is final, add the line `"{name}": "{actual[name]}",` to CHECKSUMS')
        elif name not in actual:
            advice.append(f"{name} is missing, but databases have applied it: restore the file")
        elif recorded[name] != actual[name]:
            advice.append(f"{name} changed, but databases have applied it: restore the file, and add a new revision")
    return advice


def test_every_revision_has_its_recorded_checksum() -> None:
    actual = {
        path.name: hashlib.sha256(path.read_text(encoding="utf-8").encode()).hexdigest()[:16] for path in REVISIONS
    }
    advice = required_changes(CHECKSUMS, actual)
    assert not advice, "\n".join(advice)


def test_revisions_import_no_product_code() -> None:
    """Otherwise a change elsewhere could alter what a revision does, without altering its checksum."""
    imported = set()
    for path in REVISIONS:
        for node in ast.walk(parsed(path)):
            if isinstance(node, ast.Import):
                imported |= {(path.name, alias.name) for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                imported.add((path.name, node.module or ""))
    allowed = {"alembic", "sqlalchemy", *sys.stdlib_module_names}
    assert {(name, module) for name, module in imported if module.partition(".")[0] not in allowed} == set()


@pytest.mark.parametrize(
    ("actual", "advice"),
    [
        ({"1.py": "a"}, []),
        ({"1.py": "b"}, ["1.py changed, but databases have applied it: restore the file, and add a new revision"]),
        ({}, ["1.py is missing, but databases have applied it: restore the file"]),
        ({"1.py": "a", "2.py": "b"}, ['2.py is new: once it is final, add the line `"2.py": "b",` to CHECKSUMS']),
    ],
)
def test_each_difference_comes_with_advice(actual: dict[str, str], advice: list[str]) -> None:
    assert required_changes({"1.py": "a"}, actual) == advice
