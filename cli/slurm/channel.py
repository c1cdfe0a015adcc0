"""Messages between `srun` and the launchers: a JSON object, followed by raw data."""

from __future__ import annotations

import json
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

SIZES = struct.Struct("!II")
CHUNK_BYTES = 64 * 1024
Message = dict[str, Any]


class Channel:
    """Any thread may send. Nothing is read ahead, so the socket can be passed to another process between messages."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._sending = threading.RLock()

    def send(self, message: Message, data: bytes = b"") -> None:
        """Does nothing if the peer is gone, which the receiving side finds out."""
        header = json.dumps(message).encode()
        with self._sending, suppress(OSError):
            self.socket.sendall(SIZES.pack(len(header), len(data)) + header + data)

    def receive(self) -> tuple[Message, bytes]:
        """Raises OSError once the connection has ended."""
        header_size, data_size = SIZES.unpack(self.read(SIZES.size))
        return json.loads(self.read(header_size)), self.read(data_size)

    def __iter__(self) -> Iterator[tuple[Message, bytes]]:
        with suppress(OSError):
            while True:
                yield self.receive()

    def read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            if not (chunk := self.socket.recv(size - len(data))):
                raise ConnectionError("the connection was closed")
            data += chunk
        return data

    def close(self) -> None:
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()


def in_background(function: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def write_all(descriptor: int, data: bytes) -> None:
    while data:
        data = data[os.write(descriptor, data) :]
