"""Kind descriptors: a kind's names and models, and the schemas of custom kinds."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref, built_in_kind
from rmctl.resources.resource import ManagedResource, Spec, Status

Propose = Callable[[Ref, Document], Document]
"""Validates a spec before it is stored, and returns the initial status. Raises Unresolved, Invalid or Undefined."""


class Unresolved(Exception):
    """The kind's definition must validate the spec first. Call `resolve` outside any transaction to do so."""

    def __init__(self, ref: Ref, resolve: Callable[[], None]) -> None:
        super().__init__(f"{ref}: the spec has not been validated by its definition yet")
        self.ref = ref
        self.resolve = resolve


class Undefined(Exception):
    """A project has no usable definition file for a kind."""

    def __init__(self, ref: Ref, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.ref = ref
        self.hint = hint


class SourceChanged(Exception):
    """The definition file changed while it was validating a spec."""

    def __init__(self, ref: Ref) -> None:
        super().__init__("the definition file changed during validation")
        self.ref = ref


@dataclass(frozen=True)
class Group:
    """Declares that each resource of a kind is a group, and that pausing it also pauses its members.

    A member refers to its group through the spec field named after the group's kind.
    """

    member_kinds: tuple[str, ...]
    """The member kinds to enqueue when the group is paused or resumed."""
    name_in: Callable[[str, Document], str]
    """Returns a member's group name, given its kind and its stored spec (without defaults)."""


@dataclass(frozen=True)
class Kind:
    """A resource kind. `short` lists its `rmctl get` abbreviations, and `order` is its position in `get resources`."""

    name: str
    plural: str
    resource: type[ManagedResource[Any, Any]]
    spec: type[Spec]
    status: type[Status]
    short: tuple[str, ...] = ()
    namespaced: bool = True
    order: int = 100
    applied: bool = True
    """Whether users may apply it. False for jobs, which are managed by their bundle."""
    propose: Propose | None = None
    """For a custom kind, the function that validates a spec and returns the initial status."""
    head_start_seconds: float = 0.0
    """A priority boost: the work queue treats this kind's keys as if they had become ready this many seconds earlier.
    """
    caches_list: bool = False
    """Whether the writer caches the list of all its resources, which suits a small kind that is listed often."""
    omits_final_revision: bool = False
    """Whether the status that drops the last finalizer appears only in the DELETED revision, which saves a write."""
    outlives_owner: bool = False
    """Whether its owner's deletion releases it, because only its own delete operation may remove its data."""
    one_shot: bool = False
    """Whether the resource is a one-time operation, which has no history and cannot be undone."""
    since: str = ""
    """The release that added a built-in kind."""
    has_agent: bool = False
    """Whether an agent creates the resource on connecting.

    Such a resource is enqueued when its agent loses its server, and is never restored.
    """
    unique_generations: bool = False
    """Whether generation numbers are used in external IDs, and therefore must not be reused after a restore.

    The status must then have the field `restored_generation`, which a restore sets to the new generation.
    """
    owner_of: Callable[[Ref], Ref] | None = None
    """Derives the owner from the resource's name, so it works even before the resource exists."""
    references: Callable[[Ref, Document], Iterable[Ref]] | None = None
    """Returns the resources that a stored spec refers to, for `store.referrers`. An empty project matches any."""
    group: Group | None = None

    @classmethod
    def of(
        cls, name: str, resource: type[ManagedResource[Any, Any]], spec: type[Spec], status: type[Status], **traits: Any
    ) -> Kind:
        """Create a built-in kind, taking its names from `BUILT_IN_KINDS`."""
        return cls(resource=resource, spec=spec, status=status, **built_in_kind(name)._asdict(), **traits)


@dataclass(frozen=True)
class KindSchema:
    """The JSON Schemas for a custom kind's spec and status. Equal digests imply equal schemas."""

    kind: str
    digest: str
    parts: Document = field(compare=False)
    description: str = field(default="", compare=False)
