"""Development sessions, which run a definition's reconciles in its author's terminal instead of a runner."""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from rmctl.controllers.definitions.files.loading import InvalidDefinition, load
from rmctl.controllers.definitions.ipc.channel import MAX_SERVER_LINE_BYTES, ConnectionClosed, MessageChannel
from rmctl.controllers.definitions.ipc.masking import MaskedChannel, SecretMask
from rmctl.controllers.definitions.runner.execution import reconcile, resolve, schema
from rmctl.controllers.definitions.sdk.context import Cancellation, TimeSource
from rmctl.resources.canonical_json import Document

DEADLINE_SECONDS = 86_400.0
"""Long enough to allow for pausing in a debugger."""
CONNECT_SECONDS = 5.0


class DevRunner:
    """The server's end of a development session, used for a single reconcile.

    `pid` is the PID of the process in the terminal. The environment and the mask are the same as for a
    runner. Raises OSError or ConnectionClosed if the terminal has been closed.
    """

    deadline = DEADLINE_SECONDS
    runs_batches = False

    def __init__(self, path: Path, environment: Mapping[str, str], mask: SecretMask) -> None:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(CONNECT_SECONDS)
            connection.connect(str(path))
        except OSError:
            connection.close()
            raise
        self.pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        self.channel = MaskedChannel(connection, mask)
        self.channel.send({"do": "see", "environment": dict(environment)})

    def exit_description(self) -> str:
        return "the terminal running this reconcile was closed"

    def location_suffix(self) -> str:
        return ""

    def stop(self, *, now: bool = False) -> None:  # noqa: ARG002  there is no process to kill
        self.channel.close()


def serve(
    connection: socket.socket,
    path: Path,
    clock: TimeSource,
    report: Callable[[Document, Document], None],
    set_environment: Callable[[Mapping[str, str]], None],
) -> None:
    """Serve one connection's requests in the author's process, reloading the file for each request.

    `report` is called with each request and its response, and `set_environment` with the definition's environment.
    """
    channel = MessageChannel(connection, max_bytes=MAX_SERVER_LINE_BYTES)
    request_lock = threading.Lock()  # concurrent tasks must not receive each other's responses

    def ask(message: Document) -> Document:
        with request_lock:
            channel.send({"ask": message})
            response = channel.receive()
        assert response is not None
        return response

    try:
        while (message := channel.receive()) is not None:
            if message.get("do") == "see":
                set_environment(message["environment"])
                continue
            response = _execute(path, message, ask, clock)
            report(message, response)
            channel.send(response)
    except ConnectionClosed:
        return
    finally:
        channel.close()


def _execute(path: Path, message: Document, ask: Any, clock: TimeSource) -> Document:
    try:
        definition = load(path)
    except InvalidDefinition as error:
        problem = {"path": "", "message": str(error), "hint": "", "unknown": False}
        return {"failed": str(error), "proposals": [{"errors": [problem]}]}
    if message.get("do") == "resolve":
        return resolve(definition, message["specs"])
    if message.get("do") == "schema":
        return schema(definition)
    return reconcile(definition, message, ask, clock, Cancellation())
