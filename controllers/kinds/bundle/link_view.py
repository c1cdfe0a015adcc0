"""The state from which a bundle's links are derived."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import list_edge_nodes
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.agent_report import Inventory
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.links import FIREWALL


@dataclass(frozen=True)
class LinkView:
    inventories: Mapping[str, Inventory] = field(default_factory=dict)
    """Those of the jobs' nodes, the edge's nodes and the earlier recipients, if they still exist."""
    edge_nodes: Sequence[str] = ()
    effects: Sequence[EffectRecord] = ()
    epoch: int = 0

    def can_set_rules(self, node: str) -> bool:
        return node in self.inventories and FIREWALL in self.inventories[node].driver_ids


def observe_links(bundle: Bundle, jobs: Sequence[Job], reader: FleetReader) -> LinkView | None:
    linked = list(filter(is_linked, jobs))
    if not linked and bundle.status.links is None:
        return None
    has_edge_ports = any(job.spec.edge_only_ports or job.status.local_edge_ports for job in linked)
    edge = list_edge_nodes(reader) if has_edge_ports else ()
    effects = reader.effects(bundle.uid)
    recipients = () if bundle.status.links is None else bundle.status.links.digests
    names = {*edge, *recipients, *(each.target for each in effects), *(job.status.node or "" for job in linked)}
    inventories = {}
    for name in sorted(filter(None, names)):
        if reader.by_name(Node, name) is not None and (facts := reader.facts(name)) is not None:
            inventories[name] = facts.inventory
    return LinkView(inventories, edge, effects, reader.epoch())


def is_linked(job: Job) -> bool:
    return job.spec.is_on_spread_network or bool(job.spec.edge_only_ports or job.status.local_edge_ports)
