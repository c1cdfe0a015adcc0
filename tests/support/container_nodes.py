"""Nodes with real container networks: each has its own Podman in its own network namespace.

A namespace has no route to the outside. Its agent reaches the server through a Unix socket.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO

from rmctl.agent.containers.engine import Engine
from tests.support.container_engine import ENGINE, STORAGE, running_process, wait_for_engine
from tests.support.fleet import COMMAND, Fleet, Popen, Process
from tests.support.forks import can_fork, start_rmctl_in_network_of
from tests.support.waiting import until

NETWORK_PROGRAMS = ("podman", "netavark", "aardvark-dns", "iptables", "catatonit", "busybox", "root")
IMAGE = "busybox:1"
"""Every node has this image."""
SET_UP = """\
busybox ip link set lo up
busybox ip address add {address}/32 dev lo
for directory in /run/containers /run/netns /var/lib/cni; do
    mkdir -p $directory
    mount -t tmpfs tmpfs $directory
done
mount --bind $TMPDIR/resolv.conf /etc/resolv.conf
exec podman system service --time 0 unix://{socket}
"""


class ContainerNode:
    """`address` is the node's IP address, and `socket` is its engine's socket."""

    def __init__(self, address: str, socket: Path, pid: int, mounts: str, environment: Mapping[str, str]) -> None:
        self.address = address
        self.socket = socket
        self.pid = pid
        """The engine's process, or 0 if the node shares the machine's network."""
        self.enter = ("nsenter", "--net", f"--target={pid}") if mounts else ()
        """A prefix that runs a command in the node's network namespace."""
        self._enter_all = (*self.enter, f"--mount={mounts}") if mounts else ()
        self._environment = environment

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self.enter, *command], capture_output=True, text=True, check=False)

    def fetch(self, port: int) -> str:
        """Return the page at a port of the node, or else the client's error."""
        result = self.run("busybox", "wget", "-qO-", f"http://{self.address}:{port}/")
        return (result.stdout or result.stderr).strip()

    def podman(self, *args: str, stdin: bytes = b"") -> str:
        command = [*self._enter_all, "podman", *args]
        result = subprocess.run(command, env=self._environment, input=stdin, capture_output=True, check=False)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode()

    def load_into_docker(self) -> None:
        """Give a node whose engine is Docker the image that every node has."""
        command = ["docker", "--host", f"unix://{self.socket}", "load"]
        subprocess.run(command, input=_image_archive(), capture_output=True, check=True)

    def mount_small_disk(self, path: Path, size: str = "64k") -> None:
        """Only the engine and its containers see it."""
        subprocess.run([*self._enter_all, "mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)

    def networks(self) -> dict[str, tuple[str, ...]]:
        """Return the subnets of each network, except for the engine's default network."""
        with Engine(self.socket) as engine:
            return {network.name: network.subnets for network in engine.list_networks() if network.name != "podman"}

    def leftovers(self) -> list[str]:
        """Return the names of all containers, networks and volumes."""
        return [*self.podman("ps", "-a", "--format={{.Names}}").split(), *self.networks(), *self.volumes()]

    def volumes(self) -> list[str]:
        return self.podman("volume", "ls", "--quiet").split()


@contextmanager
def a_container_node(
    address: str = "192.0.2.1", backend: str = "netavark", enter: Sequence[str] = ("unshare", "--net")
) -> Iterator[ContainerNode]:
    """`backend` is Podman's network backend; `cni` has no DNS. `enter` chooses the network namespace."""
    with tempfile.TemporaryDirectory(prefix="rmctl-node-") as name:
        directory = Path(name)
        socket = directory / "engine.sock"
        settings = ENGINE.format(directory=directory).replace('netns = "host"\n', "").replace('"cni"', f'"{backend}"')
        (directory / "containers.conf").write_text(settings)
        (directory / "storage.conf").write_text(STORAGE.format(directory=directory))
        (directory / "resolv.conf").write_text(f"nameserver {address}\n")
        environment = {
            **os.environ,
            "CONTAINERS_CONF": str(directory / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(directory / "storage.conf"),
            "TMPDIR": name,
        }
        command = [*enter, "unshare", "--mount", "sh", "-ec", SET_UP.format(address=address, socket=socket)]
        with running_process(command, environment, directory / "engine.log") as process:
            wait_for_engine(process, socket)
            # Copying files can leave the engine's main thread in a container's mount namespace, so this pins its own.
            with Path(f"/proc/{process.pid}/ns/mnt").open("rb") as namespace:
                mounts = f"/proc/{os.getpid()}/fd/{namespace.fileno()}"
                node = ContainerNode(address, socket, process.pid, mounts, environment)
                try:
                    node.podman("load", stdin=_image_archive())
                    yield node
                finally:
                    node.podman("rm", "--all", "--force", "--time=0")  # the DNS server exits with the last container
                    process.terminate()
                    until(lambda: not _has_processes(os.fstat(namespace.fileno())))


@contextmanager
def a_rootless_node() -> Iterator[ContainerNode]:
    """Requires subordinate IDs and slirp4netns. The node shares the machine's network, so it must publish no port."""
    with tempfile.TemporaryDirectory(prefix="rmctl-node-") as name:
        directory, socket = Path(name), Path(name) / "engine.sock"
        settings = ENGINE.format(directory=directory).replace('netns = "host"\n', "").replace('"cni"', '"netavark"')
        (directory / "containers.conf").write_text(settings)
        homes = dict.fromkeys(("HOME", "XDG_RUNTIME_DIR", "TMPDIR"), name)
        environment = {**os.environ, **homes, "CONTAINERS_CONF": str(directory / "containers.conf")}
        command = ["podman", "system", "service", "--time=0", f"unix://{socket}"]
        node = ContainerNode("127.0.0.1", socket, 0, "", environment)
        try:
            with running_process(command, environment, directory / "engine.log") as process:
                wait_for_engine(process, socket)
                yield node
        finally:
            node.podman("system", "reset", "--force")


def _has_processes(namespace: os.stat_result) -> bool:
    """Podman's cleanup processes outlive the engine, and write to its directory."""
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.path.samestat((path / "ns/mnt").stat(), namespace):
                return True
    return False


@cache
def _image_archive() -> bytes:
    """Return the image in the format of `docker save`. Loading it gives it the same digest on every node."""
    applets = subprocess.run(["busybox", "--list"], capture_output=True, text=True, check=True).stdout.split()
    links = {f"bin/{applet}": "busybox" for applet in applets if applet != "busybox"}
    layer = _archive({"bin/busybox": Path("/bin/busybox").read_bytes()}, links)
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "config": {"Env": ["PATH=/bin"], "Cmd": ["sh"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [f"docker.io/library/{IMAGE}"], "Layers": ["layer.tar"]}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return _archive({"layer.tar": layer, **documents}, {})


def _archive(files: Mapping[str, bytes], links: Mapping[str, str]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for name, target in links.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            tar.addfile(entry)
    return archive.getvalue()


class ContainerFleet(Fleet):
    """A fleet whose agents run in the network namespaces of their engines."""

    def __init__(self, directory: Path, engines: ExitStack) -> None:
        super().__init__(directory)
        self.hosts: dict[str, ContainerNode] = {}
        self._engines = engines

    def agent(self, name: str, *flags: str, host: ContainerNode | None = None) -> Process:
        """Start a new agent on `host`, or else on a new node."""
        self.hosts[name] = host or self._engines.enter_context(a_container_node(f"192.0.2.{len(self.hosts) + 1}"))
        started = super().agent(name, *flags)
        assert started.line, (self.directory / "agent.log").read_text()
        return started

    def kill_agent(self, name: str) -> None:
        self.agents[name].popen.kill()
        self.agents[name].popen.wait()

    def restart_agent(self, name: str, *flags: str) -> Process:
        self.agents[name] = super().restart_agent(name, *flags)
        return self.agents[name]

    def _spawn(self, args: Sequence[str], stdin: IO[str], stderr: IO[str]) -> Popen:
        if args[0] != "agent":
            return super()._spawn(args, stdin, stderr)
        host = self.hosts[args[2]]
        args = (*args, f"--engine=unix:{host.socket}", f"--address={host.address}")
        options = {"env": self.environment, "stdin": stdin, "stderr": stderr}
        if host.pid and self.command is COMMAND and can_fork(self.environment):
            return start_rmctl_in_network_of(host.pid, *args, **options)
        return subprocess.Popen([*host.enter, *self.command, *args], stdout=subprocess.PIPE, text=True, **options)


@contextmanager
def a_container_fleet() -> Iterator[ContainerFleet]:
    """Start a server without nodes."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as engines:
        fleet = ContainerFleet(Path(directory), engines)
        try:
            fleet.server()
            yield fleet
        finally:
            fleet.end()
