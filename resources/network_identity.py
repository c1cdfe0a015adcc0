"""Tells whether two processes share a loopback interface."""

from __future__ import annotations

import hashlib
from pathlib import Path


def network_identity() -> bytes:
    """Return a digest of this boot and network namespace, or nothing on a system without them."""
    try:
        boot, namespace = Path("/proc/sys/kernel/random/boot_id").read_bytes(), Path("/proc/self/ns/net").readlink()
    except OSError:
        return b""
    return hashlib.sha256(boot + bytes(namespace)).digest()
