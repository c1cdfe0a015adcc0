"""The part of HAProxy's configuration that holds a host's requests while its only job restarts.

A held request sleeps, unsent, until the next reload, and then passes to the newest worker. Nothing is ever resent.
An HAProxy without Lua responds with 503 instead.
"""

from __future__ import annotations

from rmctl.controllers.providers.agent_commands import File
from rmctl.resources.canonical_json import Document

SCRIPT = File(
    "hold.lua",
    """\
core.register_action("hold", {"http-req"}, function(txn, seconds)
  local last = core.now().sec + tonumber(seconds)
  while txn.sf:stopping() == "0" and core.now().sec < last do core.msleep(100) end
end, 1)
""",
)
GLOBAL = f"""\
.if feature(LUA)
    lua-load {SCRIPT.path}
.endif
"""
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
    return (SCRIPT,) if "holdLimits" in table else ()


def global_lines(table: Document) -> str:
    return GLOBAL if "holdLimits" in table else ""


def backend_lines(table: Document, route: str) -> str:
    """Return the lines that replace the route's servers, or "" if it is not holding.

    A released request passes through the backend's rules again, so no earlier rule may remove what they need.
    """
    limit = table.get("holdLimits", {}).get(route)
    return "" if limit is None else BACKEND.format(seconds=table["routes"][route]["holdSeconds"], limit=limit)
