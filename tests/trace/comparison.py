"""Finds and describes the first result in which two recordings differ."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any
from zipfile import ZipFile

from tests.trace.encoding import CLASS_KEY

CLASS_NAME = re.compile(rf'"{CLASS_KEY}": "([^"]+)"')
ABSENT = object()
RELEASE_PATH = ".payload.replay.version"
"""A placement event names the rmctl release, which is not a result of deciding."""


class Comparison:
    """Compares every test and seed of `old` with the one of the same name in `new`.

    A class that occurs only in `old` is taken to be renamed to the first class that takes its place, provided that this
    class occurs only in `new` and replaces no other.
    """

    def __init__(self, old: ZipFile, new: ZipFile) -> None:
        self._old, self._new = old, new
        self._shared_classes = _list_classes(old) & _list_classes(new)
        self.renames: dict[str, str] = {}
        self.equal_results = 0

    def find_difference(self) -> str | None:
        if missing := sorted(set(self._old.namelist()) - set(self._new.namelist())):
            return "\n  ".join(["tests are missing from the new commit:", *missing])
        for test in self._old.namelist():
            pairs = zip_longest(self._old.read(test).splitlines(), self._new.read(test).splitlines())
            for number, (old, new) in enumerate(pairs, 1):
                if old != new and (details := self._compare_results(old, new)):
                    return "\n  ".join([f"{test}: result {number} differs", *details])
                self.equal_results += 1
        return None

    def _compare_results(self, old_line: bytes | None, new_line: bytes | None) -> list[str]:
        old, new = json.loads(old_line or "null"), json.loads(new_line or "null")
        if _describe_subject(old) != _describe_subject(new):
            return [f"old: {_describe_subject(old)}", f"new: {_describe_subject(new)}"]
        details = list(self._compare_values("", old["result"], new["result"]))
        return [_describe_subject(old), *details] if details else []

    def _compare_values(self, path: str, old: Any, new: Any) -> Iterator[str]:
        if isinstance(old, dict) and isinstance(new, dict) and self._match_classes(old, new):
            for key in sorted((old.keys() | new.keys()) - {CLASS_KEY}):
                yield from self._compare_values(f"{path}.{key}", old.get(key, ABSENT), new.get(key, ABSENT))
        elif isinstance(old, list) and isinstance(new, list):
            for index, items in enumerate(zip_longest(old, new, fillvalue=ABSENT)):
                yield from self._compare_values(f"{path}[{index}]", *items)
        elif _show(old) != _show(new) and not path.endswith(RELEASE_PATH):
            yield from (path.removeprefix("."), f"  old: {_show(old)}", f"  new: {_show(new)}")

    def _match_classes(self, old_value: dict[str, Any], new_value: dict[str, Any]) -> bool:
        old, new = old_value.get(CLASS_KEY), new_value.get(CLASS_KEY)
        if old and new and self._shared_classes.isdisjoint((old, new)) and new not in self.renames.values():
            self.renames.setdefault(old, new)
        return self.renames.get(old, old) == new


def _list_classes(recording: ZipFile) -> set[str]:
    return {name for test in recording.namelist() for name in CLASS_NAME.findall(recording.read(test).decode())}


def _describe_subject(record: dict[str, Any] | None) -> str:
    if record is None:
        return "no further result"
    return record["subject"] if record["now"] is None else f"{record['subject']} at {record['now']}"


def _show(value: Any) -> str:
    return "(absent)" if value is ABSENT else json.dumps(value, ensure_ascii=False)
