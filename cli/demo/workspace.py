"""The demo's data directory and loopback subnet, neither of which two demos can share."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from rmctl.cli.demo.processes import NODES
from rmctl.cli.errors import BadEnvironment, CliError

LOCK_NAME = "\0rmctl-demo"
"""An abstract socket, which the kernel releases when its process exits."""
SUBNETS = range(10)
HTTP_PORT = 7077
PORTS = (8101, 8201, 8301)
"""The host ports of the examples."""


class Workspace(NamedTuple):
    """The nodes get addresses in 127.0.`subnet`.0/24, and the server's HTTP API listens on `listen`."""

    subnet: int
    listen: str


@contextmanager
def claim_workspace(folder: Path, subnets: range = SUBNETS) -> Iterator[Workspace]:
    """Clear the directory, and hold the first subnet that no other demo is using. Raises CliError."""
    check_unused(folder)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as lock:
        subnet = _lock_subnet(lock, subnets)
        clear(folder)
        _check_ports(subnet)
        # Demos that start together would all find the usual port free, so only the first one tries it.
        yield Workspace(subnet, f"127.0.0.1:{free_port(0 if subnet else HTTP_PORT)}")


def check_unused(folder: Path) -> None:
    """Raises CliError if a demo runs in the folder."""
    if _is_locked(folder / "lock"):
        raise CliError(f"a demo already runs in {folder}", hint="stop it with Ctrl-C first")


def _lock_subnet(lock: socket.socket, subnets: range) -> int:
    for subnet in subnets:
        try:
            lock.bind(f"{LOCK_NAME}-{subnet}" if subnet else LOCK_NAME)
        except OSError:
            continue
        return subnet
    problem = f"too many demos are running on this machine: the limit is {len(subnets)}"
    raise CliError(problem, hint="stop one with Ctrl-C first")


def _check_ports(subnet: int) -> None:
    for address in (plan.address(subnet) for plan in NODES):
        for port in PORTS:
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((address, port))
                except OSError as error:
                    raise CliError(
                        f"{address}:{port}, on which the examples serve, cannot be used: {error.strerror}"
                    ) from None


def clear(folder: Path) -> None:
    """Removes the files of an earlier demo, and first stops its jobs. Raises CliError if the folder has other files."""
    from rmctl.agent.jobs.cleanup import stop_all

    if not folder.exists():
        try:
            folder.mkdir(mode=0o700, parents=True)
        except OSError as error:
            raise BadEnvironment(f"--data {folder}: {error.strerror}; choose another folder") from None
        return
    parts = {"lock", "state.db", "agents", "rmctl.sock", "agents.sock", "http-token", "tls", "runners"}
    parts |= {"server.toml", "aws-credentials"}
    if any(folder.iterdir()) and not (folder / "lock").exists():
        raise CliError(f"{folder} is not the folder of a demo: choose another one with --data")
    for agent in folder.glob("agents/*"):
        stop_all(agent)
    for path in folder.iterdir():
        if path.name in parts or path.suffix in (".log", ".db-wal", ".db-shm") or path.name.startswith("state.db"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def _is_locked(lock: Path) -> bool:
    import fcntl

    if not lock.exists():
        return False
    with lock.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def free_port(preferred: int) -> int:
    """This port if it is free, else any."""
    for port in (preferred, 0):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return int(probe.getsockname()[1])
    raise CliError("no free port on 127.0.0.1")
