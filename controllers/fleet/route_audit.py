"""Predicts which routes go down, or stay down, when a restored server is resumed."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from rmctl.resources import selectors
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.edge import SERVICE, service_name
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import RouteSpec
from rmctl.resources.names import Ref, to_display_name
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.messages import abridged
from rmctl.store import resources
from rmctl.store.capacity.capacity_audit import CapacityFinding
from rmctl.store.db.transaction import Tx

KIND = "route"
MAX_NAMED = 5

Stops = Collection[tuple[str, str, str]]
"""The project, the display name and the node of each job that resuming stops."""


def audit(
    tx: Tx, findings: Sequence[CapacityFinding], strays: Sequence[Instance], unconnected: Collection[str]
) -> Iterator[CapacityFinding]:
    """`findings` says which jobs resuming stops or removes, other than the strays whose job has been recreated."""
    stops = {_key(each.stopped, each.node) for each in findings if each.stopped}
    # Agents do not report an instance's project, but a proxy's is known.
    stray_keys = (_key(Ref("job", stray.job, PROJECT), stray.node) for stray in strays)
    stops |= {(project, job, node) for project, job, node in stray_keys if _is_proxy(project, job)}
    routes = [route for route in resources.list_all(tx, "route") if not route.spec.has_ended]
    specs = [route.spec for route in routes]
    selector = next((edge.spec.nodes for edge in resources.list_all(tx, "edge")), None)
    selected = [] if selector is None else _list_nodes(tx, selector)
    connected = [node for node in selected if node not in unconnected]

    proxy_nodes = {node for project, job, node in stops if _is_proxy(project, job)}
    for node in sorted(proxy_nodes.difference(selected)):
        effect = "its clients lose every route" if connected else "every route goes down"
        remedy = "apply the edge" if selector is None else f"run {quoted('label', Ref('node', node), selector)}"
        problem = f"is not an edge node in the backup; resuming stops its proxy, and {effect}"
        yield CapacityFinding(KIND, node, f"{problem}. To prevent that, first {remedy}")
    if specs and selector is not None and not connected and not proxy_nodes:
        problem = f"no edge node is connected, so resuming does not bring back {_describe(specs)}"
        remedy = f"If none will return, add one with {quoted('setup SERVER --edge HOST')}"
        yield CapacityFinding(KIND, "", f"{problem}. {remedy}")
    if connected and (cut_off := [spec for spec in specs if _loses_every_proxy(spec, connected, stops)]):
        yield CapacityFinding(KIND, "", f"resuming takes {_describe(cut_off)} down until a proxy has restarted")
    if emptied := [route.spec for route in routes if _loses_every_backend(route.spec, route.project, stops)]:
        yield CapacityFinding(KIND, "", f"resuming takes {_describe(emptied)} down, by stopping every job behind it")
    # No node reports its routes, so those that were added since the backup cannot be named.
    removed = (_key(each.stopped, each.node) for each in findings if each.stopped and each.kind == "remove")
    if connected and not all(_is_proxy(project, job) for project, job, _ in removed):
        message = "resuming takes down any route to the jobs that are not in the backup; first apply their bundles"
        yield CapacityFinding(KIND, "", message)


def _key(job: Ref, node: str) -> tuple[str, str, str]:
    return job.project, to_display_name("job", job.name), node


def _is_proxy(project: str, job: str) -> bool:
    return project == PROJECT and job.startswith((f"{SERVICE}/", f"{SERVICE}-"))


def _list_nodes(tx: Tx, selector: str) -> list[str]:
    matches = selectors.parse(selector).matches
    nodes = (node for node in resources.list_all(tx, "node") if not (node.status.given_up or node.deleting))
    return [node.name for node in nodes if matches(node.labels)]


def _loses_every_proxy(route: RouteSpec, nodes: Collection[str], stops: Stops) -> bool:
    return all((PROJECT, f"{service_name(route.proxy)}/primary/{node}", node) in stops for node in nodes)


def _loses_every_backend(route: RouteSpec, project: str, stops: Stops) -> bool:
    """A job may have moved since the backup, so its node is ignored."""
    stopped = {job for job_project, job, _ in stops if job_project == project}
    return route.redirect is None and bool(route.backends) and all(each.job in stopped for each in route.backends)


def _describe(routes: Sequence[RouteSpec]) -> str:
    return abridged(sorted({route.entrance + (route.path or "") for route in routes}), MAX_NAMED)
