"""The addresses and ports to which the edge's proxies may send traffic.

A proxy's job records them in its status. A job on a lost node can be deleted while its proxy is still running. The
proxy is then a stray, and the node's facts hold the record until its agent reports that the proxy is gone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from rmctl.placement.fleet import ProxyTarget
from rmctl.resources.canonical_json import without
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.labels import PROXY_LABEL
from rmctl.resources.records.agent_report import Instance, NodeFacts
from rmctl.store import nodes, resources
from rmctl.store.db.transaction import Tx

Targets = Mapping[str, Mapping[str, str]]
"""See `JobStatus.proxy_targets`."""


def index_by_port(
    proxies: Iterable[Job], facts: Mapping[str, NodeFacts], known_nodes: Mapping[str, Node]
) -> dict[str, list[ProxyTarget]]:
    """Leave out the edge nodes that have been deleted, terminated or declared lost."""
    by_address = defaultdict(list)
    for name in sorted(facts):
        by_address[facts[name].inventory.address].append(name)
    targets = set()
    for edge_node, routes in _records(proxies, facts):
        if edge_node in known_nodes and not known_nodes[edge_node].status.given_up:
            for endpoint, bundle in (item for backends in routes.values() for item in backends.items()):
                address, _, port = endpoint.rpartition(":")
                targets.add(ProxyTarget(port, tuple(by_address[address.strip("[]")]), edge_node, bundle))
    by_port: dict[str, list[ProxyTarget]] = {}
    for target in sorted(targets):
        by_port.setdefault(target.port, []).append(target)
    return by_port


def has_targets(tx: Tx, node: str) -> bool:
    """Return True if a proxy on the node points to any backend. Raises Corrupt."""
    facts = {each.node: each for each in nodes.facts_of(tx, [node])}
    proxies = (job for job in resources.labelled(tx, "job", PROXY_LABEL, "true") if isinstance(job, Job))
    return any(any(routes.values()) for edge_node, routes in _records(proxies, facts) if edge_node == node)


def _records(proxies: Iterable[Job], facts: Mapping[str, NodeFacts]) -> Iterator[tuple[str, Targets]]:
    for proxy in proxies:
        yield proxy.spec.job_name, proxy.status.proxy_targets or {}
    for node in facts.values():
        for targets in node.stray_proxies.values():
            yield node.node, targets


def record_stray(tx: Tx, proxy: Job) -> None:
    if (facts := nodes.facts(tx, proxy.spec.job_name)) is not None:
        strays = {**facts.stray_proxies, proxy.uid: proxy.status.proxy_targets or {}}
        nodes.put_facts(tx, replace(facts, stray_proxies=strays))


def surviving_strays(facts: NodeFacts, reported: Iterable[Instance]) -> dict[str, Targets]:
    alive = {instance.uid for instance in reported if instance.alive}
    return {uid: targets for uid, targets in facts.stray_proxies.items() if uid in alive}


def forget_stray(tx: Tx, exited: Instance) -> None:
    facts = nodes.facts(tx, exited.node)
    if facts is not None and exited.uid in facts.stray_proxies:
        nodes.put_facts(tx, replace(facts, stray_proxies=without(dict(facts.stray_proxies), exited.uid)))
