"""Makes new connections to a proxy wait, without any privilege, until another proxy can take them.

A listener on one address takes precedence over the proxy's wildcard. If it ignores every packet, clients repeat their
SYN, whereas a closed port would fail them. Established connections are unaffected, and the delay ends with the agent.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import product

import psutil

IP_MINTTL, IPV6_MINHOPCOUNT = 21, 73
MAX_TTL = 255


@contextmanager
def delaying_connections(addresses: Iterable[str], ports: Iterable[int]) -> Iterator[None]:
    with ExitStack() as listeners:
        for address, port in product(addresses, ports):
            with suppress(OSError):  # the address is gone, or the proxy does not share its port
                listener = listeners.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                if listener.family == socket.AF_INET:
                    listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, MAX_TTL)
                else:
                    listener.setsockopt(socket.IPPROTO_IPV6, IPV6_MINHOPCOUNT, MAX_TTL)
                listener.bind((address, port))
                listener.listen(0)  # a neighbor can send the highest TTL, but then fills the backlog
        yield


def list_local_addresses() -> set[str]:
    addresses = (each for interface in psutil.net_if_addrs().values() for each in interface)
    return {each.address for each in addresses if each.family in (socket.AF_INET, socket.AF_INET6)}
