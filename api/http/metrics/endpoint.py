"""Serves `/metrics` in the Prometheus text format, and maintains its counters."""

from __future__ import annotations

import collections
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http.expiries import Expiry, list_expiries
from rmctl.api.http.metrics.move_metrics import MoveMetrics
from rmctl.api.http.metrics.usage_metrics import PoolUsageMetrics, job_usage_metrics
from rmctl.api.http.route_requests import request_metrics
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Hub, Threads
from rmctl.controllers.fleet.status_index import ConditionKey, StatusSnapshot
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import to_display_name
from rmctl.resources.records.effect_kinds import ASSIGNMENTS, RUN_MACHINE
from rmctl.resources.records.problem import SERVER_DELAYS
from rmctl.store import changes, effects, pauses, queue, resources, server_problems
from rmctl.store.capacity import fleet_capacity
from rmctl.store.cluster import roster, servers
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import backups
from rmctl.store.notifications import EffectFinished, EventRecorded, Reserved, ResourceWritten
from rmctl.store.store import Store

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
POOL_GAUGES = (
    ("rm_pool_nodes", "Nodes in a pool.", "node_count"),
    ("rm_pool_live_spares", "Running, unused spare nodes in a pool.", "live_spares"),
    ("rm_pool_spare_target", "Desired number of spare nodes in a pool.", "spare_target"),
    ("rm_pool_used_capacity_fraction", "Allocated fraction of a pool's available capacity.", "used_capacity_fraction"),
    ("rm_pool_waiting_jobs", "Jobs waiting for capacity in a pool.", "waiting_jobs"),
)
GPU_GAUGES = (
    ("rm_pool_gpus", "GPUs of a pool's available nodes.", "capacity"),
    ("rm_pool_claimed_gpus", "GPUs held by a pool's jobs and active reservations.", "amount"),
)
COUNTERS = {
    "rm_placements_attempted_total": "Job placement attempts.",
    "rm_placements_succeeded_total": "Job starts accepted by a node.",
    "rm_placements_failed_total": "Placement attempts that found no suitable node.",
    "rm_placements_dispatch_failed_total": "Job starts that did not reach a node, and cloud launches that failed.",
    "rm_jobs_rejected_total": "Job starts rejected by a node.",
    "rm_jobs_dropped_total": "Jobs that failed permanently, excluding essential jobs that hit their restart limit.",
    "rm_bundles_broken_total": "Bundles marked as broken because an essential job failed permanently.",
    "rm_nodes_lost_total": "Unresponsive nodes that were declared lost and had their jobs rescheduled.",
    "rm_nodes_interrupted_total": "Interruption notices for machines that are about to be reclaimed.",
    "rm_reconcile_failures_total": "Reconciles that failed with an error.",
    "rm_alerts_failed_total": "Alert notifications that could not be delivered.",
}
COUNTERS_BY_EVENT = {
    "PlacementFailed": ("rm_placements_attempted_total", "rm_placements_failed_total"),
    "BundleBroken": ("rm_bundles_broken_total",),
    "JobDropped": ("rm_jobs_dropped_total",),
    "NodeStopped": ("rm_nodes_lost_total",),
    "NodeInterrupted": ("rm_nodes_interrupted_total",),
    "ReconcileFailed": ("rm_reconcile_failures_total",),
    "AlertFailed": ("rm_alerts_failed_total",),
}
COUNTED_NOTIFICATIONS = frozenset({Reserved, EventRecorded, EffectFinished})
RESTART_CAUSES = ("failed", "lost", "reclaimed", "moved")
DISPATCHES = ASSIGNMENTS | {RUN_MACHINE}
REJECTED_BY_AGENT = "JOB_REJECTED"


class Metrics:
    """Serves `/metrics` and counts HTTP responses."""

    def __init__(self, services: Services, threads: Threads, hub: Hub, job_streams: Callable[[], float]) -> None:
        self._services = services
        self._threads = threads
        self._counters = Counters(services.store)
        self._usage = PoolUsageMetrics()
        self._registry = CollectorRegistry()
        self._requests = Counter(
            "rm_http_requests", "Responses by method and status code.", ("method", "code"), registry=self._registry
        )
        started = Gauge("rm_start_time_seconds", "Server start time, in Unix seconds.", registry=self._registry)
        started.set(services.server.started_at)
        ready = Gauge("rm_ready", "1 if the server is ready, otherwise 0.", registry=self._registry)
        ready.set_function(lambda: float(services.ready() and services.store.outage is None))
        streams = Gauge("rm_http_streams", "Open watch and log streams.", registry=self._registry)
        streams.set_function(lambda: hub.open_streams)
        Gauge("rm_streams", "Open streams into jobs.", registry=self._registry).set_function(job_streams)
        self._moves = MoveMetrics(services.store, self._registry)

    def routes(self) -> list[Route]:
        return [Route("/metrics", self.show, methods=["GET"]), Route("/metrics/jobs", self.show_jobs, methods=["GET"])]

    def count(self, method: str, code: int) -> None:
        label = method if method in ("GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS") else "other"
        self._requests.labels(label, str(code)).inc()

    async def show(self, _request: Request) -> Response:
        metrics = await self._threads.read(
            lambda tx: [
                *store_metrics(tx, self._services.status_index.read(tx)),
                _server_problems(tx, self._services.store),
                _earliest_expiries(list_expiries(tx, self._services.authority), tx.now),
                *self._usage.read(tx),
                *request_metrics(tx),
            ]
        )
        metrics += self._counters.metrics()
        return Response(_format(metrics) + generate_latest(self._registry), media_type=CONTENT_TYPE)

    async def show_jobs(self, _request: Request) -> Response:
        """Serve the series that are labelled by job. They are separate because their number grows with the fleet."""
        return Response(await self._threads.read(lambda tx: _format(job_usage_metrics(tx))), media_type=CONTENT_TYPE)


class Counters:
    """Counters since server startup, updated from store notifications."""

    def __init__(self, store: Store) -> None:
        self._counts = dict.fromkeys(COUNTERS, 0)
        self._restarts = dict.fromkeys(RESTART_CAUSES, 0)
        self._lock = threading.Lock()
        store.subscribe(self._on_commit)

    def metrics(self) -> Iterator[Metric]:
        with self._lock:
            counts, restarts = dict(self._counts), dict(self._restarts)
        for name, count in counts.items():
            yield CounterMetricFamily(name, COUNTERS[name], value=count)
        family = CounterMetricFamily("rm_job_restarts", "Job restarts by cause.", labels=("cause",))
        for cause, count in restarts.items():
            family.add_metric((cause,), count)
        yield family

    def _on_commit(self, notifications: Sequence[object]) -> None:
        names = [
            name
            for notification in notifications
            if type(notification) in COUNTED_NOTIFICATIONS
            for name in counter_names(notification)
        ]
        causes = [
            cause
            for notification in notifications
            if isinstance(notification, ResourceWritten)
            for cause in restart_causes(notification)
        ]
        if names or causes:
            with self._lock:
                for name in names:
                    self._counts[name] += 1
                for cause in causes:
                    self._restarts[cause] += 1


def counter_names(notification: object) -> tuple[str, ...]:
    """Return the names of the counters that a notification increments.

    A placement counts as attempted when capacity is allocated or no node fits, and as succeeded when the agent accepts
    the start request. A launch can fail a placement, but only the start on the new instance completes it.
    """
    match notification:
        case Reserved():
            return ("rm_placements_attempted_total",)
        case EventRecorded(type=type_):
            return COUNTERS_BY_EVENT.get(type_, ())
        case EffectFinished(kind=kind, state="applied") if kind in ASSIGNMENTS:
            return ("rm_placements_succeeded_total",)
        case EffectFinished(kind=kind, state="rejected", code=code) if kind in DISPATCHES and code != "cancelled":
            rejected = code.startswith(REJECTED_BY_AGENT)
            return ("rm_jobs_rejected_total",) if rejected else ("rm_placements_dispatch_failed_total",)
        case _:
            return ()


def restart_causes(notification: ResourceWritten) -> list[str]:
    """Return the restart causes whose counts this job write incremented."""
    before, after = notification.before, notification.resource
    if not isinstance(before, Job) or not isinstance(after, Job) or before.status.restarts == after.status.restarts:
        return []
    old, new = before.status.restarts, after.status.restarts
    return [cause for cause in RESTART_CAUSES if getattr(new, cause) > getattr(old, cause)]


def store_metrics(tx: Tx, lines: StatusSnapshot) -> Iterator[Metric]:
    """Yield gauges read from the store. Only pools and volumes are named in labels, as they are few."""
    unsettled = lines.unsettled.values()
    waits = sorted((line.waiting_since, line.kind) for line in unsettled if line.waiting_since is not None)
    oldest_wait = {kind: since for since, kind in reversed(waits)}
    moving = collections.Counter(line.kind for line in unsettled if line.moving)
    yield _family("rm_resources", "Resources by condition.", ConditionKey._fields, lines.condition_counts.items())
    yield _family(
        "rm_oldest_waiting_seconds",
        "How long the oldest unready resource has been waiting.",
        ("kind",),
        [((kind,), max(0.0, tx.now - since)) for kind, since in oldest_wait.items()],
    )
    open_effects = effects.count_open(tx).items()
    yield _family("rm_effects_open", "Unfinished effects.", ("provider", "state"), open_effects)
    yield GaugeMetricFamily("rm_moves_open", "Migrations in progress.", value=moving["migration"])
    yield GaugeMetricFamily("rm_drains_open", "Drains in progress.", value=moving["drain"])
    yield GaugeMetricFamily("rm_queue_depth", "Keys in the work queue.", value=queue.depth(tx))
    oldest = queue.oldest_due(tx)
    delay = 0.0 if oldest is None else max(0.0, tx.now - oldest)
    yield GaugeMetricFamily("rm_queue_oldest_due_seconds", "How long the oldest ready key has waited.", value=delay)
    yield GaugeMetricFamily("rm_held", "1 if effects are paused.", value=float(pauses.find_hold(tx) is not None))
    running = len(servers.list_live(tx)) if tx.server else 1
    yield GaugeMetricFamily("rm_servers", "Running servers that share this store.", value=running)
    yield GaugeMetricFamily(
        "rm_servers_lost", "Lost servers that have not been removed.", value=len(roster.list_lost(tx))
    )
    backup = backups.last(tx)
    at = 0.0 if backup is None else float(backup["at"])
    yield GaugeMetricFamily("rm_last_backup_seconds", "Unix time of the latest verified backup.", value=at)
    yield GaugeMetricFamily("rm_revision", "Latest store revision.", value=changes.head(tx))
    yield from _volume_metrics(tx)
    pools = resources.list_all(tx, "pool")
    for name, help_text, field in POOL_GAUGES:
        yield _family(name, help_text, ("pool",), [((pool.name,), getattr(pool.status, field)) for pool in pools])
    gpus = lines.gpus_by_pool(fleet_capacity.unavailable_nodes(tx))
    for name, help_text, field in GPU_GAUGES:
        yield _family(name, help_text, ("pool",), [((pool,), getattr(total, field)) for pool, total in gpus.items()])
    spend = [((pool.name,), pool.status.spend.per_hour) for pool in pools if pool.status.spend is not None]
    yield _family("rm_pool_spend_per_hour", "Hourly cost of the instances launched by a pool.", ("pool",), spend)
    promises = ((pool.name, conditions.find(pool.status.conditions, "Survives")) for pool in pools)
    known = [((name,), int(held.status == "True")) for name, held in promises if held and held.status != "Unknown"]
    yield _family(
        "rm_pool_survives", "1 if a pool would survive the losses in its `survive`, else 0.", ("pool",), known
    )


def _server_problems(tx: Tx, store: Store) -> Metric:
    current = {problem.reason for problem in server_problems.list_all(tx, store)}
    samples = [((reason,), float(reason in current)) for reason in SERVER_DELAYS]
    return _family("rm_server_problem", "1 if the server has this problem, otherwise 0.", ("reason",), samples)


def _earliest_expiries(expiries: Sequence[Expiry], now: float) -> Metric:
    """There is no series per credential, because viewers may read metrics but not the list of users."""
    kinds = sorted({expiry.kind for expiry in expiries})
    samples = [((kind,), min(expiry.at - now for expiry in expiries if expiry.kind == kind)) for kind in kinds]
    return _family("rm_expiry_seconds", "Time until the first credential of a kind expires.", ("kind",), samples)


def _volume_metrics(tx: Tx) -> Iterator[Metric]:
    """Cover only persistent and backed-up volumes, because any job can have a scoped one."""
    sizes, times = [], []
    for volume in resources.list_all(tx, "volume"):
        labels, status = (volume.project, to_display_name("volume", volume.name)), volume.status
        if (status.persistent or volume.spec.backup) and status.current and status.current.size_bytes is not None:
            sizes.append((labels, status.current.size_bytes))
        if volume.spec.backup:
            times.append((labels, status.last_backup.at if status.last_backup else 0))
    yield _family("rm_volume_size_bytes", "Disk space used by a volume's current copy.", ("project", "name"), sizes)
    yield _family("rm_volume_last_backup_seconds", "Unix time of a volume's last backup.", ("project", "name"), times)


def _format(metrics: Iterable[Metric]) -> bytes:
    registry = CollectorRegistry()
    registry.register(_StaticCollector(list(metrics)))
    return generate_latest(registry)


def _family(
    name: str, help_text: str, labels: tuple[str, ...], samples: Iterable[tuple[tuple[str, ...], float]]
) -> Metric:
    family = GaugeMetricFamily(name, help_text, labels=labels)
    for values, value in sorted(samples):
        family.add_metric(values, value)
    return family


class _StaticCollector:
    """Adapts precomputed metrics to the collector interface."""

    def __init__(self, metrics: list[Metric]) -> None:
        self._families = metrics

    def collect(self) -> Iterator[Metric]:
        yield from self._families
