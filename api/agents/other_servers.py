"""Closes the streams of this server that a write of another server has outdated."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rmctl.controllers.providers.agents import Connections
from rmctl.store.errors import StreamMoved
from rmctl.store.notifications import EffectsResumed, StreamOwned


def follow_servers(own: str, connections: Connections, resync: Callable[[], None], notes: Sequence[object]) -> None:
    """A listener of the store of server `own`. `resync` closes all streams."""
    for note in notes:
        match note:
            case StreamOwned(node=node, server=server) if server != own:
                connections.close_one(node, str(StreamMoved(node)))
            case EffectsResumed(server=server) if server != own:
                resync()
