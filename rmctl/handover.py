"""Hands a job's output over to its replacement instance, with no gaps or duplicates.

from rmctl.handover import Handover

handover = Handover()
number = int(handover.start() or 1)
while True:
    print(number, flush=True)
    number += 1
    handover.checkpoint(number)
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time

TYPE_CHECKING = False  # avoids importing typing in every job that loads this module

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

RETRY_SECONDS = 0.2
__all__ = ["Handover"]


class Handover:
    """A job's connection to its agent. Use it only from the thread that produces the output.

    `path` is the agent's socket, and defaults to RM_JOB_SOCKET. If there is none, the job runs standalone, and `start`
    and `checkpoint` return immediately.
    """

    def __init__(self, path: str | None = None) -> None:
        self._path = os.environ.get("RM_JOB_SOCKET", "") if path is None else path
        self._socket: socket.socket | None = None
        self._buffer = b""
        self._retry_at = 0.0
        self._paused: dict[str, Any] | None = None

    def start(self, payload: str = "") -> str | None:
        """Block until this instance may produce output. Return the position to resume at, or None for the beginning.

        Finish all initialization before calling this, because the previous instance stops producing output here.
        `payload` is a string of up to 64 KiB that is passed to that instance.
        """
        position = None
        while self._path:
            line = self._wait()
            match line["type"]:
                case "start":
                    self._send({"type": "started"})
                    break
                case "takeOver":
                    self._send({"type": "ready", "payload": payload})
                case "apply":
                    position = str(line["position"])
                    self._send({"type": "applied"})
                case "pause":
                    self._paused = line  # handled by the first checkpoint, which knows the position
                    break
                case "error":
                    raise ValueError(line["message"])
        return position

    def checkpoint(self, position: str | int | Callable[[str], str]) -> None:
        """Mark a safe handover point between outputs. Returns immediately unless another instance is taking over.

        `position` is where the new instance should resume, as a string of up to 64 KiB. If it is a function, it is
        called with the new instance's payload, and only when the position is needed. If the new instance fails, this
        call returns and output continues. Otherwise the job is stopped during this call.
        """
        line, self._paused = self._paused or self._poll(), None
        paused = False
        while line is not None:
            match line["type"]:
                case "start":
                    self._send({"type": "started"})
                    paused = False
                case "pause":
                    text = position(str(line["payload"])) if callable(position) else str(position)
                    self._send({"type": "paused", "position": text})
                    paused = True
                case "error":
                    print(f"rmctl.handover: {line['message']}", file=sys.stderr, flush=True)
            line = self._wait() if paused else self._poll()

    def close(self) -> None:
        """Close the connection. The next call to another method reconnects."""
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def _wait(self) -> dict[str, Any]:
        """Block for the agent's next message, reconnecting if the agent has restarted."""
        while True:
            line = self._read(blocking=True)
            if line is not None:
                return line
            time.sleep(RETRY_SECONDS)

    def _poll(self) -> dict[str, Any] | None:
        """Return the agent's next message, or None if there is none yet."""
        if not self._path or (self._socket is None and time.monotonic() < self._retry_at):
            return None
        self._retry_at = time.monotonic() + RETRY_SECONDS
        return self._read(blocking=False)

    def _read(self, *, blocking: bool) -> dict[str, Any] | None:
        """Return the next message, or None if none has arrived or the agent is not listening."""
        try:
            if self._socket is None:
                self._buffer = b""
                self._socket = socket.socket(socket.AF_UNIX)
                self._socket.connect(self._path)
            self._socket.setblocking(blocking)
            while b"\n" not in self._buffer:
                data = self._socket.recv(65536)
                if not data:
                    raise ConnectionResetError
                self._buffer += data
        except BlockingIOError:
            return None
        except OSError:
            self.close()
            return None
        text, _, self._buffer = self._buffer.partition(b"\n")
        line: dict[str, Any] = json.loads(text)
        return line

    def _send(self, line: dict[str, str]) -> None:
        """Send a message. If the connection is lost, the agent repeats its request after the reconnect."""
        if self._socket is not None:
            try:
                self._socket.setblocking(True)
                self._socket.sendall(json.dumps(line).encode() + b"\n")
            except OSError:
                self.close()
