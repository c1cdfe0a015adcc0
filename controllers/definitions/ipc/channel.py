"""The server-runner connection: newline-delimited JSON, with secrets masked."""

from __future__ import annotations

import base64
import json
import os
import re
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from urllib.parse import quote, quote_plus

from rmctl.resources.canonical_json import Document, canonical

MAX_LINE_BYTES = 8 * 1024 * 1024
READ_SIZE_BYTES = 65536
LOCATION_PREFIX = "rmctl: interrupted at "
"""An interrupted runner prints this prefix, followed by the file and line that it was executing."""
MASK = "***"
MIN_SECRET_LENGTH = 6
PROTOCOL_KEYWORDS = frozenset(
    """
    Normal Unknown Warning absent answered applied cancel cancelled checkpoint conditions deadline deferred
    description effect ensure errors events failed finalizers input lastTransitionTime loaded manual message
    observed observedGeneration proposals reason rejected request reserve result schema schemas severity status
    unknown unobserved unusable workflow
    """.split()
)
"""A string that is exactly a protocol keyword is never masked, even if it matches a secret."""


class ConnectionClosed(Exception):
    """The connection is no longer usable."""


class MalformedMessage(ConnectionClosed):
    """The peer sent an invalid message."""


class SendTimeout(ConnectionClosed):
    """The peer is connected but is not reading."""


class MessageChannel:
    """A blocking message channel over a socket."""

    def __init__(self, end: socket.socket, *, secrets: Iterable[str] = (), send_timeout: float = 0.0) -> None:
        """`secrets` are masked in received messages. `send_timeout` is in seconds, and 0 disables it."""
        self._socket = end
        if send_timeout:
            seconds = struct.pack("@ll", int(send_timeout), int(send_timeout % 1 * 1e6))
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, seconds)
        secrets = tuple(secrets)
        self._mask = mask(secrets) if secrets else None
        self._buffer = bytearray()

    def send(self, message: Document) -> None:
        """Send a message. Raises ConnectionClosed or SendTimeout."""
        try:
            self._socket.settimeout(None)
            self._socket.sendall(canonical(message).encode() + b"\n")
        except BlockingIOError as error:
            raise SendTimeout("stopped reading messages") from error
        except OSError as error:
            raise ConnectionClosed(str(error)) from error

    def receive(self, timeout: float | None = None) -> Document | None:
        """Return the next message, or None on timeout. Raises ConnectionClosed."""
        while (end := self._buffer.find(b"\n")) < 0:
            if len(self._buffer) > MAX_LINE_BYTES:
                raise MalformedMessage(f"a message larger than {MAX_LINE_BYTES} bytes")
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
        return _parse_message(line, self._mask)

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


def _parse_message(line: bytes, hide: Callable[[str], str] | None) -> Document:
    try:
        message: Any = json.loads(line)
        if hide is not None:
            message = masked(message, hide)
    except (ValueError, RecursionError) as error:
        raise MalformedMessage("a message that is not valid JSON") from error
    if not isinstance(message, dict):
        raise MalformedMessage("a message that is not a JSON object")
    return message


def mask(secrets: Iterable[str]) -> Callable[[str], str]:
    """Return a function that masks secrets in a string. Secrets shorter than MIN_SECRET_LENGTH are not masked."""
    forms = {form for secret in secrets if len(secret) >= MIN_SECRET_LENGTH for form in _forms(secret)}
    if not forms:
        return str
    pattern = re.compile("|".join(map(re.escape, sorted(forms, key=lambda form: (-len(form), form)))))
    return lambda text: pattern.sub(MASK, text)


def masked(value: Any, hide: Callable[[str], str]) -> Any:
    """Apply `hide` to every string and key in a JSON value."""
    match value:
        case str():
            return value if value in PROTOCOL_KEYWORDS else hide(value)
        case list():
            return [masked(item, hide) for item in value]
        case dict():
            return {masked(key, hide): masked(item, hide) for key, item in value.items()}
        case _:
            return value


def _forms(secret: str) -> Iterator[str]:
    """Yield the secret and its common quoted, escaped and encoded forms."""
    raw = os.fsencode(secret)
    yield from (secret, repr(secret)[1:-1], ascii(secret)[1:-1], repr(raw)[2:-1])
    yield repr(secret + "'\"")[1:-4]  # as it appears in a string that contains both kinds of quotes
    yield from (json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1])
    yield from (quote(raw), quote(raw, safe=""), quote_plus(raw))
    for offset in range(3):  # the base64 encoding depends on the secret's byte offset
        for encode in (base64.b64encode, base64.urlsafe_b64encode):
            text = encode(bytes(offset) + raw).decode()
            yield text[(offset * 8 + 5) // 6 : (offset + len(raw)) * 8 // 6]
