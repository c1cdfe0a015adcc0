"""The addresses that the agent may connect to: those of `--server`, and those that it has learned from a server."""

from __future__ import annotations

import random
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import structlog

from rmctl.agent.errors import InvalidSettings
from rmctl.agent.shim.files import read_json, replace_json
from rmctl.resources.installation import is_loopback

SOCKET_PATH_BYTES = 107

log = structlog.get_logger()


class ServerTarget(NamedTuple):
    """A server address. `name` is the gRPC target; `host` and `port` are set if the connection uses TLS."""

    name: str
    host: str = ""
    port: int = 0

    @property
    def transport(self) -> str:
        if self.host:
            return "tls"
        return "unix" if self.name.startswith("unix:") else "loopback"


def target(address: str) -> ServerTarget:
    """Parse `unix:/path`, `HOST:PORT` or `tls://HOST:PORT`. Remote hosts always use TLS. Raises InvalidSettings."""
    if address.startswith("unix:"):
        path = address.removeprefix("unix:").removeprefix("//")
        if len(path.encode()) > SOCKET_PATH_BYTES:
            raise InvalidSettings(
                f"--server: socket path is {len(path.encode())} bytes; the limit is {SOCKET_PATH_BYTES}"
            )
        return ServerTarget(f"unix:{quote(path)}")  # gRPC parses this as a URI, where # starts a fragment
    rest = address.removeprefix("tls://")
    host, _, port = rest.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise InvalidSettings(f'--server: expected unix:/path or HOST:PORT, got "{address}"')
    bare = host.strip("[]")
    if rest == address and is_loopback(bare):
        return ServerTarget(rest)
    return ServerTarget(rest, bare, int(port))


def targets(addresses: str) -> list[ServerTarget]:
    """Parse comma-separated addresses. A socket path may itself contain commas. Raises InvalidSettings."""
    separator = r",\s*(?=unix:|tls://|[^/,]+:\d+(?:,|$))" if addresses.startswith("unix:") else r"\s*,\s*"
    return [target(address) for address in re.split(separator, addresses)]


Identify = Callable[[ServerTarget], Awaitable[str | None]]
"""Returns the ID of the server that responds at an address."""


class ServerAddresses:
    """Chooses the address of each connection attempt.

    An announced address is adopted only once its server has responded there, so an agent that needs a load balancer
    or a tunnel never waits for one that it cannot reach. The learned addresses are stored together with the value of
    `--server`, and discarded if that changes.
    """

    def __init__(self, configured: str, path: Path) -> None:
        self._setting, self._path = configured, path
        self.configured = targets(configured)
        random.shuffle(self.configured)
        self._learned = self._stored = self._load()
        self._failing: set[ServerTarget] = set()
        """The learned addresses that failed their latest probe. The first round after a connection skips them."""
        self._skips_failing = False
        self.current = self.configured[0]
        self._tried: set[ServerTarget] = set()

    @property
    def all(self) -> list[ServerTarget]:
        return list(dict.fromkeys((*self.configured, *self._learned.values())))

    def settle(self) -> None:
        """Start a new round, because the current address works."""
        self._tried.clear()
        self._skips_failing = True

    def advance(self) -> bool:
        """Switch to the next address. Returns True if all have been tried, and a new round begins."""
        self._tried.add(self.current)
        skipped = self._tried | self._failing if self._skips_failing else self._tried
        if untried := [other for other in self.all if other not in skipped]:
            self.current = random.choice(untried)  # noqa: S311  it spreads the agents over the servers
            return False
        self._tried.clear()
        self.current, self._skips_failing = self.configured[0], False
        return True

    async def learn(self, announced: Mapping[str, str], identify: Identify) -> int:
        """Probe the fleet's servers, and return how many the agent can reach.

        `announced` maps each address to its server's ID, which is empty if the server is not running.
        """
        usable, running = self._usable(announced), set(announced.values()) - {""}
        learned = {address: known for address, known in self._learned.items() if address in usable}
        reached: set[str | None] = set()
        failing = set()
        for address, candidate in usable.items():
            if announced[address] and await identify(candidate) == announced[address]:
                learned[address] = candidate
                reached.add(announced[address])
            elif candidate not in self.configured:
                failing.add(candidate)
        for configured in self.configured * len(running):  # repeatedly, since it may be a load balancer's
            if not running <= reached:
                reached.add(await identify(configured))
        self._learned, self._failing = learned, failing
        self._save()
        return len(running & reached)

    def _usable(self, addresses: Iterable[str]) -> dict[str, ServerTarget]:
        """Any local user could listen at a plaintext address, so accept only the kinds that `--server` already has."""
        parsed = {}
        for address in addresses:
            with suppress(InvalidSettings):
                parsed[address] = target(address)
        trusted = {"tls", *(configured.transport for configured in self.configured)}
        return {address: candidate for address, candidate in parsed.items() if candidate.transport in trusted}

    def _load(self) -> dict[str, ServerTarget]:
        match read_json(self._path):
            case {"server": self._setting, "learned": list(learned)}:
                return self._usable(map(str, learned))
        return {}

    def _save(self) -> None:
        if self._learned == self._stored:
            return
        try:
            replace_json(self._path, {"server": self._setting, "learned": sorted(self._learned)})
        except OSError as error:
            log.warning("cannot save the servers' addresses", error=str(error))
        else:
            self._stored = self._learned
