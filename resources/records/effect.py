"""Effects: intended actions outside the store, their ledger records, and the results that drivers return."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.names import Ref

EffectState = Literal["pending", "applied", "rejected", "indeterminate"]
FINAL: frozenset[str] = frozenset({"applied", "rejected"})
CANCELLED = "cancelled"
"""The error code for an effect that was cancelled before it was applied."""
STOPPED_FIRST = "JOB_REJECTED_CANCELLED"
"""The start command reached the node after the corresponding stop command."""
INVALID_SPEC = "JOB_REJECTED_INVALID_SPEC"
"""The spec is invalid, so every node would reject the start."""
NO_CAPACITY = "JOB_REJECTED_NO_CAPACITY"
"""The node has too little free capacity for the job."""
NO_PROGRAM = "JOB_REJECTED_NO_PROGRAM"
"""The node is missing the program, or a file or directory that the job needs."""
NO_IMAGE = "JOB_REJECTED_NO_IMAGE"
"""The node cannot pull the image."""
PULL_REFUSED = "PULL_REFUSED"
"""A pull keeps failing until an operator intervenes."""
PROBE_FAILED = "PROBE_FAILED"
"""A changed probe fails on an instance whose old probe passes."""
PROBE_INCONCLUSIVE = "PROBE_INCONCLUSIVE"
"""A changed probe could not be judged."""
DISK_FULL = "DISK_FULL"
"""The command is retried, because the node has no disk space left."""
NOT_SHARED = "JOB_REJECTED_NOT_SHARED"
"""The job mounts a host directory that the agent does not share."""
NO_PATH = "JOB_REJECTED_NO_PATH"
"""One of the job's `requiredPaths` is unavailable on the node."""
NO_ACCOUNT = "JOB_REJECTED_NO_ACCOUNT"
"""The job's owner has no account on the node that may run jobs. The error names the node."""
NO_RUNTIME = "JOB_REJECTED_NO_RUNTIME"
"""The node has no container engine."""
NOT_ALLOWED = "JOB_REJECTED_NOT_ALLOWED"
"""The job needs a permission that the agent does not grant."""
UNSUPPORTED = "UNSUPPORTED"
"""The driver or agent does not support the effect."""
AGENT_TOO_OLD = "AGENT_TOO_OLD"
"""The command is waiting for its node's agent to be upgraded."""
NOT_CONNECTED = "HANDOVER_NOT_CONNECTED"
"""The job cannot hand over its output, because it has never connected to its socket."""
NODE_SPECIFIC_ERRORS = (NO_PROGRAM, NO_IMAGE, NOT_SHARED, NO_PATH, NO_ACCOUNT)
"""Start errors caused by something that is missing on this node but may exist on others."""
EFFECTS_FINALIZER = "rmctl/effects"
"""Delays the owner's deletion while any of its effects is pending or indeterminate."""


@dataclass(frozen=True)
class Effect:
    """An action that a decision requests exactly once.

    Within one resource, equal keys identify the same action. `target` is the node or object that it acts on.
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
    """An effect's ledger row, identified by (owner uid, key). Times are in Unix seconds."""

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
    """Whether the effect was cancelled. It is not attempted again, but an earlier attempt's outcome is still checked.
    """

    @property
    def final(self) -> bool:
        return self.state in FINAL

    @property
    def id(self) -> str:
        """A stable, store-wide unique id, which is sent to providers as the idempotency token."""
        return f"{self.uid}:{self.key}"

    @property
    def is_intact(self) -> bool:
        """Whether the record still matches its fingerprint."""
        return self.fingerprint == Effect(self.kind, self.key, self.provider, self.request, self.target).fingerprint

    @property
    def description(self) -> str:
        """A short human-readable description."""
        return f"{self.kind} {self.key} on {self.target}" if self.target else f"{self.kind} {self.key}"


@dataclass(frozen=True)
class Applied:
    """The effect was applied. `ref` is the provider's id for the result."""

    ref: str
    detail: Document = field(default_factory=dict)


@dataclass(frozen=True)
class Rejected:
    """The effect was not applied, and never will be."""

    error: str
    code: str = ""


@dataclass(frozen=True)
class Deferred:
    """The effect was definitely not applied; retry after `retry_after` seconds. `code` is set if an attempt failed."""

    reason: str
    retry_after: float
    code: str = ""


@dataclass(frozen=True)
class Unknown:
    """The effect may or may not have been applied. If set, `code` replaces the code of any earlier result."""

    reason: str
    code: str = ""


@dataclass(frozen=True)
class Absent:
    """A lookup confirmed that the effect's result does not exist."""


ApplyResult = Applied | Rejected | Deferred | Unknown
Observation = Applied | Rejected | Absent | Unknown
"""The result of observing an effect. `Rejected` means that it was not applied and never can be."""
