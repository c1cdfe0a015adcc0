"""Decides whether a node that has missed its heartbeats is overdue, or the server itself may be at fault."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.store.cluster.servers import Server

RECHECK_SECONDS = 0.5
CATCH_UP_SECONDS = 1.0
"""After a stall, a server may renew its lease before it has stored the heartbeats that arrived meanwhile."""


class HearingVerdict(NamedTuple):
    is_overdue: bool
    next_check: float | None = None
    """When the verdict could change without a write."""


@dataclass(frozen=True)
class Hearing:
    """When some nodes were last heard."""

    facts: Mapping[str, NodeFacts] = field(default_factory=dict)
    started_at: float = 0.0
    """Since when the server has been listening."""
    servers: Mapping[str, Server | None] = field(default_factory=dict)
    """If there are several servers, the one that holds each node's stream."""
    stall_end: float = 0.0

    @classmethod
    def read(cls, nodes: Iterable[str], reader: FleetReader) -> Hearing:
        facts = {name: each for name in sorted(nodes) if (each := reader.facts(name))}
        servers = {name: reader.server_of(name) for name in facts}
        return cls(facts, reader.listening_since(*facts.values()), servers, reader.server_stall_end())

    def judge(
        self,
        node: NodeFacts,
        witnesses: Sequence[NodeFacts],
        now: float,
        after_seconds: float = 0.0,
        silent_since: float | None = None,
    ) -> HearingVerdict:
        """Silence counts only while the witnesses are being heard, because the server itself may stall.

        After an interruption of theirs, a server start or an agent's clean exit, at least `silentSeconds` must pass.
        `silent_since` is set if the node has already been marked as silent.
        """
        if silent_since is None and not (node.pace_seconds and now >= node.late_at):
            return HearingVerdict(is_overdue=False)
        since = max(node.last_heartbeat, self.started_at, *(each.steady_since for each in witnesses))
        is_fast = since == node.last_heartbeat and all(each.pace_seconds for each in (node, *witnesses))
        earliest = node.overdue_at if is_fast else since + node.silent_seconds
        due = max(earliest, since + after_seconds)
        if not all(each.pace_seconds for each in witnesses):  # they cannot reveal a stall, so await its backlog
            due = max(due, (now if silent_since is None else silent_since) + after_seconds)
        is_doubtful = any(each.pace_seconds and now > each.late_at for each in witnesses)
        is_doubtful |= is_fast and silent_since is None and not self._has_live_server(node, witnesses)
        is_doubtful |= silent_since is None and abs(now - self.stall_end) < CATCH_UP_SECONDS
        if now < due or is_doubtful:
            return HearingVerdict(is_overdue=False, next_check=max(due, now + RECHECK_SECONDS))
        return HearingVerdict(is_overdue=True)

    def _has_live_server(self, node: NodeFacts, witnesses: Sequence[NodeFacts]) -> bool:
        """Return False if the node may be unheard only because its server has failed."""
        server = self.servers.get(node.node)
        heard = (each.last_heartbeat for each in witnesses if self.servers.get(each.node) == server)
        return server is None or max((server.renewed_at, *heard)) > node.late_at
