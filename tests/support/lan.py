"""A fleet on its own network: every machine has a network namespace, with a private /run and /etc."""

from __future__ import annotations

import ctypes
import json
import os
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.builders import a_pool
from tests.support.fleet import COMMAND, Fleet, Process
from tests.support.http_serving import a_document
from tests.support.waiting import until

SUBNET = "10.77.0"
SERVER = f"{SUBNET}.1"
CLONE_NEWNET = 0x40000000
PRIVATE = (
    "mount -t tmpfs run /run && mkdir /run/upper /run/work && "
    "mount -t overlay etc -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc && "
    "ip link set lo up && echo ready && exec cat"
)
PATH = f"{os.environ['PATH']}:/usr/sbin"


class Machine:
    def __init__(self, ip: str) -> None:
        self.ip = ip
        self.link = f"to-{ip}"
        self.holder = subprocess.Popen(
            ["unshare", "-n", "-m", "sh", "-c", PRIVATE],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={"PATH": PATH},
        )
        assert self.holder.stdout.readline() == b"ready\n"
        self.enter = ("nsenter", "-t", str(self.holder.pid), "-n", "-m", "--")

    def run(self, script: str) -> str:
        return subprocess.run(
            [*self.enter, "sh", "-ec", script], check=True, stdout=subprocess.PIPE, text=True, env={"PATH": PATH}
        ).stdout

    def processes(self) -> list[psutil.Process]:
        """Everything in this machine's namespace, which only this test has put there."""
        own, processes = Path(f"/proc/{self.holder.pid}/ns/net").readlink(), []
        for process in psutil.process_iter():
            with suppress(OSError):
                if Path(f"/proc/{process.pid}/ns/net").readlink() == own and process.pid not in (
                    self.holder.pid,
                    os.getpid(),
                ):
                    processes.append(process)
        return processes

    def kill_all(self, *names: str) -> None:
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                if not names or process.name() in names:
                    process.kill()


class Lan(Fleet):
    """The server, the bridge and the clients share the machine `hub`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.environment = {name: value for name, value in self.environment.items() if "proxy" not in name.lower()}
        self.hub = Machine(SERVER)
        self.machines: dict[str, Machine] = {}
        self._programs: list[subprocess.Popen[bytes]] = []
        self.hub.run(f"ip link add lan type bridge; ip addr add {SERVER}/24 dev lan; ip link set lan up")

    @contextmanager
    def on(self, machine: Machine) -> Iterator[None]:
        self.command = (*machine.enter, *COMMAND)
        try:
            yield
        finally:
            self.command = COMMAND

    def start_server(self, *flags: str) -> Process:
        with self.on(self.hub):
            self.serving = self.server("--agents", f"tls://{SERVER}:7443", *flags)
        return self.serving

    def add_machine(self, name: str) -> Machine:
        machine = self.machines[name] = Machine(f"{SUBNET}.{len(self.machines) + 2}")
        self.hub.run(
            f"ip link add {machine.link} type veth peer name eth0 netns {machine.holder.pid};"
            f"ip link set {machine.link} master lan up"
        )
        machine.run(f"ip addr add {machine.ip}/24 dev eth0; ip link set eth0 up")
        return machine

    def join(self, name: str, *labels: str, addresses: tuple[str, ...] = (), flags: tuple[str, ...] = ()) -> Machine:
        machine = self.machines.get(name) or self.add_machine(name)
        for ip in addresses:
            self.set_up_address(name, ip)
        token = self.ok("node", "token", name, *(f"--label={label}" for label in labels)).strip()
        with self.on(machine):
            self.joined(name, token, *self._agent_flags(name), *flags)
        return machine

    def _agent_flags(self, name: str) -> tuple[str, ...]:
        data = str(self.directory / "agents" / name)
        return (
            "--server",
            f"tls://{SERVER}:7443",
            "--address",
            self.machines[name].ip,
            "--capacity",
            "8",
            "--engine",
            "none",
            "--data",
            data,
        )

    def stop_agent(self, name: str) -> None:
        self.agents[name].popen.terminate()
        self.agents[name].popen.wait()

    def start_agent(self, name: str) -> None:
        with self.on(self.machines[name]):
            self.agents[name] = self.restart_agent(name, *self._agent_flags(name))

    def set_up_address(self, name: str, ip: str) -> None:
        """Without systemd, the command prints how to run keepalived."""
        with self.on(self.machines[name]):
            result = self.rmctl("node", "address", ip)
        assert result.code == 0, result
        self.spawn(self.machines[name], *result.err.rpartition("root: ")[2].split())

    def spawn(self, machine: Machine, *command: str, **options: Any) -> subprocess.Popen[bytes]:
        with (self.directory / f"{Path(command[0]).name}.log").open("a") as log:
            defaults = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "env": {"PATH": PATH}}
            self._programs.append(subprocess.Popen([*machine.enter, *command], **defaults | options))
        return self._programs[-1]

    def cut(self, name: str) -> None:
        """The machine keeps its carrier, as behind a failed switch."""
        self.hub.run(f"ip link set {self.machines[name].link} nomaster")

    def heal(self, name: str) -> None:
        self.hub.run(f"ip link set {self.machines[name].link} master lan")

    def holders(self, ip: str) -> list[str]:
        return [name for name, machine in self.machines.items() if f" {ip}/" in machine.run("ip -4 addr")]

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Put this thread, and the threads and sockets that it creates, on the hub."""
        with network_namespace(Path(f"/proc/{self.hub.holder.pid}/ns/net")):
            yield

    def socket(self, kind: int = socket.SOCK_STREAM) -> socket.socket:
        with self.inside():
            return socket.socket(socket.AF_INET, kind)

    def connect(self, ip: str, host: str = "", timeout: float = 5.0) -> HTTPConnection:
        """Open an HTTPS connection that trusts any certificate or, without a host, a plain one. It never reconnects."""
        connection, stream = HTTPConnection(host or ip), self.socket()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        try:
            stream.settimeout(timeout)
            ip, _, port = ip.partition(":")
            stream.connect((ip, int(port or (443 if host else 80))))
            connection.sock, connection.auto_open = (
                context.wrap_socket(stream, server_hostname=host) if host else stream,
                0,
            )
        except OSError:
            stream.close()
            raise
        return connection

    def fetch(self, ip: str, host: str, timeout: float = 5.0, path: str = "/") -> tuple[int, str, bytes]:
        """Return the status, the body and the certificate. The status is 0 if there is no response."""
        try:
            connection = self.connect(ip, host, timeout)
            with connection.sock as stream:
                certificate = stream.getpeercert(binary_form=True)
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read().decode(), certificate
        except OSError as error:
            return 0, str(error), b""

    def ok(self, *args: str, stdin: str = "") -> str:
        result = self.rmctl(*args, stdin=stdin)
        assert result.code == 0, result
        return result.out

    def apply(self, kind: str, name: str, spec: Any, *flags: str) -> None:
        self.ok("apply", "-f", "-", *flags, stdin=json.dumps(a_document(kind, name, spec)))

    def get(self, target: str) -> Any:
        return json.loads(self.ok("get", target, "-o", "json"))

    def ready(self, target: str) -> Any:
        result = self.rmctl("get", target, "-o", "json")
        conditions = json.loads(result.out)["status"].get("conditions", ()) if result.code == 0 else ()
        return next((each for each in conditions if each["type"] == "Ready"), {"reason": ""})

    def wait(self, target: str, reason: str) -> str:
        return until(lambda: self.ready(target), lambda ready: ready["reason"] == reason)["message"]

    def set_certificate(self, secret: str, *hosts: str) -> bytes:
        chain, key = a_certificate(*hosts)
        self.ok("secret", "set", secret, "tls.crt", stdin=chain)
        self.ok("secret", "set", secret, "tls.key", stdin=key)
        return ssl.PEM_cert_to_DER_cert(chain)

    def start_pebble(self, **hosts: str) -> dict[str, Any]:
        """Start a test CA whose resolver knows only these hosts. Returns the edge's `acme`."""
        chain, key = a_certificate("localhost")
        (self.directory / "pebble.crt").write_text(chain)
        (self.directory / "pebble.key").write_text(key)
        self.hub.run(
            "".join(f"echo {ip} {host} >> /etc/hosts;" for host, ip in hosts.items())
            + "echo nameserver 127.0.0.1 > /etc/resolv.conf"
        )
        files = {"certificate": f"{self.directory}/pebble.crt", "privateKey": f"{self.directory}/pebble.key"}
        (config := self.directory / "pebble.json").write_text(
            json.dumps({"pebble": {"listenAddress": "127.0.0.1:14000", "httpPort": 80, **files}})
        )
        self.spawn(self.hub, "pebble", "-config", str(config), env={"PATH": PATH, "PEBBLE_VA_NOSLEEP": "1"})
        until(self.pebble_log, lambda text: "Listening on" in text)
        return {
            "email": "ops@example.com",
            "agreeToTerms": True,
            "directory": "https://localhost:14000/dir",
            "caCertificate": chain,
        }

    def pebble_log(self) -> str:
        return (self.directory / "pebble.log").read_text()

    def end(self) -> None:
        super().end()
        for machine in (self.hub, *self.machines.values()):
            machine.kill_all()
            machine.holder.communicate()
        for program in self._programs:
            program.communicate()


@contextmanager
def a_lan(*server_flags: str) -> Iterator[Lan]:
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory:
        lan = Lan(Path(directory))
        try:
            lan.start_server(*server_flags)
            tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "packingStrategy": "spread"}]
            lan.apply("pool", "default", a_pool(tiers=tiers))
            yield lan
        finally:
            lan.end()


@contextmanager
def network_namespace(path: Path) -> Iterator[None]:
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open() as own, path.open() as other:
        assert libc.setns(other.fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert libc.setns(own.fileno(), CLONE_NEWNET) == 0


def a_certificate(*hosts: str, days: float = 30, key: Any = None) -> tuple[str, str]:
    """Return a self-signed certificate and its key, as PEM."""
    key, now = key or ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, hosts[0])])
    certificate = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), now - timedelta(days=2), now + timedelta(days=days)
    )
    certificate = certificate.add_extension(x509.SubjectAlternativeName(list(map(x509.DNSName, hosts))), critical=False)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode(), private.decode()
