"""Fast copying and caching of frozen values."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import replace
from functools import cache, cached_property, partial, update_wrapper
from operator import is_
from typing import Any, Generic, TypeVar, TypeVarTuple

T = TypeVar("T")
V = TypeVar("V")
Arguments = TypeVarTuple("Arguments")


def changed(value: T, /, **fields: Any) -> T:
    """A faster `dataclasses.replace`, which is too slow for the dozens of copies made per job."""
    cls: type = type(value)
    if _is_plain(cls):
        state = value.__dict__ | fields
        if len(state) == len(value.__dict__):
            copy: T = object.__new__(cls)
            object.__setattr__(copy, "__dict__", state)
            return copy
    return replace(value, **fields)  # type: ignore[type-var]


@cache
def _is_plain(cls: type) -> bool:
    """Return True if an instance's `__dict__` holds exactly its fields, with no derived values."""
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    derives = hasattr(cls, "__post_init__") or any(isinstance(member, cached_property) for member in members)
    return not derives and "__slots__" not in vars(cls)


class IdentityCache(Generic[V, T]):
    """Memoizes a pure function of one frozen value, for as long as that value exists. Use it as a decorator.

    The value need not be hashable. The result must not refer to it, or neither is ever freed.
    """

    def __init__(self, function: Callable[[V], T]) -> None:
        self._function = function
        self._entries: dict[int, tuple[T, weakref.ref[V]]] = {}
        update_wrapper(self, function)

    def __call__(self, value: V) -> T:
        entry = self._entries.get(id(value))
        return self.put(value, self._function(value)) if entry is None else entry[0]

    def put(self, value: V, result: T) -> T:
        """Store a result that the caller already knows."""
        key = id(value)
        self._entries[key] = result, weakref.ref(value, partial(self._entries.pop, key))
        return result


def cache_last(function: Callable[[*Arguments], T]) -> Callable[[*Arguments], T]:
    """Reuse a pure function's last result if it is called with the same objects, which need not be hashable."""
    last: tuple[tuple[object, ...], T] | None = None

    def call(*arguments: *Arguments) -> T:
        nonlocal last
        entry = last  # read once, because other threads may replace it
        if entry is None or len(entry[0]) != len(arguments) or not all(map(is_, entry[0], arguments)):
            entry = last = arguments, function(*arguments)
        return entry[1]

    return call
