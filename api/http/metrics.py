"""`/metrics` in the Prometheus text format, and the counters behind it."""

from __future__ import annotations

import collections
import threading
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http.move_metrics import MoveMetrics
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Hub, Threads
from rmctl.controllers.fleet.status_index import ConditionKey, Lines
from rmctl.resources.kinds.job import Job
from rmctl.store import changes, effects, pauses, queue, resources
from rmctl.store.cluster import servers
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import backups
from rmctl.store.notifications import EffectFinished, EventRecorded, Reserved, ResourceWritten
from rmctl.store.store import Store

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
POOL_GAUGES = (
    ("rm_pool_nodes", "Nodes in a pool.", "node_count"),
    ("rm_pool_live_spares", "Running spare nodes in a pool that are not in use.", "live_spares"),
    ("rm_pool_spare_target", "Spare nodes that a pool should have.", "spare_target"),
    ("rm_pool_used_capacity_fraction", "Claimed fraction of the capacity of a pool.", "used_capacity_fraction"),
    ("rm_pool_waiting_jobs", "Jobs that wait for capacity in a pool.", "waiting_jobs"),
)
COUNTERS = {
    "rm_placements_attempted_total": "Searches for a place for a job.",
    "rm_placements_succeeded_total": "Starts that a node or cloud has accepted.",
    "rm_placements_failed_total": "Searches that found no place.",
    "rm_placements_dispatch_failed_total": "Starts that failed on the way to a node or cloud.",
    "rm_jobs_rejected_total": "Starts that a node refused.",
    "rm_jobs_dropped_total": "Jobs that were given up, other than by the restart limit of an essential job.",
    "rm_bundles_broken_total": "Bundles that broke because an essential job was given up.",
    "rm_nodes_lost_total": "Nodes that were silent for so long that their jobs were started elsewhere.",
    "rm_nodes_interrupted_total": "Notices that a machine will be taken away.",
    "rm_reconcile_failures_total": "Passes that failed with an error.",
    "rm_alerts_failed_total": "Messages of alerts that could not be delivered.",
}
BY_EVENT = {
    "PlacementFailed": ("rm_placements_attempted_total", "rm_placements_failed_total"),
    "BundleBroken": ("rm_bundles_broken_total",),
    "JobDropped": ("rm_jobs_dropped_total",),
    "NodeStopped": ("rm_nodes_lost_total",),
    "NodeInterrupted": ("rm_nodes_interrupted_total",),
    "ReconcileFailed": ("rm_reconcile_failures_total",),
    "AlertFailed": ("rm_alerts_failed_total",),
}
COUNTED = frozenset({Reserved, EventRecorded, EffectFinished})
RESTART_CAUSES = ("failed", "lost", "reclaimed", "moved")
DISPATCHES = frozenset({"StartJob", "PrepareJob", "RunNode"})
REFUSED_BY_AGENT = "JOB_REJECTED"


class Metrics:
    """The route `/metrics`, and the count of HTTP responses."""

    def __init__(self, services: Services, threads: Threads, hub: Hub) -> None:
        self._services = services
        self._threads = threads
        self._counters = Counters(services.store)
        self._registry = CollectorRegistry()
        self._requests = Counter(
            "rm_http_requests", "Responses by method and status code.", ("method", "code"), registry=self._registry
        )
        started = Gauge("rm_start_time_seconds", "Start time of this server in unix seconds.", registry=self._registry)
        started.set(services.server.started_at)
        ready = Gauge("rm_ready", "1 while the server is ready.", registry=self._registry)
        ready.set_function(lambda: float(services.ready()))
        streams = Gauge("rm_http_streams", "Open watches and followed logs.", registry=self._registry)
        streams.set_function(lambda: hub.open_streams)
        self._moves = MoveMetrics(services.store, self._registry)

    def routes(self) -> list[Route]:
        return [Route("/metrics", self.show, methods=["GET"])]

    def count(self, method: str, code: int) -> None:
        known = method if method in ("GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS") else "other"
        self._requests.labels(known, str(code)).inc()

    async def show(self, _request: Request) -> Response:
        metrics = await self._threads.read(lambda tx: list(store_metrics(tx, self._services.status_index.read(tx))))
        metrics += self._counters.metrics()
        registry = CollectorRegistry()
        registry.register(_Collected(metrics))
        return Response(generate_latest(registry) + generate_latest(self._registry), media_type=CONTENT_TYPE)


class Counters:
    """Counts what has happened since the start of this server, from the notifications of the store."""

    def __init__(self, store: Store) -> None:
        self._counts = dict.fromkeys(COUNTERS, 0)
        self._restarts = dict.fromkeys(RESTART_CAUSES, 0)
        self._lock = threading.Lock()
        store.subscribe(self._committed)

    def metrics(self) -> Iterator[Metric]:
        with self._lock:
            counts, restarts = dict(self._counts), dict(self._restarts)
        for name, number in counts.items():
            yield CounterMetricFamily(name, COUNTERS[name], value=number)
        family = CounterMetricFamily("rm_job_restarts", "Restarts of jobs by cause.", labels=("cause",))
        for cause, number in restarts.items():
            family.add_metric((cause,), number)
        yield family

    def _committed(self, notes: Sequence[object]) -> None:
        names = [name for note in notes if type(note) in COUNTED for name in counter_names(note)]
        causes = [cause for note in notes if isinstance(note, ResourceWritten) for cause in restart_causes(note)]
        if names or causes:
            with self._lock:
                for name in names:
                    self._counts[name] += 1
                for cause in causes:
                    self._restarts[cause] += 1


def counter_names(note: object) -> tuple[str, ...]:
    """The counters that a notification increments.

    A placement is attempted when capacity is claimed or none is found. It succeeds when the agent accepts the start.
    """
    match note:
        case Reserved():
            return ("rm_placements_attempted_total",)
        case EventRecorded(type=type_):
            return BY_EVENT.get(type_, ())
        case EffectFinished(kind=kind, state="applied") if kind in DISPATCHES:
            return ("rm_placements_succeeded_total",)
        case EffectFinished(kind=kind, state="rejected", code=code) if kind in DISPATCHES and code != "cancelled":
            refused = code.startswith(REFUSED_BY_AGENT)
            return ("rm_jobs_rejected_total",) if refused else ("rm_placements_dispatch_failed_total",)
        case _:
            return ()


def restart_causes(note: ResourceWritten) -> list[str]:
    """The causes whose count a write of a job has raised."""
    before, after = note.before, note.resource
    if not isinstance(before, Job) or not isinstance(after, Job) or before.status.restarts == after.status.restarts:
        return []
    old, new = before.status.restarts, after.status.restarts
    return [cause for cause in RESTART_CAUSES if getattr(new, cause) > getattr(old, cause)]


def store_metrics(tx: Tx, lines: Lines) -> Iterator[Metric]:
    """Gauges of the store. Pools are the only resources whose name is a label, since they are few."""
    unsettled = lines.unsettled.values()
    waits = sorted((line.waiting_since, line.kind) for line in unsettled if line.waiting_since is not None)
    oldest_wait = {kind: since for since, kind in reversed(waits)}
    moving = collections.Counter(line.kind for line in unsettled if line.moving)
    yield _family("rm_resources", "Resources by condition.", ConditionKey._fields, lines.condition_counts.items())
    yield _family(
        "rm_oldest_waiting_seconds",
        "Time since the oldest resource that is not ready began to wait.",
        ("kind",),
        [((kind,), max(0.0, tx.now - since)) for kind, since in oldest_wait.items()],
    )
    open_effects = effects.count_open(tx).items()
    yield _family("rm_effects_open", "Effects that are not finished.", ("provider", "state"), open_effects)
    yield GaugeMetricFamily("rm_moves_open", "Migrations that are not finished.", value=moving["migration"])
    yield GaugeMetricFamily("rm_drains_open", "Drains that are not finished.", value=moving["drain"])
    yield GaugeMetricFamily("rm_queue_depth", "Keys in the work queue.", value=queue.depth(tx))
    oldest = queue.oldest_due(tx)
    late = 0.0 if oldest is None else max(0.0, tx.now - oldest)
    yield GaugeMetricFamily("rm_queue_oldest_due_seconds", "Time since the oldest due key became due.", value=late)
    yield GaugeMetricFamily("rm_held", "1 while effects are held.", value=float(pauses.find_hold(tx) is not None))
    running = len(servers.list_live(tx)) if tx.server else 1
    yield GaugeMetricFamily("rm_servers", "Servers that run on this store.", value=running)
    backup = backups.last(tx)
    at = 0.0 if backup is None else float(backup["at"])
    yield GaugeMetricFamily("rm_last_backup_seconds", "Time of the newest verified backup in unix seconds.", value=at)
    yield GaugeMetricFamily("rm_revision", "The newest revision.", value=changes.head(tx))
    pools = resources.list_all(tx, "pool")
    for name, help_text, field in POOL_GAUGES:
        yield _family(name, help_text, ("pool",), [((pool.name,), getattr(pool.status, field)) for pool in pools])
    spend = [((pool.name,), pool.status.spend.per_hour) for pool in pools if pool.status.spend is not None]
    yield _family("rm_pool_spend_per_hour", "Price per hour of the machines that a pool has ordered.", ("pool",), spend)


def _family(
    name: str, help_text: str, labels: tuple[str, ...], found: Iterable[tuple[tuple[str, ...], float]]
) -> Metric:
    family = GaugeMetricFamily(name, help_text, labels=labels)
    for values, number in sorted(found):
        family.add_metric(values, number)
    return family


class _Collected:
    """Presents metrics that were read before as a collector."""

    def __init__(self, metrics: list[Metric]) -> None:
        self._families = metrics

    def collect(self) -> Iterator[Metric]:
        yield from self._families
