"""Records which fields of its children a reconcile has looked at, for `derive_ready`."""

from __future__ import annotations

from functools import cache
from typing import Any, TypeVar, cast

T = TypeVar("T")


class Inspection:
    """One reconcile's record. Copying, printing or comparing a watched value reads all of its fields."""

    def __init__(self) -> None:
        self.fields: set[str] = set()

    def watch(self, value: T, fields: tuple[str, ...]) -> T:
        """Return a copy of a dataclass instance that reports any use of these fields."""
        cls: type = type(value)
        watched: Any = object.__new__(_watched_class(cls, fields))
        object.__getattribute__(watched, "__dict__").update(vars(value))
        object.__setattr__(watched, "_inspection", self)
        return cast("T", watched)


@cache
def _watched_class(base: type, fields: tuple[str, ...]) -> type:
    def get_attribute(self: Any, name: str) -> Any:
        if name == "__class__":  # so that it equals a plain instance, and `dataclasses.replace` returns one
            return base
        if name in fields or name == "__dict__":
            object.__getattribute__(self, "_inspection").fields.update([name] if name in fields else fields)
        return object.__getattribute__(self, name)

    def reduce(self: Any, _protocol: int) -> tuple[type, tuple[Any, ...]]:
        return base, tuple(vars(self).values())

    namespace = {"__slots__": ("_inspection",), "__getattribute__": get_attribute, "__reduce_ex__": reduce}
    return type(base.__name__, (base,), namespace)
