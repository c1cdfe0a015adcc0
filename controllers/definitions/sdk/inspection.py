"""Records which fields of its children a reconcile looks at, for `derive_ready` and to fetch them on first use."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar, cast

from rmctl.resources.canonical_json import Document

T = TypeVar("T")


class Inspection:
    """One reconcile's record. Copying, printing or comparing a watched value reads all of its fields."""

    def __init__(self, *, derive_ready: bool) -> None:
        self.derive_ready = derive_ready
        self.fields: set[str] = set()
        self._watched: list[weakref.ref[Any]] = []

    def watch(
        self, cls: type[T], values: Document, fields: tuple[str, ...], load: Callable[[], Document] | None = None
    ) -> T:
        """Return a dataclass instance that reports any use of these fields. `load` supplies them at their first use."""
        watched: Any = object.__new__(_watched_class(cast("type", cls), fields))
        object.__getattribute__(watched, "__dict__").update(values)
        object.__setattr__(watched, "_load", load)
        object.__setattr__(watched, "_inspection", self)
        self._watched.append(weakref.ref(watched))
        return cast("T", watched)

    def load_retained(self) -> None:
        """Load the values that the definition still refers to, because it may use them after the reconcile."""
        for reference in self._watched:
            if (watched := reference()) is not None:
                _load_fields(watched)


def _load_fields(watched: object) -> None:
    if (load := object.__getattribute__(watched, "_load")) is not None:
        object.__getattribute__(watched, "__dict__").update(load())
        object.__setattr__(watched, "_load", None)


@cache
def _watched_class(base: type, fields: tuple[str, ...]) -> type:
    def get_attribute(self: Any, name: str) -> Any:
        if name == "__class__":  # so that it equals a plain instance, and `dataclasses.replace` returns one
            return base
        if name in fields or name == "__dict__":
            object.__getattribute__(self, "_inspection").fields.update([name] if name in fields else fields)
            _load_fields(self)
        return object.__getattribute__(self, name)

    def reduce(self: Any, _protocol: int) -> tuple[type, tuple[Any, ...]]:
        return base, tuple(getattr(self, name) for name in self.__dataclass_fields__)

    namespace = {"__slots__": ("_inspection", "_load"), "__getattribute__": get_attribute, "__reduce_ex__": reduce}
    return type(base.__name__, (base,), namespace)
