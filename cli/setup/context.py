"""Gives the client a context for the fleet, and tests it."""

from __future__ import annotations

import getpass
import shlex
import socket
import ssl
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

from rmctl.api.pinned_authority import is_same_authority
from rmctl.cli.client import paths
from rmctl.cli.client.transport.address import parse_addresses
from rmctl.cli.client.transport.contexts import CREDENTIAL_ENV_VARS, contexts_file
from rmctl.cli.client.transport.http import ApiClient, ClientCredentials
from rmctl.cli.commands.config import LOCAL, preferred_listener, read_contexts, write_contexts
from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import out, safe, warn
from rmctl.cli.setup.connection import Connection, resolve_host_name
from rmctl.cli.setup.host import server_api
from rmctl.cli.setup.host.facts import CONNECT_TIMEOUT_SECONDS
from rmctl.cli.setup.plan import API_PORT, WILDCARDS, Endpoint, SetupPlan, parse_endpoints, unused_name
from rmctl.resources.commands import quoted


def ensure_context(plan: SetupPlan, server: Connection) -> str | None:
    """Return the context's name, or None if the server has no TCP listener."""
    fleet = server.call(server_api.read_fleet, plan.server_data)
    listener = preferred_listener(list(fleet.api_listeners))
    if listener is None:
        remedy = f'send the setting http = ["0.0.0.0:{API_PORT}"] with --config'
        warn(f"no context was added, because the server has no TCP listener for clients; {remedy}")
        return None
    scheme, endpoint = listener.partition(":")[0], Endpoint.parse(listener)
    tunnel = f"{scheme}://127.0.0.1:{endpoint.port}"
    direct = _find_direct_address(server.target, endpoint, fleet.authority) if scheme == "https" else None
    document = read_contexts()
    contexts = document.setdefault("contexts", {})
    machine_id = plan.head.facts.machine_id
    name = next((name for name, entry in contexts.items() if _is_for(entry, fleet.authority, machine_id)), None)
    if name is None:
        name = unused_name(plan.head.facts.name, {*contexts, LOCAL})
        user, token = _issue_token(plan, server)
        identity = {"authority": _save_authority(name, fleet.authority)} if fleet.authority else {"machine": machine_id}
        contexts[name] = {"server": direct or tunnel, "token": token, **identity}
        current = document.setdefault("current-context", name)
        is_reinstalled = direct and contexts.get(current, {}).get("server") == direct
        if is_reinstalled or plan.request.restore:
            document["current-context"] = name
        write_contexts(document)
        out(safe(f"context {name} added: {direct or tunnel}, as the admin {user}"))
    elif plan.request.restore or plan.settings.changes("http") or (direct and contexts[name].get("server") == tunnel):
        contexts[name]["server"] = direct or tunnel
        write_contexts(document)
        out(safe(f"context {name} now connects to {direct or tunnel}"))
    if contexts[name].get("server") == tunnel and tunnel != direct:
        remote = Endpoint("127.0.0.1", endpoint.port) if endpoint.host in WILDCARDS else endpoint
        out(safe(f"This machine cannot reach the API at {listener}, so context {name} needs a tunnel:"))
        out(safe("  " + shlex.join(["ssh", "-fN", "-L", f"{endpoint.port}:{remote}", server.target])))
    else:
        _test_context(name, contexts[name])
    return name


def _find_direct_address(target: str, listener: Endpoint, authority: str) -> str | None:
    """An adopted server's certificate may have the host's IP address, but not the name that ssh uses."""
    hosts = [resolve_host_name(target)]
    with suppress(OSError, ValueError):
        hosts.append(socket.gethostbyname(hosts[0]))
    if listener.host not in WILDCARDS and not listener.is_loopback:
        hosts.append(listener.host)
    endpoints = (Endpoint(host, listener.port) for host in dict.fromkeys(hosts))
    return next((f"https://{endpoint}" for endpoint in endpoints if _is_answering(endpoint, authority)), None)


def list_answering_contexts(authorities: Collection[str]) -> Iterator[str]:
    """Return the addresses in this client's contexts at which a server with one of these CAs is running."""
    for entry, authority in product(read_contexts().get("contexts", {}).values(), authorities):
        if _is_for(entry, authority, machine_id=""):
            endpoints = parse_endpoints(entry.get("server", "").split(","))
            yield from (str(endpoint) for endpoint in endpoints if _is_answering(endpoint, authority))


def _is_answering(endpoint: Endpoint, authority: str) -> bool:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cadata=authority)
    with suppress(OSError, ValueError), socket.create_connection(endpoint, CONNECT_TIMEOUT_SECONDS) as plain:
        tls.wrap_socket(plain, server_hostname=endpoint.host).close()
        return True
    return False


def _is_for(entry: dict[str, str], authority: str, machine_id: str) -> bool:
    """A fleet is recognized by its CA. A server that listens only on loopback has none."""
    if not authority:
        return entry.get("machine") == machine_id
    with suppress(KeyError, OSError, ValueError):
        return is_same_authority(Path(entry["authority"]).read_text().strip(), authority)
    return False


def _issue_token(plan: SetupPlan, server: Connection) -> tuple[str, str]:
    """Return a new user and its token. Reusing a name would revoke another client's token."""
    users = server.call(server_api.request, plan.server_data, "tokens/users")["items"]
    name = unused_name(
        f"{getpass.getuser()}-{socket.gethostname().partition('.')[0]}", {user["name"] for user in users}
    )
    response = server.call(server_api.request, plan.server_data, "tokens/users", {"name": name, "role": "admin"})
    return name, response["token"]


def _save_authority(context: str, authority: str) -> str:
    directory = contexts_file().absolute().parent
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = directory / f"{unused_name(f'{context}-ca', {path.stem for path in directory.iterdir()})}.pem"
    path.write_text(f"{authority}\n")
    return str(path)


def _test_context(name: str, entry: dict[str, str]) -> None:
    credentials = ClientCredentials(**{key: entry.get(key) for key in CREDENTIAL_ENV_VARS})
    try:
        with closing(ApiClient(parse_addresses(entry.get("server", "")), credentials)) as client:
            client.get(paths.SERVER)
    except CliError as error:
        hint = f"to replace it, run {quoted('config remove', name)}, and then this command again"
        raise CliError(f"the hosts are ready, but context {name} does not work: {error.message}", hint=hint) from None
