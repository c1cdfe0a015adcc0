"""Closes a route's WebSockets and event streams while it is holding requests, so that its old instance can exit."""

from __future__ import annotations

from pathlib import Path

from rmctl.agent.edge.sessions import close_sessions, list_sessions
from rmctl.agent.shim.files import read_json
from rmctl.resources.records.proxies import HELD_BACKENDS


class HeldStreams:
    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}

    def close_drained(self, directory: Path, now: float) -> None:
        """Close the streams of each held route whose other requests have finished, or have had their time."""
        held: dict[str, float] = read_json(directory / HELD_BACKENDS) or {}
        self._deadlines = {backend: self._deadlines.get(backend, now + seconds) for backend, seconds in held.items()}
        if not held:
            return
        # The newest worker may already be serving the new instance.
        sessions = [each for each in list_sessions(directory, only_old_workers=True) or () if each.has_job]
        busy = {each.backend for each in sessions if not each.is_stream}
        drained = {backend for backend, deadline in self._deadlines.items() if backend not in busy or now >= deadline}
        close_sessions(directory, (each for each in sessions if each.is_stream and each.backend in drained))
