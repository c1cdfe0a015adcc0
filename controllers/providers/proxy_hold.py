"""The part of HAProxy's configuration that holds a host's requests while its only job restarts.

A held request sleeps, unsent, until the next reload, and then passes to the newest worker. Nothing is ever resent.
An HAProxy without Lua responds with 503 instead.
"""

from __future__ import annotations

import json

from rmctl.controllers.providers.agent_commands import File
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.route import SHARE_OF_HOLD
from rmctl.resources.records.proxies import HELD_BACKENDS, STREAM_NICE

SCRIPT = File(
    "hold.lua",
    """\
core.register_action("hold", {"http-req"}, function(txn, seconds)
  local last = core.now().sec + tonumber(seconds)
  while txn.sf:stopping() == "0" and core.now().sec < last do core.msleep(100) end
end, 1)
""",
)
# HAProxy warns unless the conversion is chosen, but the first releases of 3.1 do not know the option.
GLOBAL = f"""\
.if feature(LUA)
.if version_atleast(3.1.6)
    tune.lua.bool-sample-conversion normal
.endif
    lua-load {SCRIPT.path}
.endif
"""
# The response to a POST ends by itself, even if it is an event stream.
MARK_STREAMS = f"""\
    acl event_stream res.hdr(content-type) -m beg -i text/event-stream
    http-response set-nice {STREAM_NICE} if {{ status 101 }} || METH_GET event_stream"""
BACKEND = """\
    option abortonclose
.if feature(LUA)
    http-request lua.hold {seconds} if {{ be_conn le {limit} }}
.endif
    http-request deny deny_status 503 unless {{ stopping }}
    http-response set-log-level silent
    http-reuse never
    option http-server-close
    server inner unix@inner.sock no-check"""


def files(table: Document) -> tuple[File, ...]:
    if "holdLimits" not in table:
        return ()
    waits = {f"host_{name}": SHARE_OF_HOLD * table["routes"][name]["holdSeconds"] for name in table["holdLimits"]}
    return SCRIPT, File(HELD_BACKENDS, json.dumps(waits))


def global_lines(table: Document) -> str:
    return GLOBAL if "holdLimits" in table else ""


def backend_lines(table: Document, route: str) -> str:
    """Return the lines that replace the route's servers, or "" if it is not holding.

    A released request passes through the backend's rules again, so no earlier rule may remove what they need.
    """
    limit = table.get("holdLimits", {}).get(route)
    if limit is None:
        return ""
    entry = table["routes"][route]
    return BACKEND.format(seconds=entry.get("longestHoldSeconds", entry["holdSeconds"]), limit=limit)
