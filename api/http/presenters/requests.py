"""A route's request rate, errors and latency, as table cells and as a section of its report."""

from __future__ import annotations

from itertools import accumulate

from rmctl.api.http.presenters.report import Link, Row, Section
from rmctl.api.http.route_requests import EdgeLoad, Load, RouteLoad
from rmctl.resources.kinds.route import Route
from rmctl.resources.names import job_display_name, job_ref
from rmctl.resources.records.requests import BUCKET_MILLISECONDS, RequestCounts

COLUMNS = (
    ("Req/s", "Requests per second in the last minute. A + means that an edge node's count is incomplete."),
    ("5xx", "The share of those requests that got a server error."),
    ("P95", "The duration within which 95% of them ended."),
)
PERCENTILE = 0.95


def request_cells(route: object, edge: EdgeLoad | None) -> tuple[str, ...]:
    if edge is None or not isinstance(route, Route) or route.spec.host is None:
        return ("-",) * len(COLUMNS)
    rate, *others = _cells(edge.routes.get(route.uid, RouteLoad()).total)
    return (f"{rate}+" if edge.incomplete_nodes else rate, *others)


def requests_section(route: Route, edge: EdgeLoad | None) -> Section:
    if edge is None or route.spec.host is None:
        return Section("requests", "Requests", ())
    rows: list[Row] = [("SERVED BY", *(name.upper() for name, _ in COLUMNS)), ("all", *request_cells(route, edge))]
    for job, load in sorted(edge.routes.get(route.uid, RouteLoad()).by_job.items()):
        server = Link(job_ref(job, route.project), job_display_name(job)) if job else "the edge itself"
        rows.append((server, *_cells(load)))
    caveat = f" (incomplete on {', '.join(edge.incomplete_nodes)})" if edge.incomplete_nodes else ""
    return Section("requests", f"Requests in the last minute{caveat}", tuple(rows), has_header=True)


def _cells(load: Load) -> tuple[str, str, str]:
    counts = load.counts
    if not counts.total:
        return "0", "-", "-"
    return (
        _format_amount(load.per_second),
        f"{_format_amount(100 * counts.server_errors / counts.total)}%",
        _p95(counts),
    )


def _format_amount(amount: float) -> str:
    """Never round down to zero, which would hide a rare error."""
    if 0 < amount < 0.1:
        return "<0.1"
    return f"{round(amount, 1):g}" if amount < 10 else f"{amount:.0f}"


def _p95(counts: RequestCounts) -> str:
    if not (total := sum(counts.by_duration)):
        return "-"
    for bound, count in zip(BUCKET_MILLISECONDS, accumulate(counts.by_duration), strict=False):
        if count >= PERCENTILE * total:
            return f"<{bound}ms" if bound < 1000 else f"<{bound / 1000:g}s"
    return f">{BUCKET_MILLISECONDS[-1] / 1000:g}s"
