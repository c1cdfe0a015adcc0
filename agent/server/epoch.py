"""Stores the latest database epoch that this agent has seen.

Each restore increments the epoch.
"""

from __future__ import annotations

from pathlib import Path

import structlog

from rmctl.agent.shim.files import read_json, replace_json
from rmctl.api.proto import agent_pb2 as wire

log = structlog.get_logger()


class EpochFile:
    """The stored epoch. The file is reread for every connection, so deleting it takes effect without a restart."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._unsaved: wire.Epoch | None = None

    def get(self) -> wire.Epoch:
        """Return the epoch, which is empty if the agent has not seen one."""
        return self._read() if self._unsaved is None else self._unsaved

    def announce(self, epoch: wire.Epoch) -> None:
        """Use the epoch without saving it, so that a restarted agent is notified of the restore again."""
        self._unsaved = epoch

    def save(self, epoch: wire.Epoch) -> None:
        try:
            if epoch != self._read():
                replace_json(self._path, {"store": epoch.store_id, "number": epoch.number})
        except OSError as error:
            log.warning("cannot save the server's epoch; retrying at the next connection", error=str(error))
            self._unsaved = epoch
        else:
            self._unsaved = None

    def _read(self) -> wire.Epoch:
        match read_json(self._path):
            case {"store": str(store), "number": int(number)} if 0 <= number < 2**64:
                return wire.Epoch(store_id=store, number=number)
        return wire.Epoch()
