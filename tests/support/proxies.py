"""What stands between a server and its database or its clients: a TCP relay, PgBouncer and HAProxy."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from tests.support.postgres import USER
from tests.support.waiting import until


class Relay:
    """Forwards a port on loopback to the socket of a database. It can stop forwarding without closing anything."""

    def __init__(self, url: str) -> None:
        given = conninfo_to_dict(url)
        self._target = f"{given['host']}/.s.PGSQL.5432"
        self._listener = socket.create_server(("127.0.0.1", 0))
        port = self._listener.getsockname()[1]
        self.url = f"postgresql://rmctl@127.0.0.1:{port}/{given['dbname']}?sslmode=disable&connect_timeout=2"
        self.silent = False
        """New connections get no response."""
        self.silence_after = b""
        """Once the client has sent these bytes, they are forwarded and then everything falls silent."""
        self._sockets: list[socket.socket] = []
        self._frozen: set[socket.socket] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def freeze(self) -> None:
        """The connections that are open now stay silent for good."""
        self._frozen.update(self._sockets)

    def close(self) -> None:
        for each in (self._listener, *self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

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
                target.sendall(data)
            if source not in self._frozen:
                target.shutdown(socket.SHUT_RDWR)


@contextmanager
def pgbouncer(url: str, *settings: str) -> Iterator[str]:
    """The URL of the same database behind PgBouncer. `settings` are lines of its configuration."""
    given = conninfo_to_dict(url)
    with tempfile.TemporaryDirectory(prefix="rmctl-bouncer-") as name:
        folder = Path(name)
        lines = ("[databases]", f"* = host={given['host']} user=rmctl", "[pgbouncer]", "auth_type = any")
        (folder / "ini").write_text("\n".join((*lines, f"unix_socket_dir = {folder}", *settings, "")))
        if USER:
            shutil.chown(folder, USER)
        with _running([_program("pgbouncer"), "--quiet", str(folder / "ini")], user=USER) as process:
            until(lambda: (folder / ".s.PGSQL.6432").exists() or process.poll() is not None)
            yield f"postgresql://rmctl@/{given['dbname']}?host={folder}&port=6432"


@contextmanager
def haproxy(host: str, ports: Sequence[int], *, idle_seconds: float) -> Iterator[int]:
    """The port at `host` of a round-robin TCP balancer for HTTPS servers on 127.0.0.1. It checks their `/readyz`."""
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
    found = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    assert found, f"this test needs {name}"
    return found


@contextmanager
def _running(line: list[str], **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(line, **options) as process:
        try:
            yield process
        finally:
            process.kill()
