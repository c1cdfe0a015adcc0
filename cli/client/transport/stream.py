"""The client's end of a stream into a job."""

from __future__ import annotations

import select
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from threading import Condition, Thread
from typing import Self

from rmctl.cli import messages
from rmctl.cli.client.transport.http import ApiClient, Document, describe_connection_error
from rmctl.cli.errors import ApiStatusError, BadEnvironment, CliError, Unreachable
from rmctl.cli.output.terminal import print_info
from rmctl.resources import streams
from rmctl.resources.streams import Exit, Frame, MalformedStream, StreamChannel, StreamRequest

MAX_QUEUED_FRAMES = 16
WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def open_stream(client: ApiClient, path: str, request: StreamRequest | Document) -> ClientStream:
    """Open a stream on a connection of its own. Raises ApiStatusError or Unreachable."""
    body = request if isinstance(request, dict) else streams.request_document(request)
    connection, headers = client.upgrade(f"{path}/stream", body, streams.PROTOCOL)
    return ClientStream(connection, str(client.address), float(headers.get(streams.PING_HEADER, streams.PING_SECONDS)))


def print_warning(data: bytes) -> None:
    """Print a stderr frame that comes from the agent itself."""
    print_info(data.decode(errors="backslashreplace").removesuffix("\n"))


class ClientStream:
    """Every method is thread-safe. One thread owns the socket, as TLS requires, and pings while the caller is busy."""

    def __init__(self, connection: socket.socket, address: str, ping_seconds: float) -> None:
        self.exit = Exit()
        """The agent's status, once `receive` has returned None."""
        self._socket = connection
        self._address = address
        self._ping_seconds = ping_seconds
        self._changed = Condition()
        self._outgoing: deque[bytes] = deque()
        self._incoming: deque[Frame] = deque()
        self._end: Exit | CliError | None = None
        self._waker, self._woken = socket.socketpair()
        for handle in (connection, self._waker):
            handle.setblocking(False)
        Thread(target=self._run, daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        """End the stream, and with it whatever it is running in the job."""
        self._finish(CliError("the stream was closed"))

    def feed(self, read: Callable[[int], bytes]) -> None:
        """Send what `read` returns, in the background, and then close the input.

        If it fails, `receive` raises BadEnvironment, because a half-close would pass for the end of the input.
        """

        def run() -> None:
            try:
                self.send(iter(partial(read, streams.MAX_FRAME_BYTES), b""))
            except (OSError, ValueError) as error:
                self._finish(BadEnvironment(f"cannot read the input: {getattr(error, 'strerror', None) or error}"))

        Thread(target=run, daemon=True).start()

    def send(self, chunks: Iterable[bytes]) -> None:
        """Send the whole input, unless the stream ends first. Blocks while the job is not reading."""
        if all(self._put(frame) for data in chunks for frame in streams.split(StreamChannel.INPUT, data)):
            self._put(Frame(StreamChannel.CLOSE))

    def resize(self, rows: int, columns: int) -> None:
        self._put(Frame(StreamChannel.RESIZE, streams.TERMINAL_SIZE.pack(rows, columns)))

    def receive(self) -> Frame | None:
        """Return the next output, stderr or half-close frame, or None after the last. Raises CliError on failure."""
        with self._changed:
            self._changed.wait_for(lambda: self._incoming or self._end is not None)
            if self._incoming:
                if len(self._incoming) == MAX_QUEUED_FRAMES:
                    self._wake()
                return self._incoming.popleft()
        if isinstance(self._end, CliError):
            raise self._end
        assert self._end is not None
        self.exit = self._end
        return None

    def _put(self, frame: Frame) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: len(self._outgoing) < MAX_QUEUED_FRAMES or self._end is not None)
            if self._end is None:
                self._outgoing.append(frame.encode())
                self._wake()
            return self._end is None

    def _finish(self, end: Exit | CliError) -> None:
        with self._changed:
            if self._end is None:
                self._end = end
                self._wake()
                self._changed.notify_all()

    def _wake(self) -> None:
        """Interrupt the socket's thread. The caller holds the lock, under which the sockets are closed."""
        with suppress(OSError):
            self._waker.send(b"x")

    def _run(self) -> None:
        why = "the stream ended without a status"
        try:
            self._exchange()
        except (OSError, MalformedStream) as error:
            why = describe_connection_error(error)
        finally:
            self._finish(Unreachable(messages.LOST.format(address=self._address, why=why)))
            with self._changed:
                for handle in (self._socket, self._waker, self._woken):
                    handle.close()

    def _exchange(self) -> None:
        """Move frames until the stream ends or the server closes the connection."""
        received, unsent = bytearray(), memoryview(b"")
        heard_at = pinged_at = time.monotonic()
        while self._end is None:
            with self._changed:
                if time.monotonic() >= pinged_at + self._ping_seconds:
                    pinged_at = time.monotonic()
                    unsent = unsent or memoryview(Frame(StreamChannel.PING).encode())
                if not unsent and self._outgoing:
                    unsent = memoryview(self._outgoing.popleft())
                    self._changed.notify_all()
                is_reading = len(self._incoming) < MAX_QUEUED_FRAMES
            self._wait(
                (select.POLLIN if is_reading else 0) | (select.POLLOUT if unsent else 0), pinged_at + self._ping_seconds
            )
            try:
                unsent = unsent[self._socket.send(unsent) :] if unsent else unsent
            except WOULD_BLOCK:
                pass
            except OSError:  # reading fails too, but only after the output that has arrived
                unsent = memoryview(b"")
            try:
                if is_reading and not self._read(received):
                    return
                heard_at = time.monotonic()
            except WOULD_BLOCK:
                if time.monotonic() > heard_at + streams.SILENCE_SECONDS:
                    raise OSError(f"nothing was received for {streams.SILENCE_SECONDS:g} s") from None

    def _wait(self, events: int, until: float) -> None:
        """`_read` takes a whole TLS record at a time, so no data can be waiting inside the TLS layer."""
        poll = select.poll()
        poll.register(self._woken, select.POLLIN)
        if events:
            poll.register(self._socket, events)
        if self._woken.fileno() in dict(poll.poll(max(0.0, until - time.monotonic()) * 1000)):
            self._woken.recv(4096)

    def _read(self, received: bytearray) -> bool:
        """Queue the frames that have arrived. Returns False at end of file."""
        data = self._socket.recv(streams.MAX_FRAME_BYTES)
        received += data
        while frame := streams.take_frame(received, streams.FROM_AGENT):
            if frame.channel is StreamChannel.STATUS:
                end = streams.parse_status(frame.data)
                self._finish(
                    end if isinstance(end, Exit) else ApiStatusError(end.code, end.reason, end.message, hint=end.hint)
                )
            elif frame.channel is not StreamChannel.PING:
                with self._changed:
                    self._incoming.append(frame)
                    self._changed.notify_all()
        return bool(data)
