"""Reads the request counts that the edge nodes report, for the route's presenter and the metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.requests import BUCKET_MILLISECONDS, STATUS_CLASSES, RequestCounts
from rmctl.store import job_usage, resources
from rmctl.store.db.transaction import Tx

LABELS = ("project", "name", "node")
BUCKET_LABELS = (*(str(bound / 1000) for bound in BUCKET_MILLISECONDS), "+Inf")


@dataclass
class Load:
    """The recent requests of a route, or of one of its jobs, summed over the edge nodes."""

    per_second: float = 0.0
    counts: RequestCounts = field(default_factory=RequestCounts)

    def add(self, counts: RequestCounts, seconds: float) -> None:
        self.per_second += counts.total / seconds
        self.counts.merge(counts)


@dataclass
class RouteLoad:
    total: Load = field(default_factory=Load)
    by_job: defaultdict[str, Load] = field(default_factory=lambda: defaultdict(Load))
    """By wire name. The empty name stands for the edge's own responses."""


@dataclass(frozen=True)
class EdgeLoad:
    routes: Mapping[str, RouteLoad]
    """By UID. Routes without recent requests are omitted."""
    incomplete_nodes: tuple[str, ...]
    """The edge nodes whose requests are missing, or only partly counted."""


def read_load(tx: Tx) -> EdgeLoad | None:
    """Return about the last minute's requests, or None if no edge node has reported any counts."""
    reports = _read_reports(tx)
    routes: defaultdict[str, RouteLoad] = defaultdict(RouteLoad)
    counting = {node: report for node, report in reports.items() if report.recent_seconds > 0}
    for report in counting.values():
        for uid, job, counts in _parse(report.recent):
            routes[uid].total.add(counts, report.recent_seconds)
            routes[uid].by_job[job].add(counts, report.recent_seconds)
    incomplete = tuple(node for node, report in reports.items() if node not in counting or report.incomplete)
    return EdgeLoad(dict(routes), incomplete) if counting else None


def request_metrics(tx: Tx) -> Iterator[Metric]:
    """Label the series by node, because each agent's totals restart with that agent."""
    requests = CounterMetricFamily("rm_route_requests", "Requests by status class.", labels=(*LABELS, "code"))
    seconds = HistogramMetricFamily("rm_route_request_seconds", "Request duration at the edge.", labels=LABELS)
    reports = _read_reports(tx)
    routes = {route.uid: route for route in resources.list_all(tx, "route")} if reports else {}
    for node, report in reports.items():
        for uid, _, counts in _parse(each for each in report.totals if each.route_uid in routes):
            labels = (routes[uid].project, routes[uid].name, node)
            for status_class, count in zip(STATUS_CLASSES, counts.by_status_class, strict=True):
                requests.add_metric((*labels, status_class), count)
            buckets = list(zip(BUCKET_LABELS, accumulate(counts.by_duration), strict=True))
            seconds.add_metric(labels, buckets, counts.milliseconds / 1000)
    yield from (requests, seconds)


def _read_reports(tx: Tx) -> dict[str, wire.Requests]:
    """Only edge nodes can supply counts. The report of one that has sent none is empty."""
    nodes = sorted({node for edge in resources.list_all(tx, "edge") for node in edge.status.nodes})
    samples = job_usage.read_samples(tx, nodes) if nodes else {}
    return {node: wire.Usage.FromString(samples.get(node, b"")).requests for node in nodes}


def _parse(messages: Iterable[wire.RequestCounts]) -> Iterator[tuple[str, str, RequestCounts]]:
    for each in messages:
        if (len(each.by_status_class), len(each.by_duration)) == (len(STATUS_CLASSES), len(BUCKET_LABELS)):
            counts = RequestCounts(list(each.by_status_class), list(each.by_duration), each.milliseconds)
            yield each.route_uid, each.job, counts
