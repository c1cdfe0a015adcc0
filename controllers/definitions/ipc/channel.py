"""The server-runner connection: newline-delimited JSON."""

from __future__ import annotations

import json
import os
import socket
import struct
from collections.abc import Callable
from typing import Any

from rmctl.resources.canonical_json import Document, canonical

MAX_LINE_BYTES = 8 * 1024 * 1024
MAX_SERVER_LINE_BYTES = 256 * 1024 * 1024
"""Applies to the server's messages, which include the results of `ctx.list`."""
READ_SIZE_BYTES = 65536
LOCATION_PREFIX = "rmctl: interrupted at "
"""An interrupted runner prints this prefix, followed by the file and line that it was executing."""


class ConnectionClosed(Exception):
    """The connection is no longer usable."""


class MalformedMessage(ConnectionClosed):
    """The peer sent an invalid message."""


class SendTimeout(ConnectionClosed):
    """The peer is connected but is not reading."""


class MessageChannel:
    """A blocking message channel over a socket."""

    def __init__(
        self,
        end: socket.socket,
        *,
        send_timeout: float = 0.0,
        max_bytes: int = MAX_LINE_BYTES,
    ) -> None:
        """`send_timeout` is in seconds, and 0 disables it."""
        self._socket = end
        if send_timeout:
            seconds = struct.pack("@ll", int(send_timeout), int(send_timeout % 1 * 1e6))
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, seconds)
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    def send(self, message: Document) -> None:
        """Send a message. Raises ConnectionClosed or SendTimeout."""
        try:
            self._socket.settimeout(None)
            self._socket.sendall(self._encode(message).encode() + b"\n")
        except BlockingIOError as error:
            raise SendTimeout("stopped reading messages") from error
        except OSError as error:
            raise ConnectionClosed(str(error)) from error

    def receive(self, timeout: float | None = None) -> Document | None:
        """Return the next message, or None on timeout. Raises ConnectionClosed."""
        while (end := self._buffer.find(b"\n")) < 0:
            if len(self._buffer) > self._max_bytes:
                raise MalformedMessage(f"a message larger than {self._max_bytes} bytes")
            try:
                self._socket.settimeout(timeout)
                chunk = self._socket.recv(READ_SIZE_BYTES)
            except TimeoutError:
                return None
            except OSError as error:
                raise ConnectionClosed(str(error)) from error
            if not chunk:
                raise ConnectionClosed("the peer closed the connection")
            self._buffer += chunk
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        try:
            message = self._decode(line.decode())
        except (ValueError, RecursionError) as error:
            raise MalformedMessage("a message that is not valid JSON") from error
        if not isinstance(message, dict):
            raise MalformedMessage("a message that is not a JSON object")
        return message

    @property
    def is_idle(self) -> bool:
        """Whether the peer is connected and there are no unread messages."""
        try:
            self._socket.settimeout(0)
            self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return not self._buffer
        except OSError:
            return False
        return False

    def listen(self, handle: Callable[[Document], None]) -> None:
        """Call `handle` for each message. Exit the process as soon as the peer closes the connection."""
        try:
            while (message := self.receive()) is not None:
                handle(message)
        except ConnectionClosed:
            os._exit(1)

    def close(self) -> None:
        self._socket.close()

    def _encode(self, message: Document) -> str:
        return canonical(message)

    def _decode(self, line: str) -> Any:
        return json.loads(line)
