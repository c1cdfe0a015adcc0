"""How the edge's proxies are run, as far as both the server and the agent need to know."""

from __future__ import annotations

from typing import NamedTuple

CONFIG = "proxy.conf"
REVISION_SOCKET = "revision.sock"
"""A socket in the job's directory on which a proxy responds with the revision of its configuration.

HAProxy adds a body with a word `HOST=N` per host, where N is 0 if no backend passes its health check, or if the
latest requests all got no HTTP response.
"""
MASTER_SOCKET = "master.sock"
HELD_BACKENDS = "held.json"
"""Maps each HAProxy backend that is holding requests to the seconds after which the agent closes its streams."""
LOGGED_ROUTES = "routes.json"
"""Maps each HAProxy backend to its route's `uid` and the tags of its `instances`."""
ABANDONED_REQUESTS = "abandoned.list"
"""An empty ACL, to which the agent adds the numbers of the open requests whose clients have left."""
CHECKS_BACKEND = "checks"
"""A backend without traffic, which has a server for each `BackendCheck`."""
STREAM_NICE = 1
"""The priority that marks WebSockets and event streams, because HAProxy's list of sessions shows no headers."""
REQUEST_DRAIN_SECONDS = 5.0
"""How long a draining edge node waits for a request. It is short, because new connections are waiting meanwhile."""
PROXY_DRAIN_SECONDS = 10.0
"""How long it waits altogether, since each idle connection can begin one more request."""


class Program(NamedTuple):
    """`run` and `check` are the arguments that precede the name of the configuration file."""

    run: tuple[str, ...]
    check: tuple[str, ...]
    reload_signal: str


_NGINX = ("-p", ".", "-c")
PROGRAMS = {
    "haproxy": Program(("-W", "-db", "-S", f"unix@{MASTER_SOCKET},mode,600", "-f"), ("-c", "-f"), "USR2"),
    "nginx": Program(_NGINX, ("-t", *_NGINX), "HUP"),
}
