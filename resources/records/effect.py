"""Effects: intended actions outside of the store, their records, and the answers of drivers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.names import Ref

EffectState = Literal["pending", "applied", "rejected", "indeterminate"]
FINAL: frozenset[str] = frozenset({"applied", "rejected"})
CANCELLED = "cancelled"
"""The code of an effect that was cancelled before it was applied."""
STOPPED_FIRST = "JOB_REJECTED_CANCELLED"
"""The code of a start that reached its node after the stop."""
INVALID_SPEC = "JOB_REJECTED_INVALID_SPEC"
"""The code of a start that every node would reject."""
NO_PROGRAM = "JOB_REJECTED_NO_PROGRAM"
"""The code of a start for which this node lacks the program, or a file or folder that it needs."""
NO_IMAGE = "JOB_REJECTED_NO_IMAGE"
"""The code of a start for which this node cannot get the image."""
NOT_SHARED = "JOB_REJECTED_NOT_SHARED"
"""The code of a start for which the agent does not share a folder of this node."""
NO_RUNTIME = "JOB_REJECTED_NO_RUNTIME"
"""The code of a start for which this node has no container engine."""
UNSUPPORTED = "UNSUPPORTED"
"""The code of an effect that its driver or its agent cannot carry out."""
LACKING = (NO_PROGRAM, NO_IMAGE, NOT_SHARED)
"""Codes of starts for which this node lacks something that others may have."""
EFFECTS_FINALIZER = "rmctl/effects"
"""Kept on the owner while one of its effects is pending or indeterminate."""


@dataclass(frozen=True)
class Effect:
    """An action that a decision orders once.

    Equal keys of one resource mean the same action. `target` is the node or object that it acts on.
    """

    kind: str
    key: str
    provider: str
    request: Document
    target: str = ""

    @property
    def fingerprint(self) -> str:
        return fingerprint({"kind": self.kind, "request": self.request, "target": self.target})


@dataclass(frozen=True)
class EffectRecord:
    """The ledger row of an effect. Identity is (uid of the owner, key). Instants are unix seconds."""

    uid: str
    key: str
    owner: Ref
    kind: str
    provider: str
    target: str
    generation: int
    fingerprint: str
    request: Document
    state: EffectState
    attempts: int
    created_at: float
    external_ref: str | None = None
    error: str | None = None
    code: str | None = None
    started_at: float | None = None
    completed_at: float | None = None
    available_at: float = 0.0
    cancelled: bool = False
    """Whether the effect was cancelled: it is not applied again, and only observed if it was tried."""

    @property
    def final(self) -> bool:
        return self.state in FINAL

    @property
    def id(self) -> str:
        """Unique in the store and stable: what a provider gets as its token."""
        return f"{self.uid}:{self.key}"

    @property
    def whole(self) -> bool:
        """Whether the record is intact, by its fingerprint."""
        return self.fingerprint == Effect(self.kind, self.key, self.provider, self.request, self.target).fingerprint

    @property
    def words(self) -> str:
        """A short description for people."""
        return f"{self.kind} {self.key} on {self.target}" if self.target else f"{self.kind} {self.key}"


@dataclass(frozen=True)
class Applied:
    """It happened; `ref` is the provider's id."""

    ref: str
    detail: Document = field(default_factory=dict)


@dataclass(frozen=True)
class Rejected:
    """It did not happen and will not."""

    error: str
    code: str = ""


@dataclass(frozen=True)
class Deferred:
    """It certainly did not happen; ask again after `retry_after` seconds. `code` is set if an attempt has failed."""

    reason: str
    retry_after: float
    code: str = ""


@dataclass(frozen=True)
class Unknown:
    """It may or may not have happened. `code` replaces that of an earlier answer, if it is set."""

    reason: str
    code: str = ""


@dataclass(frozen=True)
class Absent:
    """It was searched for and certainly does not exist."""


Answer = Applied | Rejected | Deferred | Unknown
Observation = Applied | Rejected | Absent | Unknown
"""`Rejected`: it has not happened, and never can."""
