"""Secret files, and the key from which join tokens are derived."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

from rmctl.store.auth.secrets import SecretFiles

CALLERS = 8


def test_concurrent_callers_and_a_restarted_server_derive_the_same_secret(tmp_path: Path) -> None:
    """Otherwise instances that are launched concurrently would get join tokens that the server rejects."""
    numbers, ready = itertools.count(), Barrier(CALLERS)
    files = SecretFiles(tmp_path / "secrets", lambda: f"token-{next(numbers)}")

    def derive(_caller: int) -> str:
        ready.wait()
        return files.derive("effect")

    with ThreadPoolExecutor(CALLERS) as callers:
        derived = set(callers.map(derive, range(CALLERS)))
    assert derived == {SecretFiles(tmp_path / "secrets", str).derive("effect")}
