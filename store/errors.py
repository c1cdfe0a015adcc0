"""Errors of the store, each named for what happened."""

from __future__ import annotations

from pathlib import Path

from rmctl.resources.canonical_json import Document, first_difference
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref


class StoreError(Exception):
    """Base class of all errors of the store."""


class NotFound(StoreError):
    def __init__(self, ref: Ref, waiting: Ref | None = None) -> None:
        """`waiting` is the bundle of a job, if it waits for its turn in a large apply."""
        super().__init__(f"{ref} not found")
        self.waiting = waiting
        self.ref = ref


class AlreadyExists(StoreError):
    def __init__(self, ref: Ref) -> None:
        super().__init__(f"{ref} already exists")
        self.ref = ref


class Conflict(StoreError):
    """The resource has changed since it was read. Read it again and decide again."""

    def __init__(self, ref: Ref, expected: int, found: int) -> None:
        super().__init__(f"{ref} has changed since you read it (have {expected}, now {found}): read it again and retry")
        self.ref = ref
        self.expected = expected
        self.found = found


class SlotTaken(Conflict):
    """Another job began to move since this one was read. Read it again and decide again."""

    def __init__(self, job: Ref, reason: str) -> None:
        StoreError.__init__(self, f"{job} cannot move yet: {reason}")
        self.ref = job


class BeingDeleted(StoreError):
    def __init__(self, ref: Ref, since: float) -> None:
        super().__init__(f"{ref} is being deleted since {rfc3339(float(int(since)))}: wait until it is gone")
        self.ref = ref
        self.since = since


class ClaimLost(StoreError):
    """The lease has expired, or another worker has the claim: nothing of this pass may be written."""

    def __init__(self, claimed: object) -> None:
        super().__init__(f"the claim on {claimed} has expired or was taken over")


class EffectMismatch(StoreError):
    """The key of an effect, or of a workflow run, belongs to another request. Another request needs another key."""

    def __init__(self, key: str, stored: Document, asked: Document) -> None:
        """Names the first field that differs, but not its values, which may be secret."""
        field = first_difference(stored, asked)
        super().__init__(f"{key} is already recorded with another {field}: use another key")
        self.key = key


class InsufficientCapacity(StoreError):
    """The node has no room for the claim, or does not accept it."""

    def __init__(self, node: str, reason: str) -> None:
        super().__init__(reason)
        self.node = node
        self.reason = reason


MIB = 1024 * 1024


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
    """The data folder cannot be used: in use, on a network file system, damaged, or written by a newer program."""


class Owned(Refused):
    """Another server or command is using the data folder."""


class Newer(Refused):
    """A newer program has written the database."""

    def __init__(self, found: str, known: str, backup: Path | None = None) -> None:
        instead = f", or restore {backup}, made before the upgrade" if backup else ""
        super().__init__(
            f"the database has schema {found}, this program knows up to {known}: use the newer rmctl{instead}"
        )
        self.found = found
        self.known = known


class Failed(StoreError):
    """The database could not write. Nothing is stored, and the same write may succeed later."""


class Full(Failed):
    def __init__(self) -> None:
        super().__init__("disk full: nothing can be written until space is freed")


class OutOfStep(Failed):
    """This server cannot follow the commits of the others any more, and has to start again."""


class OutcomeUnknown(StoreError):
    """The caller has stopped waiting for a write that the database has neither confirmed nor refused."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"{cause}; the write may have been stored, so check before you repeat it")


class StreamMoved(StoreError):
    def __init__(self, node: str) -> None:
        super().__init__(f"{node} has a newer connection, or its server was taken for lost: connect again")


class TransactionLost(StoreError):
    """The database gave up the whole transaction: nothing of it is stored."""


class RunAgain(TransactionLost):
    """A failure cannot be undone alone: the writer runs the transaction again, statement by statement."""


class RehearsalOutdated(Exception):
    """Too much has changed since a write was rehearsed. Nothing is stored, and the write is rehearsed again."""
