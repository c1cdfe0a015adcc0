"""Finds the differences between two transcripts, and checks them against the table in `differences.toml`."""

from __future__ import annotations

import difflib
import json
import tomllib
from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.compatibility.transcripts.recording import Result, Step, Transcript, find_json
from tests.compatibility.transcripts.script import HERE

Differences = dict[Step, list[str]]


class Row(NamedTuple):
    """An accepted difference from the previous release. It accepts exactly the lines in `change`.

    `corrects` names the wrong result. A deliberate break has `breaks` instead, which quotes its step in the changelog.
    """

    script: str
    section: str
    command: str
    change: list[str]
    corrects: str = ""
    breaks: str = ""

    @property
    def step(self) -> Step:
        return Step(self.section, self.command)


def read_table() -> list[Row]:
    table = tomllib.loads((HERE / "differences.toml").read_text())
    return [Row(script, **row) for script, rows in table.items() for row in rows]


def list_problems(name: str, old: Transcript, new: Transcript, table: list[Row]) -> list[str]:
    """Describe each difference that has no row, and each row that does not occur. `new` may be part of a script."""
    listed = {row.step: row.change for row in table if row.script == name and row.step in new}
    actual = compare(old, new)
    problems = []
    for step in new:
        if actual.get(step) == listed.get(step):
            continue
        if step in actual:
            problems.append(f"# This difference is not listed:\n{_format_row(name, step, actual[step])}")
        if step in listed:
            problems.append(f"# This row is stale:\n{_format_row(name, step, listed[step])}")
    return problems


def compare(old: Transcript, new: Transcript) -> Differences:
    return {step: change for step in new if (change := list(_compare_results(old[step], new[step])))}


def _compare_results(old: Result, new: Result) -> Iterator[str]:
    if old.code != new.code:
        yield f"exit {old.code} -> {new.code}"
    old_document, new_document = find_json(old.out), find_json(new.out)
    if old_document is not None and new_document is not None:
        yield from _compare_json(old_document, new_document, "")
    else:
        yield from (line for line in difflib.ndiff(old.out.splitlines(), new.out.splitlines()) if line[0] in "+-")


def _compare_json(old: Any, new: Any, path: str) -> Iterator[str]:
    """An added field is no difference, and neither is a condition of a new type."""
    are_lists = isinstance(old, list) and isinstance(new, list)
    if are_lists and path.endswith(".conditions"):
        old, new = ({condition.get("type"): condition for condition in side} for side in (old, new))
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if key in new:
                yield from _compare_json(value, new[key], f"{path}.{key}")
            else:
                yield f"{path}.{key}: {json.dumps(value)} -> removed"
    elif are_lists and len(old) == len(new):
        for index, items in enumerate(zip(old, new, strict=True)):
            yield from _compare_json(*items, f"{path}[{index}]")
    elif json.dumps(old) != json.dumps(new):  # in Python, True equals 1
        yield f"{path or '.'}: {json.dumps(old)} -> {json.dumps(new)}"


def _format_row(name: str, step: Step, change: list[str]) -> str:
    fields = {**step._asdict(), "change": change}
    return f"[[{name}]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in fields.items())
