"""Proxies between a server and its database or clients: a TCP relay, PgBouncer and HAProxy."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from tests.support.postgres import USER
from tests.support.waiting import until


class Relay:
    """Forwards a loopback port to a database socket, counting round trips. It can delay or blackhole traffic."""

    def __init__(self, url: str) -> None:
        conninfo = conninfo_to_dict(url)
        self._target = f"{conninfo['host']}/.s.PGSQL.5432"
        self._listener = socket.create_server(("127.0.0.1", 0))
        port = self._listener.getsockname()[1]
        self.url = f"postgresql://rmctl@127.0.0.1:{port}/{conninfo['dbname']}?sslmode=disable&connect_timeout=2"
        self.silent = False
        """If set, new connections get no response."""
        self.silence_after = b""
        """Forward these bytes when the client sends them, and then blackhole all traffic."""
        self.latency_seconds = 0.0
        """The delay that is added to each round trip."""
        self.round_trips = 0
        """How often a client has sent data after receiving some, across all connections."""
        self._answered: set[socket.socket] = set()
        self._counting = threading.Lock()
        self._sockets: list[socket.socket] = []
        self._frozen: set[socket.socket] = set()
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def freeze(self) -> None:
        """Permanently blackhole the currently open connections."""
        self._frozen.update(self._sockets)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()  # it may have accepted a connection that is not listed yet
        for sock in (self._listener, *self._sockets):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self.silent:
                    continue
                self._sockets.append(database := socket.socket(socket.AF_UNIX))
                database.connect(self._target)
                for ends in ((client, database), (database, client)):
                    threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(65536)) and source not in self._frozen:
                if self.silence_after and self.silence_after in data:
                    self.silent, self.silence_after = True, b""
                    self.freeze()
                self._track_turn(source, target)
                target.sendall(data)
            if source not in self._frozen:
                target.shutdown(socket.SHUT_RDWR)

    def _track_turn(self, source: socket.socket, target: socket.socket) -> None:
        if source.family == socket.AF_UNIX:
            self._answered.add(target)
        elif source in self._answered:
            self._answered.discard(source)
            with self._counting:
                self.round_trips += 1
            if self.latency_seconds:
                time.sleep(self.latency_seconds)


@contextmanager
def pgbouncer(url: str, *settings: str) -> Iterator[str]:
    """Run PgBouncer in front of the database, and yield its URL. `settings` are configuration lines."""
    conninfo = conninfo_to_dict(url)
    with tempfile.TemporaryDirectory(prefix="rmctl-bouncer-") as name:
        directory = Path(name)
        lines = ("[databases]", f"* = host={conninfo['host']} user=rmctl", "[pgbouncer]", "auth_type = any")
        (directory / "ini").write_text("\n".join((*lines, f"unix_socket_dir = {directory}", *settings, "")))
        if USER:
            shutil.chown(directory, USER)
        with _running([_program("pgbouncer"), "--quiet", str(directory / "ini")], user=USER) as process:
            until(lambda: (directory / ".s.PGSQL.6432").exists() or process.poll() is not None)
            yield f"postgresql://rmctl@/{conninfo['dbname']}?host={directory}&port=6432"


@contextmanager
def haproxy(host: str, ports: Sequence[int], *, idle_seconds: float) -> Iterator[int]:
    """Run a round-robin TCP load balancer with `/readyz` checks for local HTTPS servers, and yield its port."""
    with socket.create_server((host, 0)) as listener, tempfile.NamedTemporaryFile("w") as config:
        idle = f"{round(1000 * idle_seconds)}ms"
        lines = [
            *("global", "maxconn 100", "nbthread 1", "listen rmctl", "mode tcp", f"bind fd@{listener.fileno()}"),
            *("timeout connect 30s", "timeout check 30s", f"timeout client {idle}", f"timeout server {idle}"),
            *("balance roundrobin", "option httpchk GET /readyz"),
            *(f"server s{port} 127.0.0.1:{port} check check-ssl verify none" for port in ports),
        ]
        print(*lines, sep="\n", file=config, flush=True)
        with _running([_program("haproxy"), "-db", "-f", config.name], pass_fds=[listener.fileno()]):
            yield listener.getsockname()[1]


def _program(name: str) -> str:
    path = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    assert path, f"this test needs {name}"
    return path


@contextmanager
def _running(command: list[str], **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()
