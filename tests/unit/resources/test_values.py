"""`changed` is equivalent to `dataclasses.replace` for every kind of dataclass, and `cache_last` to a call."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import pytest

from rmctl.resources.values import cache_last, changed


@dataclass(frozen=True)
class Plain:
    name: str
    size: int

    @property
    def double(self) -> int:
        return 2 * self.size


@dataclass(frozen=True, slots=True)
class Slotted(Plain):
    pass


class Memoized(Plain):
    @cached_property
    def double(self) -> int:
        return 2 * self.size


@dataclass(frozen=True)
class Validated(Plain):
    def __post_init__(self) -> None:
        if self.size < 0:
            raise ValueError("negative size")


@pytest.mark.parametrize("cls", [Plain, Slotted, Memoized, Validated])
def test_a_copy_has_the_new_fields_and_the_original_is_unchanged(cls):
    original = cls("a", 1)
    assert original.double == 2
    copy = changed(original, size=2)
    assert (copy, copy.double, original) == (cls("a", 2), 4, cls("a", 1))


def test_an_unknown_field_is_an_error():
    with pytest.raises(TypeError, match="colour"):
        changed(Plain("a", 1), colour="red")


def test_a_copy_is_validated():
    with pytest.raises(ValueError, match="negative size"):
        changed(Validated("a", 1), size=-1)


def test_the_last_result_is_reused_only_for_the_same_objects() -> None:
    concatenated, left, right = cache_last(list.__add__), [1], [2]
    first = concatenated(left, right)
    assert concatenated(left, right) is first
    assert concatenated(left, [2]) is not first
    assert concatenated(right, left) == [2, 1]
