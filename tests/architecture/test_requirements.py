"""The ids in `req` markers are defined in tests/requirements.md."""

from __future__ import annotations

import re
from collections import Counter

from tests.architecture.tree import ROOT, modules

ID = r"([A-Z]{1,2})(\d+)(?:-[A-Z]*(\d+))?"


def expand(ranges: list[tuple[str, str, str]]) -> list[str]:
    return [
        f"{family}{number}" for family, first, last in ranges for number in range(int(first), int(last or first) + 1)
    ]


def listed(name: str, pattern: str) -> Counter[str]:
    return Counter(expand(re.findall(pattern, (ROOT / "tests" / name).read_text(encoding="utf-8"), re.MULTILINE)))


def marked() -> set[str]:
    texts = (path.read_text(encoding="utf-8") for path in modules("tests"))
    calls = (call for text in texts for call in re.findall(r"mark\.req\(([^)]*)\)", text))
    return {name for call in calls for name in expand(re.findall(f'"{ID}"', call))}


def test_every_marked_requirement_is_defined_once_and_every_defined_one_has_a_test():
    assert listed("requirements.md", rf"^- \*\*{ID}\*\* \S") == Counter(marked())


def test_a_requirement_that_does_not_apply_is_listed_once_with_a_reason():
    assert set(listed("not-applicable.md", rf"^- {ID}: \S").values()) == {1}
