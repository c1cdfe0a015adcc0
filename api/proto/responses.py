"""Converts an edge node's request counts to the report that the controllers read."""

from __future__ import annotations

import math
from collections import Counter, defaultdict

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.requests import STATUS_CLASSES
from rmctl.resources.records.responses import EdgeReport, InstanceResponses, Tally

MAX_REQUESTS = 10**9
"""More than a proxy can serve in a minute. Much larger counts would exceed the precision of the significance test."""


def parse_edge_report(requests: wire.Requests) -> EdgeReport:
    """Leave out the edge's own responses, and counts that cannot be true."""
    if requests.counts_instances:
        sizes = Counter((each.route_uid, each.lineup) for each in requests.by_instance)
        rows = [
            (each.route_uid, _parse_responses(each, is_alone=sizes[each.route_uid, each.lineup] == 1))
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
        adds_up = row.errors + row.unanswered + row.slow + row.others <= row.requests <= MAX_REQUESTS
        if adds_up and row.late <= row.slow and row.repeats <= row.errors:
            routes[uid].append(row)
    counted = {tag: seconds for tag, seconds in requests.counted_seconds.items() if math.isfinite(seconds)}
    seconds = requests.recent_seconds if 0 <= requests.recent_seconds < math.inf else 0.0
    return EdgeReport(dict(routes), requests.counts_instances, counted, seconds)


def _parse_responses(counts: wire.InstanceResponses, *, is_alone: bool) -> InstanceResponses:
    """Give a lone instance that serves most requests the benefit of whatever its edge cannot tell."""
    row = InstanceResponses(*(getattr(counts, name) for name in InstanceResponses._fields))
    if not is_alone or Tally.of([row]).is_mostly_bad:
        return row
    if not counts.HasField("repeats"):
        row = row._replace(repeats=row.errors)
    if not counts.HasField("others"):  # long polls may have replaced their own 404s
        row = row._replace(unanswered=0, slow=row.slow + row.unanswered)
    return row
