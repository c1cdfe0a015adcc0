"""The resource that an action applies to, and which of its changes invalidate a preview."""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import quote

from rmctl.api.http.pages.render import HOME, page_url
from rmctl.api.http.presentation import show
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.canonical_json import Document, canonical, digest_of
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.volume import Action as VolumeAction
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref, display_ref, to_display_name
from rmctl.resources.registry import stored_kind
from rmctl.store import nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource


class ActionTarget(NamedTuple):
    """The current state of what an action applies to. Runs and the server have a `document`, but no `resource`."""

    document: Document
    now: float
    version: str = ""
    """A digest of what must not change between an action's preview and its write."""
    resource: AnyResource | None = None
    jobs: tuple[Job, ...] = ()
    """The jobs that the resource owns."""
    hosted: int = 0
    """The number of jobs that hold capacity on a node."""
    operations: tuple[VolumeAction, ...] = ()
    """The operations that a volume could carry out now."""

    @property
    def kind(self) -> str:
        return str(self.document["kind"])

    @property
    def name(self) -> str:
        return str(self.document["metadata"]["name"])

    @property
    def display_name(self) -> str:
        return to_display_name(self.kind, self.name)

    @property
    def project(self) -> str:
        return str(self.document["metadata"].get("namespace") or "")

    @property
    def ref(self) -> Ref:
        return Ref(self.kind, self.name, self.project)

    @property
    def page(self) -> str:
        """The URL of the target's page. Runs and the server are not resources, so they are special cases."""
        special = {"run": f"{HOME}/runs/{quote(self.name)}", "server": HOME}
        return special.get(self.kind) or page_url(self.kind, self.name, self.project)

    @property
    def title(self) -> str:
        if self.kind == "server":
            return "the server"
        return display_ref(self.kind, str(self.document["metadata"].get("key") or self.name))

    @property
    def path(self) -> str:
        """The target's API path."""
        namespace = f"/namespaces/{quote(self.project)}" if self.project else ""
        return f"{ROOT}{namespace}/{stored_kind(self.kind).plural}/{quote(self.name)}"

    def field(self, part: str, name: str) -> object:
        return (self.document.get(part) or {}).get(name)


def read_target(tx: Tx, ref: Ref) -> ActionTarget:
    """Load a resource as an action's target. Raises NotFound."""
    resource = resources.get(tx, ref)
    jobs = tuple(child for child in resources.children(tx, resource.uid) if isinstance(child, Job))
    target = ActionTarget(show(tx, resource), tx.now, _version(tx, resource, jobs), resource, jobs)
    match resource:
        case Node():
            owners = {allocation.owner for allocation in ledger.list_allocations(tx, node=ref.name)}
            return target._replace(hosted=sum(owner.kind == "job" for owner in owners))
        case Volume():
            return target._replace(operations=_possible_operations(tx, resource))
        case _:
            return target


def _possible_operations(tx: Tx, volume: Volume) -> tuple[VolumeAction, ...]:
    """The API also accepts a backup on an unresponsive node, but it would only wait, and hold up a restore."""
    node = _find_node(tx, volume)
    is_readable = node is not None and node.status.phase == "running"
    actions: tuple[VolumeAction, ...] = ("backup", "restore") if is_readable else ("restore",)
    return tuple(action for action in actions if volume_requests.accepts(tx, volume.ref, action))


def _find_node(tx: Tx, volume: Volume) -> Node | None:
    return resources.by_name(tx, Node, volume.node) if volume.node else None


def _version(tx: Tx, resource: AnyResource, jobs: tuple[Job, ...]) -> str:
    """Digest what people have asked of the resource, and the facts that a decision about it rests on.

    The resource version would not do: during an incident, it changes faster than anyone can read a preview.
    """
    requested = [resource.uid, resource.generation, resource.deleting, {**resource.labels}, {**resource.annotations}]
    overrides = [
        (job.name, job.spec.active, job.annotations.get(PROTECTED_UNTIL))
        for job in jobs
        if not job.spec.active or PROTECTED_UNTIL in job.annotations
    ]
    return digest_of(canonical([*requested, overrides, _decisive_facts(tx, resource)]))


def _decisive_facts(tx: Tx, resource: AnyResource) -> list[object]:
    match resource:
        case Bundle(status=status) if status.active is not None:
            request = status.active.request
            return [*_release(resource), status.active.role, status.active.term, request and request.role]
        case Bundle() | NodeService():
            return _release(resource)
        case Job(status=status):
            # A crashing service begins an attempt every few seconds, but a new attempt of finite work is other work.
            attempt = status.attempt if resource.spec.runs_to_completion else 0
            return [attempt, status.migration, status.moves_made, status.protection and status.protection.until]
        case Node(status=status):
            blocks = sorted({block.reason for block in status.no_schedule})
            return [_liveness(tx, resource), blocks, status.is_shutting_down]
        case Volume(status=status):
            node = _find_node(tx, resource)
            identified = (status.current, status.last_backup, status.operation, *status.unclaimed)
            return [node and _liveness(tx, node), status.state, status.users, *(it and it.id for it in identified)]
        case _:
            return []


def _release(owner: Bundle | NodeService) -> list[object]:
    rollout = owner.status.rollout
    return [rollout.target, rollout.halt is not None, rollout.promoted]


def _liveness(tx: Tx, node: Node) -> list[object]:
    """Heartbeats count only for an unresponsive node, where one means that it has returned. Silent equals lost."""
    facts = nodes.facts(tx, node.name)
    if facts is None or not node.status.is_unresponsive:
        return [node.status.phase]
    return [facts.last_heartbeat, node.status.given_up]
