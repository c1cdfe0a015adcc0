"""Copying and caching frozen values: `changed`, `updated` and `cache_last`."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import pytest

from rmctl import Spec
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.model import updated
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


@pytest.mark.parametrize("name", ["next_strat_at", "nextStartAt", "next_attempt"], ids=["typo", "alias", "property"])
def test_updated_rejects_what_is_not_a_field(name: str) -> None:
    with pytest.raises(TypeError, match=f"JobStatus has no field {name}"):
        updated(JobStatus(), attempt=2, **{name: 5})


def test_updated_copies_only_if_a_field_gets_another_object() -> None:
    status = JobStatus(attempt=1)
    assert updated(status, attempt=1, node=None) is status
    assert updated(status, attempt=1, node="a") == JobStatus(attempt=1, node="a")
    assert updated(status, attempt=True).attempt is True


def test_model_copy_of_a_users_model_accepts_any_name() -> None:
    class SiteSpec(Spec):
        size: int = 1

    copy = SiteSpec().model_copy(update={"size": 2, "note": "mine"})
    assert (copy.size, copy.note, copy.model_fields_set) == (2, "mine", {"size", "note"})
