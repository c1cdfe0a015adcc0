"""Converts an edge node's request counts to the report that the controllers read."""

from __future__ import annotations

import math
from collections import defaultdict

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.requests import STATUS_CLASSES
from rmctl.resources.records.responses import EdgeReport, InstanceResponses

MAX_REQUESTS = 10**9
"""More than a proxy can serve in a minute. Much larger counts would exceed the precision of the significance test."""


def parse_edge_report(requests: wire.Requests) -> EdgeReport:
    """Leave out the edge's own responses, and counts that cannot be true."""
    if requests.counts_instances:
        rows = [
            (
                each.route_uid,
                InstanceResponses(each.lineup, each.instance, each.requests, each.errors, each.unanswered, each.slow),
            )
            for each in requests.by_instance
        ]
    else:
        rows = [
            (each.route_uid, InstanceResponses("", "", sum(each.by_status_class), each.by_status_class[-1]))
            for each in requests.recent
            if each.job and len(each.by_status_class) == len(STATUS_CLASSES)
        ]
    routes = defaultdict(list)
    for uid, row in rows:
        if row.errors + row.unanswered <= row.requests <= MAX_REQUESTS:
            routes[uid].append(row)
    counted = {tag: seconds for tag, seconds in requests.counted_seconds.items() if math.isfinite(seconds)}
    return EdgeReport(dict(routes), requests.counts_instances, counted)
