"""Chooses the context that `rmctl login` writes. A fleet is recognized by its CA's key, never by its address."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import Any

from rmctl.api.pinned_authority import PIN_PREFIX, fetch_pinned, pin_of
from rmctl.cli import messages
from rmctl.cli.client.transport.address import ServerAddress, parse_addresses
from rmctl.cli.client.transport.contexts import contexts_file
from rmctl.cli.client.transport.http import describe_connection_error
from rmctl.cli.errors import Unreachable, UsageError

Entry = dict[str, str]
PIN_HINT = "ask an admin for the line that `rmctl config users` prints"


def find_saved(document: dict[str, Any], target: str, wanted: str | None) -> str:
    """Return the context with this name or address. Raises UsageError, because a server is never trusted blindly."""
    contexts: dict[str, Entry] = document.get("contexts", {})
    if target in contexts:
        return target
    if ":" not in target:
        raise UsageError(messages.NO_CONTEXT.format(path=contexts_file(), name=target), hint="rmctl config contexts")
    names = [name for name, entry in contexts.items() if entry.get("server") == target and wanted in (None, name)]
    if len(names) != 1:
        raise UsageError(f"--pin is required to verify {target}", hint=PIN_HINT)
    return names[0]


def pin_context(document: dict[str, Any], target: str, pin: str, wanted: str | None) -> tuple[str, Entry]:
    """Verify the server, and return a context's name and entry. Only a context of the same fleet is reused."""
    if not re.fullmatch(f"{PIN_PREFIX}[0-9a-f]{{64}}", pin):
        raise UsageError(f"--pin: expected {PIN_PREFIX} and 64 hexadecimal digits", hint=PIN_HINT)
    contexts: dict[str, Entry] = document.get("contexts", {})
    if target in contexts:
        wanted, target = target, contexts[target].get("server", "")
    addresses = parse_addresses(target)
    if "http://" in target or any(address.scheme == "unix" for address in addresses):
        raise UsageError(f"--pin requires an address that starts with https://, got {target}")
    addresses = [address._replace(scheme="https") for address in addresses]
    server = ",".join(map(str, addresses))

    same_fleet = [name for name, entry in contexts.items() if _find_pin(entry) == pin]
    if wanted in contexts and wanted not in same_fleet:
        hint = "choose another name with --context, or remove that context with `rmctl config remove`"
        raise UsageError(f'context "{wanted}" belongs to another fleet: its CA does not match the pin', hint=hint)
    same_fleet.sort(key=lambda name: (contexts[name].get("server") != server, name != document.get("current-context")))
    host = addresses[0].host.strip("[]")
    numbered = chain([host], (f"{host}-{number}" for number in count(2)))
    name = wanted or next(chain(same_fleet, (name for name in numbered if name not in contexts)))

    pem = _fetch_authority(addresses, pin)
    path = contexts_file().absolute().with_name(f"{pin.removeprefix(PIN_PREFIX)[:32]}-ca.pem")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.write_bytes(pem)
    return name, {**contexts.get(name, {}), "server": server, "authority": str(path)}


def _find_pin(entry: Entry) -> str | None:
    with suppress(KeyError, OSError, ValueError):
        return pin_of(Path(entry["authority"]).read_bytes())
    return None


def _fetch_authority(addresses: list[ServerAddress], pin: str) -> bytes:
    """Ask the first server that responds. Raises Unreachable."""
    failures = []
    for address in addresses:
        try:
            pem = fetch_pinned(pin, address.host.strip("[]"), address.port)
        except OSError as error:
            why = "the TLS handshake failed" if isinstance(error, ssl.SSLError) else describe_connection_error(error)
            failures.append(messages.UNREACHABLE.format(address=address, why=why))
            continue
        if pem is None:
            raise Unreachable(f"the CA of {address} does not match the pin, so nothing was sent to it", hint=PIN_HINT)
        return pem
    raise Unreachable("; ".join(failures))
