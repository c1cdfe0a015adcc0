"""The fields shared by resources of all kinds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Annotated, Any, ClassVar, Generic, TypeVar

from pydantic import Field

from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition
from rmctl.resources.model import BrokenRule, Frozen, merged_by
from rmctl.resources.names import Ref, display_ref

KEY_ANNOTATION = "rmctl/key"
"""The annotation that stores a resource's key if the key cannot be used as its name."""
USER_ANNOTATION = "rmctl/user"
"""The annotation that stores the name of the user who created a bundle. Only the server writes it."""
METADATA_ANNOTATIONS = {KEY_ANNOTATION: "key", USER_ANNOTATION: "user"}
"""The stored annotations that the API presents as fields of `metadata`."""


class Spec(Frozen):
    """A resource's desired state."""

    refused_fields: ClassVar[Mapping[str, str]] = {}
    """Maps unsupported fields (in lower case), including other tools' names for them, to an error with a hint."""
    renamed_fields: ClassVar[Mapping[str, str]] = {}
    """Accepted aliases for fields. The fields are always stored and shown under their canonical names."""

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:  # noqa: ARG003  most kinds have none
        """Check cross-field rules. The document may have any shape, since field errors are reported separately."""
        return ()


class Status(Frozen):
    """A resource's most recently observed state."""

    observed_generation: int = 0
    """The `metadata.generation` that the controller last reconciled. If it lags behind, the status is out of date."""
    conditions: Annotated[tuple[Condition, ...], Field(json_schema_extra=merged_by("type"))] = ()
    """The resource's conditions. Every kind reports `Ready`."""

    @property
    def oldest_generation_in_use(self) -> int:
        """The generation that an unfinished change is replacing, or else the observed one."""
        return self.observed_generation

    def is_bystander(self, generation: int) -> bool:  # noqa: ARG002
        """Return True if the resource is failing because of a change other than this generation."""
        return False


class Unchanged(Enum):
    """A sentinel that leaves the stored status unchanged."""

    STATUS = "kept"


S = TypeVar("S", bound=Spec)
T = TypeVar("T", bound=Status)


@dataclass(frozen=True)
class ManagedResource(Generic[S, T]):
    """A snapshot of a stored resource.

    `document` is the spec as applied, without defaults, and `spec` is the parsed spec with defaults. Times are in
    Unix seconds.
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
    """The uid of the owning resource."""
    created_at: float = 0.0
    deletion_timestamp: float | None = None
    texts: Any = field(default=None, compare=False, repr=False)
    """The raw stored JSON, for internal use by the store."""

    @property
    def name(self) -> str:
        return self.ref.name

    @property
    def key(self) -> str:
        """The resource's key if its name was derived from one, and otherwise its name."""
        return self.annotations.get(KEY_ANNOTATION, self.ref.name)

    @property
    def display_ref(self) -> str:
        """`KIND/KEY`, as messages show it and commands accept it."""
        return display_ref(self.ref.kind, self.key)

    @property
    def user(self) -> str | None:
        """The user who created the bundle, or None if that was not recorded."""
        return self.annotations.get(USER_ANNOTATION)

    @property
    def project(self) -> str:
        return self.ref.project

    @property
    def deleting(self) -> bool:
        return self.deletion_timestamp is not None

    @property
    def generation_name(self) -> str:
        """How messages refer to the current spec."""
        return f"generation {self.generation}"
