"""TLS with the server's own CA, for users and agents, and the certificates that must be rejected."""

from __future__ import annotations

import datetime as dt
import http.client
import ssl
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import anyio
import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from grpc import aio

from rmctl.agent.errors import InvalidSettings, JoinRejected
from rmctl.agent.server.addresses import target
from rmctl.agent.server.identity import TrustStore
from rmctl.api.certificate_authority import Authority
from rmctl.api.pinned_authority import SERVER_NAME, fetch_certificate_chain
from tests.support.cli_runs import CliResult
from tests.support.fleet import COMMAND, Fleet, a_fleet

PATH = "/apis/rmctl/v1/bundles"


class Listeners:
    """A server with every kind of listener, and its ports."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        fleet.server("--http", "https://127.0.0.1:0", "--http", "127.0.0.1:0", "--agents", "tls://127.0.0.1:0")
        addresses = fleet.rmctl("server", "status", "-o", "jsonpath={.listeners[1]} {.listeners[2]} {.agents[1]}").out
        self.secure, self.plain, self.agents = (int(listener.rpartition(":")[2]) for listener in addresses.split())
        self.tls = fleet.directory / "tls"

    def context(self, certificate: Path | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=str(self.tls / "ca.pem"))
        if certificate is not None:
            context.load_cert_chain(certificate)
        return context

    def get(self, certificate: Path | None = None, **headers: str) -> int:
        """Returns the response's status code. Raises OSError if the handshake fails."""
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.secure, timeout=30, context=self.context(certificate)
        )
        try:
            connection.request("GET", PATH, headers=headers)
            return connection.getresponse().status
        finally:
            connection.close()

    def rmctl(self, server: str, *args: str, **more: str) -> CliResult:
        environment = {**self.fleet.environment, "RMCTL_AUTHORITY": str(self.tls / "ca.pem"), **more}
        result = subprocess.run(
            [*COMMAND, "--server", server, *args], env=environment, capture_output=True, text=True, check=False
        )
        return CliResult(result.returncode, result.stdout, result.stderr)


@pytest.fixture(scope="module")
def listeners() -> Iterator[Listeners]:
    with a_fleet() as fleet:
        yield Listeners(fleet)


class Signer:
    """Signs certificates that the server must reject."""

    def __init__(self, pem: bytes) -> None:
        self.key: Any = serialization.load_pem_private_key(pem, None)
        self.certificate = x509.load_pem_x509_certificate(pem)

    def sign(
        self,
        directory: Path,
        *,
        begins: float = -1,
        ends: float = 1,
        use: x509.ObjectIdentifier = ExtendedKeyUsageOID.CLIENT_AUTH,
    ) -> Path:
        """Writes a certificate and key for `ben`. `begins` and `ends` are in days from now."""
        key = ec.generate_private_key(ec.SECP256R1())
        now = dt.datetime.now(dt.UTC)
        built = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "ben")]))
            .issuer_name(self.certificate.subject)
            .serial_number(x509.random_serial_number())
            .public_key(key.public_key())
            .not_valid_before(now + dt.timedelta(days=begins))
            .not_valid_after(now + dt.timedelta(days=ends))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([use]), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        path = directory / "shown.pem"
        path.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
            + built.public_bytes(serialization.Encoding.PEM)
        )
        return path


def issued(listeners: Listeners, directory: Path, name: str, role: str) -> Path:
    path = directory / f"{name}.pem"
    result = listeners.fleet.rmctl("config", "certificate", name, "--role", role, "--to", str(path))
    assert result.code == 0, result.err
    return path


def an_invalid_certificate(case: str, listeners: Listeners, directory: Path) -> Path:
    own = Signer((listeners.tls / "authority.pem").read_bytes())
    match case:
        case "another CA, same name":
            other = Authority(directory / "other", ())
            return (
                Signer((directory / "other" / "authority.pem").read_bytes()).sign(directory) if other.pem else directory
            )
        case "expired":
            return own.sign(directory, begins=-9, ends=-1)
        case "not yet valid":
            return own.sign(directory, begins=1, ends=9)
        case "for servers":
            return own.sign(directory, use=ExtendedKeyUsageOID.SERVER_AUTH)
        case "the server's own":
            return listeners.tls / "server.pem"
        case _:
            leaf = issued(listeners, directory, "leaf", "viewer")
            return Signer(leaf.read_bytes()).sign(directory)


@pytest.mark.req("B98")
@pytest.mark.parametrize(
    "what",
    ["another CA, same name", "expired", "not yet valid", "for servers", "the server's own", "signed by a client's"],
)
def test_invalid_client_certificates_are_rejected_in_the_handshake(listeners, tmp_path, what):
    certificate = an_invalid_certificate(what, listeners, tmp_path)
    with pytest.raises(OSError, match=r"alert|reset|closed|EOF|Broken"):
        listeners.get(certificate)
    assert listeners.get() == 401  # the server is still up, and still requires credentials


def test_a_certificate_is_looked_up_for_every_call(listeners, tmp_path):
    """A certificate signed by this CA is still rejected if it was never issued, or has been revoked."""
    own = Signer((listeners.tls / "authority.pem").read_bytes())
    assert listeners.get(own.sign(tmp_path)) == 401
    certificate = issued(listeners, tmp_path, "ben", "viewer")
    assert listeners.get(certificate) == 200
    rejected = listeners.rmctl(
        f"https://127.0.0.1:{listeners.secure}", "delete", "pool/default", RMCTL_CERTIFICATE=str(certificate)
    )
    assert (rejected.code, rejected.err) == (
        3,
        'rmctl: error: (Forbidden) viewer "ben" may not delete pools: this requires the operator role\n',
    )
    assert listeners.fleet.rmctl("config", "revoke", "ben").code == 0
    assert listeners.get(certificate) == 401


def test_a_token_authenticates_on_the_tls_listener(listeners):
    token = listeners.fleet.rmctl("config", "token", "ana", "--role", "viewer").out.strip()
    assert listeners.get(Authorization=f"Bearer {token}") == 200
    seen = listeners.rmctl(f"https://127.0.0.1:{listeners.secure}", "get", "pools", RMCTL_TOKEN=token)
    assert (seen.code, "pool/default" in seen.out) == (0, True)
    unknown = listeners.rmctl(
        f"https://127.0.0.1:{listeners.secure}", "get", "pools", RMCTL_TOKEN=token, RMCTL_AUTHORITY=""
    )
    assert (unknown.code, "the server's certificate is not trusted: " in unknown.err) == (4, True)
    assert "cannot reach the server" not in unknown.err
    assert "hint: set RMCTL_AUTHORITY" in unknown.err


def test_a_context_without_the_ca_is_told_the_flag_that_adds_it(listeners, tmp_path):
    address, config = f"https://127.0.0.1:{listeners.secure}", {"RMCTL_CONFIG": str(tmp_path / "config.toml")}
    assert listeners.rmctl(address, "config", "add", "prod", "--address", address, **config).code == 0
    refused = listeners.rmctl(address, "get", "pools", RMCTL_AUTHORITY="", **config)
    assert refused.code == 4
    assert refused.err.splitlines()[1] == (
        'hint: context "prod" lacks this server\'s CA certificate; repeat `rmctl config add prod` with '
        "--authority FILE, where FILE is the output of `rmctl config authority` on the server"
    )


@pytest.mark.req("B103")
def test_a_tls_mismatch_between_client_and_listener_is_explained(listeners):
    def get_pools(server: str) -> tuple[int, str]:
        result = listeners.rmctl(server, "get", "pools")
        return result.code, result.err

    for port in (listeners.secure, listeners.agents):
        address = f"http://127.0.0.1:{port}"
        assert get_pools(address) == (4, f"rmctl: error: {address}: the server requires TLS\n")
    address = f"https://127.0.0.1:{listeners.plain}"
    assert get_pools(address) == (4, f"rmctl: error: {address}: the server does not use TLS\n")
    assert (listeners.get(), listeners.fleet.rmctl("get", "pools").code) == (401, 0)


def test_an_agent_joins_over_tls_and_pins_the_ca(listeners):
    fleet = listeners.fleet
    agent = fleet.agent("node-t", "--capacity", "2", "--server", f"tls://127.0.0.1:{listeners.agents}")
    assert agent.line.startswith("rmctl agent ready   node-t")
    assert (fleet.directory / "agents" / "node-t" / "ca.pem").read_bytes() == (listeners.tls / "ca.pem").read_bytes()
    assert fleet.rmctl("wait", "node/node-t", "--for=Ready", "--timeout", "60s").code == 0
    agent.popen.terminate()
    agent.popen.wait()
    command = [*COMMAND, "agent", "--node", "node-t", "--server", f"tls://127.0.0.1:{listeners.agents}"]
    with subprocess.Popen(command, env=fleet.environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as again:
        assert again.stdout is not None
        assert again.stdout.readline().startswith(b"rmctl agent ready   node-t")  # no token: uses its stored CA
        again.terminate()


def test_an_agent_rejects_a_server_whose_ca_does_not_match_its_token(listeners, tmp_path):
    secret = listeners.fleet.rmctl("node", "token", "node-u").out.strip().partition(".")[0]
    command = [
        *COMMAND,
        "agent",
        "--node",
        "node-u",
        "--data",
        str(tmp_path),
        "--server",
        f"tls://127.0.0.1:{listeners.agents}",
    ]
    environment = {**listeners.fleet.environment, "RM_JOIN_TOKEN": f"{secret}.{'0' * 64}"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 3
    assert result.stderr.splitlines()[-1] == (
        f"rmctl: error: 127.0.0.1:{listeners.agents} is not the server that issued the join token: "
        "its CA does not match"
    )


@pytest.mark.anyio
async def test_an_agent_sends_nothing_to_an_impostor(tmp_path):
    """The certificate has the right name but a different CA, so the agent never opens its stream."""
    ours, theirs = Authority(tmp_path / "ours", ()), Authority(tmp_path / "theirs", ())
    received: list[object] = []

    class Listening(grpc.GenericRpcHandler):
        def service(self, handler_call_details: object) -> None:
            received.append(handler_call_details)

    server = aio.server()
    server.add_generic_rpc_handlers((Listening(),))
    port = server.add_secure_port("127.0.0.1:0", theirs.grpc_credentials())
    await server.start()
    try:
        (tmp_path / "ca.pem").write_bytes(ours.pem)
        credentials = TrustStore(tmp_path / "ca.pem", ours.digest).credentials("127.0.0.1", port)
        options = (("grpc.ssl_target_name_override", SERVER_NAME),)
        async with aio.secure_channel(f"127.0.0.1:{port}", credentials, options=options) as channel:
            with pytest.raises(aio.AioRpcError) as raised:
                await channel.unary_unary("/rmctl.agent.v1.Agents/Session")(b"secret")
        assert (raised.value.code(), received) == (grpc.StatusCode.UNAVAILABLE, [])
        with pytest.raises(JoinRejected):
            await anyio.to_thread.run_sync(TrustStore(tmp_path / "new.pem", ours.digest).credentials, "127.0.0.1", port)
        assert len(await anyio.to_thread.run_sync(fetch_certificate_chain, "127.0.0.1", port)) == 2
    finally:
        await server.stop(None)


def test_a_remote_server_is_not_trusted_without_a_ca_digest(tmp_path):
    with pytest.raises(InvalidSettings, match="the first connection needs a join token that identifies its CA"):
        TrustStore(tmp_path / "ca.pem", "").credentials("198.51.100.7", 7443)


@pytest.mark.parametrize(
    ("address", "dialled"),
    [
        ("unix:/run/a.sock", ("unix:/run/a.sock", "", 0)),
        ("127.0.0.1:1", ("127.0.0.1:1", "", 0)),
        ("tls://127.0.0.1:1", ("127.0.0.1:1", "127.0.0.1", 1)),
        ("198.51.100.7:7443", ("198.51.100.7:7443", "198.51.100.7", 7443)),
        ("[2001:db8::1]:7443", ("[2001:db8::1]:7443", "2001:db8::1", 7443)),
        ("manager.example:7443", ("manager.example:7443", "manager.example", 7443)),
    ],
)
def test_agents_use_tls_for_every_remote_address(address, dialled):
    assert tuple(target(address)) == dialled


def test_a_certificate_that_expires_soon_or_lacks_a_name_is_reissued(tmp_path):
    first = Authority(tmp_path, ("127.0.0.1",))
    before = (tmp_path / "server.pem").read_bytes()
    assert (first.renew(), (tmp_path / "server.pem").read_bytes()) == (False, before)
    again = Authority(tmp_path, ("127.0.0.1", "manager.example"))
    named = (tmp_path / "server.pem").read_bytes()
    assert (again.digest, named != before) == (first.digest, True)
    Authority(tmp_path, ("127.0.0.1", "manager.example"), renew_days=400)
    assert (tmp_path / "server.pem").read_bytes() != named
    assert all(path.stat().st_mode & 0o077 == 0 for path in tmp_path.iterdir())


def test_each_agent_listener_loads_a_certificate_once(tmp_path, monkeypatch):
    """gRPC aborts if one connection's handshake replaces the certificate during another's."""
    loaded, load = [], grpc.ssl_server_certificate_configuration
    monkeypatch.setattr(grpc, "ssl_server_certificate_configuration", lambda pairs: loaded.append(pairs) or load(pairs))
    authority, server = Authority(tmp_path, (), renew_days=400), grpc.server(ThreadPoolExecutor(1))
    ports = [server.add_secure_port("127.0.0.1:0", authority.grpc_credentials()) for _ in range(2)]
    server.start()
    try:
        (before,) = {fetch_certificate_chain("127.0.0.1", port)[0] for port in ports * 3}
        assert (len(loaded), authority.renew()) == (2, True)
        (after,) = {fetch_certificate_chain("127.0.0.1", port)[0] for port in ports * 3}
        assert (len(loaded), after != before) == (4, True)
    finally:
        server.stop(None).wait()


def test_a_server_with_two_agent_listeners_presents_its_certificate_on_both() -> None:
    with a_fleet() as fleet:
        fleet.server("--agents", "tls://127.0.0.1:0", "--agents", "tls://127.0.0.2:0")
        addresses = fleet.rmctl("server", "status", "-o", "jsonpath={.agents[1]} {.agents[2]}").out.split()
        first, second = (fetch_certificate_chain(*target(address)[1:]) for address in addresses)
        assert (len(first), first) == (2, second)


def test_an_agent_given_a_plain_address_for_a_tls_server_suggests_the_fix(listeners: Listeners) -> None:
    token = listeners.fleet.rmctl("node", "token", "plain").out.strip()
    address = f"127.0.0.1:{listeners.agents}"
    result = listeners.fleet.rmctl("agent", "--node", "plain", "--server", address, "--token", token)
    assert (result.code, result.err.splitlines()[-1]) == (
        2,
        f"rmctl: error: --server: {address} requires TLS: use --server tls://{address}",
    )
