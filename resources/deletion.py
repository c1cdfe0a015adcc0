"""Status messages for resources that are being deleted, and the size limit of a batch deletion."""

from __future__ import annotations

from collections.abc import Sequence

MAX_DELETIONS_PER_REQUEST = 1000
DELETING_PREFIX = "is being deleted"


def progress(detail: str = "") -> str:
    """Return the Ready message for a resource that is being deleted."""
    return f"{DELETING_PREFIX}: {detail}" if detail else DELETING_PREFIX


def clause(since: str, message: str, finalizers: Sequence[str]) -> str:
    """Describe a deletion: when it started, the controller's Ready message, and the remaining finalizers."""
    detail = message.removeprefix(DELETING_PREFIX).lstrip(": ")
    pending = f"waiting for {', '.join(finalizers)}" if finalizers else ""
    details = "; ".join(filter(None, (detail, pending)))
    return f"{DELETING_PREFIX} (since {since})" + (f": {details}" if details else "")
