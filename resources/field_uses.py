"""Declares, next to each field of a job, when a change takes effect and what an undo does with it.

Run fingerprints, start requests, rollouts, undos and the reference all select their fields by these declarations.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, ClassVar, Literal

from rmctl.resources.model import Frozen

Change = Literal["restart", "mayRestart", "nextStart", "live", "request"]
"""`restart`: the field is part of the run fingerprint. `mayRestart`: a change begins a rollout, but what the field
expands to decides whether a job restarts. `nextStart`: a running instance is unaffected. `live`: a change applies to
a running instance. `request`: a later time asks for a one-time action."""
Undo = Literal["revert", "keep", "keepInRollout", "merge", "derived"]
"""`keep`: every undo leaves the current value. `keepInRollout`: only the undo of an unfinished rollout does, even if
the field was changed together with the version that failed. `merge`: such an undo keeps the items that were added.
`derived`: the field is not written in a manifest."""


@dataclass(frozen=True)
class Use:
    change: Change
    undo: Undo
    _: KW_ONLY
    to_agent: bool = False
    """Whether the field is part of the stored start request, from which the agent's message is built."""
    copied: bool = True
    """False for an entry's field that the expansion translates, instead of copying it to the job as written."""
    runtime: bool = False
    """True for a job's field that the controllers or a request set, whatever its entry says."""


class Declared(Frozen):
    """A model whose every field has a `Use` in its annotation. Defining a subclass raises TypeError otherwise.

    A field without one takes it from the field of the same name in a base class, or in a model listed in `mirrors`.
    """

    mirrors: ClassVar[tuple[type[Declared], ...]] = ()
    uses: ClassVar[Mapping[str, Use]] = {}
    """By attribute name."""

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        super().__pydantic_init_subclass__(**kwargs)
        sources = [*(base for base in cls.__bases__ if issubclass(base, Declared)), *cls.mirrors]
        uses = {}
        for name, field in cls.model_fields.items():
            candidates = [item for item in field.metadata if isinstance(item, Use)]
            candidates += [source.uses[name] for source in sources if name in source.uses]
            if not candidates:
                raise TypeError(
                    f"{cls.__name__}.{name} does not say when a change takes effect and what an undo does with it; "
                    'annotate it, as in Annotated[Bool, Use("live", "revert")]'
                )
            uses[name] = candidates[0]
        cls.uses = uses

    @classmethod
    def attributes_where(cls, matches: Callable[[Use], bool]) -> set[str]:
        """Return the attribute names of the matching fields, as `model_dump` takes them."""
        return {name for name, use in cls.uses.items() if matches(use)}

    @classmethod
    def keys_where(cls, matches: Callable[[Use], bool]) -> frozenset[str]:
        """Return the names that the matching fields have in a document."""
        return frozenset(cls.model_fields[name].alias or name for name in cls.attributes_where(matches))
