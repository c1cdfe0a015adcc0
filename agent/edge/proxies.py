"""Runs the edge's proxies, and changes their configuration without ever loading one that they would refuse."""

from __future__ import annotations

import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from subprocess import STDOUT

import anyio
from anyio import to_thread

from rmctl.agent.errors import JobRejected
from rmctl.agent.proxy_programs import CANDIDATE, command_of
from rmctl.agent.start_request import JobFile
from rmctl.resources.records.effect import INVALID_SPEC
from rmctl.resources.records.proxies import CONFIG, LOGGED_ROUTES, REVISION_SOCKET

NGINX_MODULES = "/usr/lib/nginx/modules"
CHECK_TIMEOUT_SECONDS = 10.0
MAX_SIGNALS = 5
POLLS_PER_SIGNAL, POLL_SECONDS = 50, 0.02
MAX_ERROR_LENGTH = 400
MAX_RESPONSE_BYTES = 65536


def prepare(directory: Path) -> None:
    """nginx does not replace the socket of a killed predecessor, and Debian's looks for modules below its prefix."""
    (directory / REVISION_SOCKET).unlink(missing_ok=True)
    with suppress(FileExistsError):
        (directory / "modules").symlink_to(NGINX_MODULES)


async def reconfigure(
    name: str,
    directory: Path,
    files: Sequence[JobFile],
    revision: str,
    write: Callable[[Sequence[JobFile]], None],
    signal: Callable[[], Awaitable[object]],
) -> None:
    """Check the new configuration, and have the proxy load it. Raises JobRejected and OSError.

    HAProxy ignores a signal that arrives during a reload, so the signal is repeated until it reports the revision.
    """
    if await to_thread.run_sync(_serves, directory, revision):
        return
    new = next(file for file in files if file.path == CONFIG)
    old = replace(new, text=await anyio.Path(directory / CONFIG).read_text())
    await to_thread.run_sync(write, [*(file for file in files if file is not new), old, replace(new, path=CANDIDATE)])
    with anyio.fail_after(CHECK_TIMEOUT_SECONDS):
        checked = await anyio.run_process(command_of(name, check=True), cwd=directory, stderr=STDOUT, check=False)
    if checked.returncode:
        output = " ".join(checked.stdout.decode(errors="replace").split())[-MAX_ERROR_LENGTH:]
        raise JobRejected(INVALID_SPEC, f"{name} keeps its old configuration, because it refused the new one: {output}")
    await anyio.Path(directory / CANDIDATE).replace(directory / CONFIG)
    for _ in range(MAX_SIGNALS):
        await signal()
        for _ in range(POLLS_PER_SIGNAL):
            await anyio.sleep(POLL_SECONDS)
            if await to_thread.run_sync(_serves, directory, revision):
                with suppress(FileNotFoundError):  # its new instances' requests are counted from this time
                    os.utime(directory / LOGGED_ROUTES)
                return
    raise TimeoutError(f"{name} has not loaded its new configuration; see its log")


def _serves(directory: Path, revision: str) -> bool:
    return revision.encode() in _ask(directory)


def is_responding(directory: Path, timeout_seconds: float) -> bool:
    """The kernel accepts connections for a proxy that hangs, so a TCP probe cannot tell."""
    with suppress(OSError):
        return bool(_ask(directory, timeout_seconds))
    return True  # the agent could not ask, which says nothing about the proxy


def find_hosts_without_backend(directory: Path) -> tuple[str, ...] | None:
    """Return None if HAProxy does not respond, as during a reload. Raises OSError if the directory is gone."""
    _, is_complete, body = _ask(directory).decode(errors="replace").partition("\r\n\r\n")
    return tuple(word.removesuffix("=0") for word in body.split() if word.endswith("=0")) if is_complete else None


def _ask(directory: Path, timeout_seconds: float = 1.0) -> bytes:
    return exchange(directory, REVISION_SOCKET, b"GET / HTTP/1.0\r\n\r\n", timeout_seconds)


def exchange(
    directory: Path, name: str, request: bytes, timeout_seconds: float = 1.0, max_bytes: int = MAX_RESPONSE_BYTES
) -> bytes:
    """Return what the proxy says on one of its sockets, which is nothing if it is not listening."""
    handle = os.open(directory, os.O_PATH | os.O_CLOEXEC)  # the full path may be too long for a socket
    response = bytearray()
    try:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout_seconds)
            connection.connect(f"/proc/self/fd/{handle}/{name}")
            with suppress(OSError):  # nginx responds and closes without waiting for a request
                connection.sendall(request)
            while len(response) < max_bytes and (chunk := connection.recv(MAX_RESPONSE_BYTES)):
                response += chunk
        return bytes(response)
    finally:
        os.close(handle)
