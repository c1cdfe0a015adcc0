"""The description of a kind: its names, its models, and the schemas of defined kinds."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref, built_in_kind
from rmctl.resources.resource import Resource, Spec, Status

Propose = Callable[[Ref, Document], Document]
"""From a spec that is to be stored to the initial status of its resource. Raises Unresolved, Invalid, Undefined."""


class Unresolved(Exception):
    """The definition of a kind must check the spec first. `resolve` does that, outside of a transaction."""

    def __init__(self, ref: Ref, resolve: Callable[[], None]) -> None:
        super().__init__(f"{ref}: the definition has not been asked yet")
        self.ref = ref
        self.resolve = resolve


class Undefined(Exception):
    """A project has no usable definition file for a kind."""

    def __init__(self, ref: Ref, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.ref = ref
        self.hint = hint


class SourceChanged(Exception):
    """The definition file changed while it checked a spec."""

    def __init__(self, ref: Ref) -> None:
        super().__init__("source changed while the definition was asked")
        self.ref = ref


@dataclass(frozen=True)
class Group:
    """Makes each resource of a kind a group that is paused together with its members.

    A member names its group in the spec field that is called like the group's kind.
    """

    member_kinds: tuple[str, ...]
    """The members that are enqueued when the group is paused or resumed."""
    name_in: Callable[[str, Document], str]
    """The group of a member, given its kind and its stored spec, which has no defaults."""


@dataclass(frozen=True)
class Kind:
    """`short` are the abbreviations that `rmctl get` takes; `order` is where `get resources` lists it."""

    name: str
    plural: str
    resource: type[Resource[Any, Any]]
    spec: type[Spec]
    status: type[Status]
    short: tuple[str, ...] = ()
    namespaced: bool = True
    order: int = 100
    applied: bool = True
    """Whether people may apply it; a job belongs to its bundle."""
    propose: Propose | None = None
    """Of a kind that a file defines: the check of a spec, and the status that it starts with."""
    head_start_seconds: float = 0.0
    """The work queue serves its keys as if they had been ready for this much longer."""
    bulk_lane: bool = False
    """Whether the keys of a large apply wait in the queue's bulk lane, behind the work that is under way."""
    one_shot: bool = False
    """Whether it is an operation that runs once. Those have no history, and cannot be undone."""
    has_agent: bool = False
    """Whether an agent creates it on connecting. It is enqueued when its agent loses its server, and never restored."""
    unique_generations: bool = False
    """Whether its generations name things outside the database, so that a restored backup must not reuse them."""
    owner_of: Callable[[Ref], Ref] | None = None
    """Derives the owner from a name, which also works before the owner has created the resource."""
    references: Callable[[Ref, Document], Iterable[Ref]] | None = None
    """The resources that a stored spec refers to, for `store.referrers`. An empty project matches every project."""
    group: Group | None = None

    @classmethod
    def of(
        cls, name: str, resource: type[Resource[Any, Any]], spec: type[Spec], status: type[Status], **traits: Any
    ) -> Kind:
        """A built-in kind, with the names that `BUILT_IN_KINDS` gives it."""
        return cls(resource=resource, spec=spec, status=status, **built_in_kind(name)._asdict(), **traits)


@dataclass(frozen=True)
class Shape:
    """The JSON Schemas of a defined kind for spec and status. Equal digests mean equal schemas."""

    kind: str
    digest: str
    parts: Document = field(compare=False)
    description: str = field(default="", compare=False)
