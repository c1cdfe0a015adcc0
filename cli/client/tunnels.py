"""Forwards local TCP connections to a job's ports, with one stream per connection."""

from __future__ import annotations

import re
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from queue import SimpleQueue
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.transport.stream import open_stream
from rmctl.cli.errors import ApiStatusError, BadEnvironment, CliError, UsageError
from rmctl.cli.output.terminal import print_info, warn
from rmctl.resources.network_identity import network_identity
from rmctl.resources.streams import Connect, StreamChannel

LOOPBACK = "127.0.0.1"
FORWARD = re.compile(r"(?:([0-9]{0,5}):)?([0-9]{1,5})")
ACCEPT_RETRY_SECONDS = 0.1
FINAL_REFUSALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)


class Forward(NamedTuple):
    """A `local` port of 0 means any free port."""

    local: int
    port: int


def parse_forward(word: str) -> Forward:
    match = FORWARD.fullmatch(word)
    if match is None or not 1 <= int(match[2]) <= 65535 or int(match[1] or 0) > 65535:
        raise UsageError(f'port "{word}": expected PORT, LOCAL:PORT or :PORT, with numbers from 1 to 65535')
    return Forward(int(match[2] if match[1] is None else match[1] or 0), int(match[2]))


class Tunnels(ExitStack):
    """The local listeners for one job. `refusals` receives the errors that every later connection would also get."""

    def __init__(self, session: Session, job: Target) -> None:
        super().__init__()
        self._job = job
        self._open = partial(open_stream, session.client, paths.item(job, session.project))
        self._closed = threading.Event()
        self.refusals = SimpleQueue[CliError]()

    def listen(self, forward: Forward) -> str:
        """Check that the port can be forwarded, start accepting connections, and describe the result."""
        with self._open(Connect(forward.port, check=True)) as stream:
            identity = b"".join(frame.data for frame in iter(stream.receive, None))
        if forward.local == forward.port and identity and identity == network_identity():
            return f"{LOOPBACK}:{forward.port} needs no forwarding, because {self._job} is running on this machine"
        try:
            listener = self.enter_context(socket.create_server((LOOPBACK, forward.local)))
        except OSError as error:
            problem = f"cannot listen on {LOOPBACK}:{forward.local}: {str(error.strerror).partition(' (')[0]}"
            raise BadEnvironment(problem, hint=f"use LOCAL:{forward.port}, or :{forward.port} for any port") from None
        self.callback(self._stop_accepting, listener)
        threading.Thread(target=self._accept, args=(listener, forward.port), daemon=True).start()
        return f"Forwarding {LOOPBACK}:{listener.getsockname()[1]} to port {forward.port} of {self._job}"

    def relay(
        self, port: int, read: Callable[[int], bytes], write: Callable[[bytes], object], finish: Callable[[], object]
    ) -> None:
        """Relay one connection, and call `finish` at the job's half-close."""
        with self._open(Connect(port)) as stream:
            stream.feed(read)
            while frame := stream.receive():
                _ = finish() if frame.channel == StreamChannel.CLOSE else write(frame.data)

    def _stop_accepting(self, listener: socket.socket) -> None:
        self._closed.set()
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket, port: int) -> None:
        while not self._closed.is_set():
            try:
                threading.Thread(target=self._serve, args=(listener.accept()[0], port), daemon=True).start()
            except OSError:
                self._closed.wait(ACCEPT_RETRY_SECONDS)

    def _serve(self, connection: socket.socket, port: int) -> None:
        with connection, suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                self.relay(port, connection.recv, connection.sendall, partial(connection.shutdown, socket.SHUT_WR))
            except CliError as error:
                if isinstance(error, ApiStatusError) and error.code in FINAL_REFUSALS:
                    self.refusals.put(error)
                elif not (self._closed.is_set() or isinstance(error, BadEnvironment)):  # or the local end reset it
                    warn("; ".join(filter(None, (error.message, error.hint))))
                # A reset tells the local program that the data is incomplete.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            finally:
                connection.shutdown(socket.SHUT_RD)  # wakes the thread that is reading


@contextmanager
def forwarding_if_possible(session: Session, job: Target, forwards: Sequence[Forward]) -> Iterator[None]:
    """Forward the ports of a command that has already started, and which a failure here must not end."""
    with Tunnels(session, job) as tunnels:
        for forward in forwards:
            try:
                try:
                    print_info(tunnels.listen(forward))
                except BadEnvironment as error:
                    warn(error.message)
                    print_info(tunnels.listen(forward._replace(local=0)))
            except CliError as error:
                warn(f"port {forward.port} is not forwarded: {error.message}")
        yield
