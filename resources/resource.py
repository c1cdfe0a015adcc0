"""The fields that resources of all kinds share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Annotated, Any, ClassVar, Generic, TypeVar

from pydantic import Field

from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition
from rmctl.resources.model import BrokenRule, Frozen, merged_by
from rmctl.resources.names import Ref

KEY_ANNOTATION = "rmctl/key"
"""The annotation that keeps a key which cannot be a name."""


class Spec(Frozen):
    """The desired state, as callers apply it."""

    refused_fields: ClassVar[Mapping[str, str]] = {}
    """Fields that do not work, in lower case, and the names that other tools have for them, with the way out."""
    renamed_fields: ClassVar[Mapping[str, str]] = {}
    """Other names under which fields are accepted. They are stored and shown by their own."""

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:  # noqa: ARG003  most kinds have none
        """Broken rules between fields. The document may have any shape: errors of single fields are found apart."""
        return ()


class Status(Frozen):
    """The state that the controller observed last."""

    observed_generation: int = 0
    """The `metadata.generation` that the controller last reconciled. The status is out of date while this is lower."""
    conditions: Annotated[tuple[Condition, ...], Field(json_schema_extra=merged_by("type"))] = ()
    """The resource's conditions. Every kind reports `Ready`."""


class Kept(Enum):
    """Stands for a status that is left as it is stored."""

    STATUS = "kept"


S = TypeVar("S", bound=Spec)
T = TypeVar("T", bound=Status)


@dataclass(frozen=True)
class Resource(Generic[S, T]):
    """A durable record of one requested outcome, as it was read.

    `document` is the spec as it was asked for, without defaults; `spec` is the same with defaults. Instants are unix
    seconds.
    """

    ref: Ref
    uid: str
    generation: int
    resource_version: int
    spec: S
    status: T
    document: Document = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    finalizers: tuple[str, ...] = ()
    owner: str | None = None
    """uid of the owning resource"""
    created_at: float = 0.0
    deletion_timestamp: float | None = None
    texts: Any = field(default=None, compare=False, repr=False)
    """The stored texts, for the store's own use."""

    @property
    def name(self) -> str:
        return self.ref.name

    @property
    def key(self) -> str:
        """The key, for resources whose name is only derived from it. Else the name."""
        return self.annotations.get(KEY_ANNOTATION, self.ref.name)

    @property
    def project(self) -> str:
        return self.ref.project

    @property
    def deleting(self) -> bool:
        return self.deletion_timestamp is not None
