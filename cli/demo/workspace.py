"""Claims a data directory and a loopback subnet for the demo, so that concurrent demos do not collide."""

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
"""The host ports that the examples use."""


class Workspace(NamedTuple):
    """A demo's network addresses. Its nodes use 127.0.N.0/24, where N is `subnet`. `listen` is the HTTP API address."""

    subnet: int
    listen: str


@contextmanager
def claim_workspace(directory: Path, subnets: range = SUBNETS) -> Iterator[Workspace]:
    """Clear the directory, and hold the first subnet that no other demo is using. Raises CliError."""
    check_unused(directory)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as lock:
        subnet = _lock_subnet(lock, subnets)
        clear(directory)
        _check_ports(subnet)
        # Demos that start concurrently would all see the default port as free, so only subnet 0 tries it.
        yield Workspace(subnet, f"127.0.0.1:{free_port(0 if subnet else HTTP_PORT)}")


def check_unused(directory: Path) -> None:
    """Raise CliError if a demo is running in the directory."""
    if _is_locked(directory / "lock"):
        raise CliError(f"a demo is already running in {directory}", hint="stop it with Ctrl-C first")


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
                        f"cannot bind {address}:{port}, which the examples require: {error.strerror}"
                    ) from None


def clear(directory: Path) -> None:
    """Stop an earlier demo's jobs and remove its files. Raises CliError if this is not a demo directory."""
    from rmctl.agent.jobs.cleanup import stop_all

    if not directory.exists():
        try:
            directory.mkdir(mode=0o700, parents=True)
        except OSError as error:
            raise BadEnvironment(f"--data {directory}: {error.strerror}; choose another directory") from None
        return
    demo_files = {"lock", "state.db", "agents", "rmctl.sock", "agents.sock", "http-token", "tls", "runners"}
    demo_files |= {"server.toml", "aws-credentials", "oci-config", "oci-key.pem"}
    if any(directory.iterdir()) and not (directory / "lock").exists():
        raise CliError(f"{directory} is not a demo directory; choose another one with --data")
    for agent in directory.glob("agents/*"):
        stop_all(agent)
    for path in directory.iterdir():
        if path.name in demo_files or path.suffix in (".log", ".db-wal", ".db-shm") or path.name.startswith("state.db"):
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
    """Return `preferred` if it is free, otherwise any free port."""
    for port in (preferred, 0):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return int(probe.getsockname()[1])
    raise CliError("no free port on 127.0.0.1")
