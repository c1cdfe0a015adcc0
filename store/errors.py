"""Exceptions raised by the store."""

from __future__ import annotations

from pathlib import Path

from rmctl.resources.canonical_json import Document, first_difference
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.quantities import MIB


class StoreError(Exception):
    """Base class for all store errors."""


class NotFound(StoreError):
    def __init__(self, ref: Ref, waiting: Ref | None = None) -> None:
        """`waiting` is the job's bundle, if that bundle is still queued in a large apply."""
        super().__init__(f"{ref} not found")
        self.waiting = waiting
        self.ref = ref


class AlreadyExists(StoreError):
    def __init__(self, ref: Ref) -> None:
        super().__init__(f"{ref} already exists")
        self.ref = ref


class Conflict(StoreError):
    """The resource has changed since it was read. Read it again and retry."""

    def __init__(self, ref: Ref, expected: int, actual: int) -> None:
        super().__init__(
            f"{ref} has changed since you read it (have {expected}, now {actual}): read it again and retry"
        )
        self.ref = ref
        self.expected = expected
        self.actual = actual


class SlotTaken(Conflict):
    """Another job started moving after this job was read. Read it again and retry."""

    def __init__(self, job: Ref, reason: str) -> None:
        StoreError.__init__(self, f"{job} cannot move yet: {reason}")
        self.ref = job


class BeingDeleted(StoreError):
    def __init__(self, ref: Ref, since: float) -> None:
        super().__init__(
            f"{ref} is being deleted (since {rfc3339(float(int(since)))}): wait for the deletion to finish"
        )
        self.ref = ref
        self.since = since


class ClaimLost(StoreError):
    """The lease has expired or another worker holds the claim, so the result must be discarded."""

    def __init__(self, claimed: object) -> None:
        super().__init__(f"the claim on {claimed} has expired or was taken over")


class EffectMismatch(StoreError):
    """An effect or workflow run key was reused for a different request."""

    def __init__(self, key: str, stored: Document, requested: Document) -> None:
        """The message names the first field that differs, but omits its values, which may be secret."""
        field = first_difference(stored, requested)
        super().__init__(f"{key} is already recorded with a different {field}: use a new key")
        self.key = key


class InsufficientCapacity(StoreError):
    """The allocation does not fit on the node, or the node does not accept it."""

    def __init__(self, node: str, reason: str) -> None:
        super().__init__(reason)
        self.node = node
        self.reason = reason


class TooLarge(StoreError):
    def __init__(self, what: str, size: int, limit: int) -> None:
        super().__init__(f"{what} is {size} bytes, limit is {limit}" + (" (1 MiB)" if limit == MIB else ""))
        self.what = what
        self.size = size
        self.limit = limit


class ReadOnly(StoreError):
    def __init__(self) -> None:
        super().__init__("this transaction is read-only")


class WriteInsideWrite(StoreError):
    def __init__(self) -> None:
        super().__init__("a write was started inside another write")


class Corrupt(StoreError):
    def __init__(self, ref: Ref) -> None:
        super().__init__(f"{ref}: stored row does not match its checksum")
        self.ref = ref


class Refused(StoreError):
    """The data directory is unusable: locked, on a network file system, damaged, or written by a newer release."""


class Owned(Refused):
    """Another server or command is using the data directory."""


class DatabaseExists(Refused):
    """A restore would overwrite a database."""

    def __init__(self, location: object) -> None:
        super().__init__(f"{location} already holds a database")


class Newer(Refused):
    """The database was written by a newer release."""

    def __init__(self, schema: str, known: str, backup: Path | None = None) -> None:
        instead = f", or restore {backup}, which was taken before the upgrade" if backup else ""
        super().__init__(
            f"the database has schema {schema}, but this release only supports up to {known}: "
            f"use a newer rmctl{instead}"
        )
        self.schema = schema
        self.known = known


class Failed(StoreError):
    """The database failed to write. Nothing was stored, and a retry may succeed."""


class Full(Failed):
    def __init__(self) -> None:
        super().__init__("disk full: nothing can be written until space is freed")


class OutOfStep(Failed):
    """This server can no longer follow the other servers' commits, and must restart."""


class OutcomeUnknown(StoreError):
    """The caller has stopped waiting for a write that the database has neither confirmed nor rejected."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"{cause}; the write may have been stored, so check before retrying")


class StreamMoved(StoreError):
    def __init__(self, node: str) -> None:
        super().__init__(f"{node} has a newer connection, or its server was declared lost: reconnect")


class TransactionLost(StoreError):
    """The database aborted the whole transaction, so none of it was stored."""


class RetryTransaction(TransactionLost):
    """A failure cannot be rolled back in isolation, so the writer reruns the transaction without deferring writes."""


class RehearsalOutdated(Exception):
    """Too much has changed since a write was rehearsed. Nothing is stored, and the write is rehearsed again."""
