"""The part of HAProxy's configuration that logs requests, in the format that `records/requests.py` parses.

HAProxy's own counters restart at every reload, so the log is the only source of the request metrics too.
"""

from __future__ import annotations

import json

from rmctl.controllers.providers.agent_commands import File
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.proxies import ABANDONED_REQUESTS, LOGGED_ROUTES
from rmctl.resources.records.requests import CLIENT_CLOSED, LATE_HEADER
from rmctl.resources.records.responses import PROMPT_SECONDS

SAMPLED_LINES_PER_SECOND = 100

# Only a route's backend raises a request to the level `notice`. That leaves out probes, failed handshakes and unknown
# hosts, and a request that an old worker passes on, which the newest worker logs. The client's own text comes last.
FRONTEND = """\
    log stdout len 1024 format raw local0 notice
    log-format "rq %[date(0,ms)] %[var(txn.route)] %s %[var(txn.weight)] %ST %Ta %B {state} {request}\""""
TERMINATION_STATE = "%ts%[var(txn.left)]%[var(txn.late)]"
"""Older agents expect four characters, and read the first two."""
# Only the log is affected, because a client that has closed its side of the connection may still be reading.
MARK_ABANDONED = f"""
    unique-id-format %rt
    acl abandoned unique-id -m str -f {ABANDONED_REQUESTS}
    http-response set-var(txn.left) str({CLIENT_CLOSED}) if abandoned
    http-response del-acl({ABANDONED_REQUESTS}) %rt if abandoned"""
FULL_REQUEST = "%[var(txn.client)] %HM %{+Q,+E}HPO"
ANONYMOUS_REQUEST = "- %HM -"

# A busy route logs a random sample of its responses below 500. Each line's weight is the number of such responses since
# the previous line, so the total is exact, and only its split between jobs, statuses and durations is an estimate.
BACKEND = """\
    stick-table type integer size 16 store gpc0
    http-request set-log-level notice
    http-request set-var(txn.route) str({uid})
    http-request set-var(txn.client) req.hdr_ip(X-Real-IP)
    http-request set-var(txn.sent) date(0,ms)
    http-response set-var(txn.late) str({late}) if {{ date(0,ms),sub(txn.sent) ge {prompt_milliseconds} }}
    http-response track-sc0 int(0) if {{ status lt 500 }}
    http-response sc-inc-gpc0(0)
    http-response set-var(txn.stride) be_sess_rate,div({lines}),add(1)
    http-response set-var(txn.weight) sc0_clr_gpc0 if {{ rand,mod(txn.stride) eq 0 }}
    http-response set-log-level silent if {{ status lt 500 }} !{{ var(txn.weight) -m found }}"""


def files(table: Document) -> tuple[File, ...]:
    if "log" not in table:
        return ()
    routes = {
        f"host_{name}": {"uid": route["uid"], "instances": list(route.get("instances", {}).values())}
        for name, route in table["log"]["routes"].items()
    }
    return File(LOGGED_ROUTES, json.dumps(routes)), File(ABANDONED_REQUESTS, "")


def frontend_lines(table: Document) -> str:
    if "log" not in table:
        return ""
    request = FULL_REQUEST if table["log"]["showsClients"] else ANONYMOUS_REQUEST
    return FRONTEND.format(state=TERMINATION_STATE, request=request) + MARK_ABANDONED


def backend_lines(table: Document, route: str) -> str:
    """Return the lines that must come first in the route's backend, before any rule that responds by itself."""
    if "log" not in table:
        return ""
    uid, prompt = table["log"]["routes"][route]["uid"], round(1000 * PROMPT_SECONDS)
    return BACKEND.format(uid=uid, lines=SAMPLED_LINES_PER_SECOND, late=LATE_HEADER, prompt_milliseconds=prompt)


def server_name(table: Document, route: str, endpoint: str, number: int) -> str:
    """Name a server after its job and instance. The number keeps the name unique within the backend.

    Older agents take whatever precedes the last underscore for the job, and ignore the rest.
    """
    if "log" not in table:
        return f"s{number}"
    logged = table["log"]["routes"][route]
    name, instance = f"{logged['jobs'][endpoint]}_{number}", logged.get("instances", {}).get(endpoint)
    return name if instance is None else f"{name}:{logged['lineup']}:{instance}"
