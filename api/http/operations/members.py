"""Lists the servers that share the store, for `rmctl get servers`."""

from __future__ import annotations

import socket

from rmctl.api.http.services import ServerInfo
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.store import nodes
from rmctl.store.cluster import servers, streams
from rmctl.store.cluster.servers import Server
from rmctl.store.db.transaction import Tx


def member_documents(tx: Tx, own: ServerInfo) -> list[Document]:
    """Return the servers sorted by name. A server that has restarted is listed only once."""
    if not tx.server:
        standalone = Server("", socket.gethostname(), "".join(own.agents[-1:]), own.version, own.started_at, tx.now)
        return [_document(tx, standalone, sum(facts.connected for facts in nodes.all_facts(tx)))]
    counts = streams.count_by_server(tx)
    newest = {(server.name, server.address): server for server in servers.list_all(tx) if server.address}
    return [_document(tx, newest[key], counts.get(newest[key].id, 0)) for key in sorted(newest)]


def _document(tx: Tx, server: Server, connected: int) -> Document:
    return {
        "name": server.name,
        "state": "lost" if server.lost_at is not None or server.is_overdue(tx.now) else "running",
        "nodes": connected,
        "address": server.address,
        "version": server.version,
        "startedAt": rfc3339(server.started_at),
        "renewedAt": rfc3339(server.renewed_at),
    }
