"""A small cloud API for `booting_hosts`, which `examples/18-providers/local_hosts.py` calls.

    POST   /hosts               {name, type, labels, userData} creates a host, and returns {id, type, labels, running}
    GET    /hosts               lists the hosts
    DELETE /hosts/ID            cuts the host's power, and deletes it
    GET    /hosts/ID/console    returns {output}

Every request needs the bearer token. Nothing is idempotent, and names need not be unique.
"""

from __future__ import annotations

import socket
import threading
from dataclasses import dataclass
from typing import Any

from flask import Flask, abort, request

from tests.support.booting_hosts import Host, Hosts

TYPES = ("small",)


@dataclass(frozen=True)
class Rented:
    host: Host
    type: str
    labels: dict[str, str]
    is_listed_late: bool

    @property
    def is_listed(self) -> bool:
        return not self.host.is_deleted and (not self.is_listed_late or "has joined" in self.host.console)


class HostService:
    def __init__(self, hosts: Hosts, token: str) -> None:
        self.loses_next_response = False
        """Whether to create the next host without responding. It is then not listed until its agent has joined."""
        self.throttles_launches = False
        """Whether to refuse launches, with an error that quotes the bearer token and the join token."""
        self._hosts, self._token = hosts, token
        self._rented: dict[str, Rented] = {}
        self._lock = threading.Lock()
        self.app = Flask(__name__)
        self.app.before_request(self._authenticate)
        self.app.post("/hosts")(self._create)
        self.app.get("/hosts")(self._list)
        self.app.delete("/hosts/<name>")(self._delete)
        self.app.get("/hosts/<name>/console")(self._console)

    def _authenticate(self) -> None:
        if request.headers.get("Authorization") != f"Bearer {self._token}":
            abort(401)

    def _create(self) -> Any:
        body = request.get_json()
        if body.keys() != {"name", "type", "labels", "userData"} or body["type"] not in TYPES:
            return f"expected a name, labels, userData, and one of the types {', '.join(TYPES)}", 400
        if self.throttles_launches:
            quoted = [line for line in body["userData"].splitlines() if line.startswith("RM_JOIN_TOKEN=")]
            return f"too many requests with {self._token} and {quoted}", 429
        with self._lock:
            host = self._hosts.launch(body["userData"])
            is_lost, self.loses_next_response = self.loses_next_response, False
            rented = self._rented[host.name] = Rented(host, body["type"], body["labels"], is_listed_late=is_lost)
        if is_lost:
            request.environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        return self._describe(rented), 201

    def _list(self) -> Any:
        return [self._describe(rented) for rented in list(self._rented.values()) if rented.is_listed]

    def _delete(self, name: str) -> Any:
        self._hosts.cut_power(self._get(name))
        return {}, 202

    def _console(self, name: str) -> Any:
        return {"output": self._get(name).console}

    def _get(self, name: str) -> Host:
        if name not in self._rented or self._rented[name].host.is_deleted:
            abort(404)
        return self._rented[name].host

    def _describe(self, rented: Rented) -> dict[str, Any]:
        is_running = not rented.host.has_powered_itself_off
        return {"id": rented.host.name, "type": rented.type, "labels": rented.labels, "running": is_running}
