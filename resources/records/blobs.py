"""The names and limits of blobs, shared by the client, the server and the agent."""

from __future__ import annotations

import re

MIB = 1024 * 1024
MAX_UNPACKED_BYTES = 1024 * MIB
MAX_ENTRIES = 50_000
DEFAULT_MAX_MIB = 100
DEFAULT_TOTAL_MIB = 2048
ROOT = "."
"""In `files`, the job directory. In an archive, the directory or file that was sent."""
BLOB_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
LIMIT_HEADER = "Rmctl-Blob-Limit"
"""The response header that holds the server's limit for one gzipped blob, in bytes."""
PENDING_HEADER = "Rmctl-Pending-Blobs"
"""The request header that lists digest prefixes, separated by commas, of the blobs that a dry run may assume."""
ANY_DIGEST = "sha256:"


def blob_digest(hexdigest: str) -> str:
    return f"sha256:{hexdigest}"


def short_digest(digest: str) -> str:
    return digest[: len("sha256:") + 12]


def whole_mib(size: int) -> str:
    """Format a size in MiB, rounding up."""
    return f"{-(-size // MIB)} MiB"
