"""The services that the HTTP API needs, supplied by the composition of the server."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.planning.preview import Explanation as Explanation  # noqa: PLC0414 (exported)
from rmctl.controllers.planning.preview import Preview as Preview  # noqa: PLC0414 (exported)
from rmctl.controllers.planning.purchases import PlannedFleet
from rmctl.controllers.planning.replay import Replay
from rmctl.controllers.providers.agent_commands import ExecJob, ReadOutput
from rmctl.placement import FleetView
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Shape
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Answer
from rmctl.resources.tier_catalog import TierCatalog
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.capacity.capacity_audit import Finding
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

if TYPE_CHECKING:  # its library takes long to load, and only servers with TLS need it
    from rmctl.api.certificate_authority import Authority


@dataclass(frozen=True)
class ServerInfo:
    """The server, as `rmctl server status` shows it. `started_at` is in unix seconds."""

    version: str
    pid: int
    data: str
    started_at: float
    listeners: tuple[str, ...] = ()
    agents: tuple[str, ...] = ()
    commit: str = ""


@dataclass(frozen=True)
class Caller:
    """The user behind a request. On the unix socket every user is an admin; elsewhere the token decides."""

    name: str
    role: str = "admin"
    projects: frozenset[str] | None = None
    """The projects that the caller is limited to; None for the whole fleet."""
    credential: str | None = None
    """The hash of the stored token or certificate behind the request: the parent of credentials derived from it."""

    @property
    def is_limited(self) -> bool:
        return self.projects is not None

    def sees(self, project: str) -> bool:
        """Fleet-wide resources have the empty project, which no limited caller has."""
        return self.projects is None or project in self.projects


Explainer = Callable[[Tx, Job], Explanation | None]
"""Explains why a job waits, by the current fleet; None if there is nothing to explain."""
Executor = Callable[[str, ExecJob | ReadOutput, float], Answer]
"""(node, command, seconds) to the answer; blocks until the node answers or the seconds have passed."""
Scratch = Callable[[Tx, Sequence[Bundle], FleetView], PlannedFleet]
"""Prepares a copy of the fleet, on which the previews of one request claim capacity one after the other.

It removes the claims that the changed bundles give back.
"""
Planner = Callable[[Tx, Bundle, bool, PlannedFleet], Sequence[Preview]]
"""(transaction, bundle, whether to trace, copy of the fleet) to the place of each of its jobs."""
ServicePlanner = Callable[[Tx, NodeService, PlannedFleet], Sequence[Preview]]
"""The job of a node service on each of its nodes."""
Replayer = Callable[[Tx, int], Replay | None]
"""Replays a placement decision, by the id of its event."""
DrainPlanner = Callable[[Tx, Sequence[str], DrainSpec], Document]
"""(transaction, nodes, spec) to what a drain would do with each job of these nodes: {jobs, warnings}."""
SparePlanner = Callable[[Tx, SparePool, PlannedFleet], str]
"""Adds the machines that a spare pool would buy. Returns why these are fewer than it lacks, or ""."""
ReservationPlanner = Callable[[Tx, Reservation, PlannedFleet], Document]
"""The place that a reservation would get now: {fits, candidates, reason}."""


@dataclass(frozen=True)
class Services:
    """The services that the routes may use beside the store.

    The server's composition fills it in once; the defaults are those of a server without the feature, which is enough
    for most tests.
    """

    store: Store
    now: Callable[[], float]
    """The time in unix seconds."""
    server: ServerInfo
    stop: Callable[[], None]
    """Asks the server to stop, and returns at once."""
    ready: Callable[[], bool] = lambda: True
    token: Callable[[], str] = lambda: ""
    """Makes a random secret."""
    tokens: Mapping[str, Caller] = field(default_factory=dict)
    """Bearer tokens of the settings; the unix socket needs none."""
    status_index: StatusIndex = field(default_factory=StatusIndex)
    explain: Explainer = lambda _tx, _job: None
    copy_fleet: Callable[[], FleetView] = FleetView
    scratch: Scratch = lambda _tx, _bundles, view: PlannedFleet(view)
    plan: Planner = lambda _tx, _bundle, _traced, _scratch: ()
    criteria: Sequence[str] = ()
    """The criteria that the rankings of pools may use."""
    foresee: ReservationPlanner = lambda _tx, _reservation, _scratch: {}
    foresee_drain: DrainPlanner = lambda _tx, _nodes, _spec: {"jobs": [], "warnings": []}
    plan_service: ServicePlanner = lambda _tx, _service, _scratch: ()
    buy_spares: SparePlanner = lambda _tx, _spares, _scratch: ""
    replay: Replayer = lambda _tx, _event: None
    recheck_seconds: float = 25.0
    """The interval at which the token behind an open stream is checked again."""
    hosts: tuple[str, ...] = ()
    """Host names under which the web pages are served, beside those of loopback."""
    authority: Authority | None = None
    """Signs client certificates; None without a TLS listener."""
    resumed: Callable[[], None] = lambda: None
    """Called when effects are no longer held: the server asks every node for its instances."""
    strays: Callable[[], Sequence[Instance]] = tuple
    """Running instances that no job wants, while effects are held."""
    compare_machines: Callable[[], Sequence[Finding]] = tuple
    """Asks the providers of machines, and returns what they and the store disagree about."""
    settle_machines: Callable[[], Sequence[Finding]] = tuple
    """As `compare_machines`, and adopts the machines that have no node."""
    preview_catalogs: Callable[[Pool], Mapping[str, TierCatalog]] | None = None
    """Asks the providers for the catalogs that a pool would get, by tier. None if the server has no cloud."""
    secrets: SecretFiles | None = None
    """The values of secrets; None if this server stores none."""
    lend: Callable[[Ref, Path, Path], None] | None = None
    """Runs the reconciles of a kind in a development session, by its project, file and socket.

    Raises Undefined or NotLent.
    """
    shape: Callable[[Ref], Shape] | None = None
    """The schema of a custom kind in a project, from the file that defines it. Raises Undefined."""
    shapes: Callable[[], Sequence[Shape]] = tuple
    """The schemas of the custom kinds that one file defines for all projects."""
    execute: Executor | None = None
    """Runs a command beside a job, or reads its output; None if this server reaches no nodes."""
