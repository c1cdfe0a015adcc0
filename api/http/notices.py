"""Notices that the server is paused, or that bundles wait for their turn in a large apply.

Each is a Warning header of responses, and a sentence of `why` and the web pages.
"""

from __future__ import annotations

from rmctl.api.http.summary import counted
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import pauses, queue
from rmctl.store.db.transaction import Tx

RESUME = "rmctl resume server"


def pause_notice(tx: Tx) -> str:
    """A sentence: how to resume the server, since when it is paused, and why. Empty if it is not paused."""
    hold = pauses.find_hold(tx)
    if hold is None:
        return ""
    reason = f" ({hold.reason})" if hold.reason else ""
    since = rfc3339(float(int(hold.since)))
    return f"The server is paused: it starts and stops nothing until `{RESUME}`. Paused since {since}{reason}."


def pause_warnings(tx: Tx) -> tuple[str, ...]:
    """The notice as a warning, which begins in lower case."""
    notice = pause_notice(tx)
    return (notice[0].lower() + notice[1:],) if notice else ()


def turn_notice(tx: Tx, ref: Ref) -> str:
    """A sentence without its full stop. Empty if the resource does not wait."""
    left = queue.count_bulk_with(tx, ref)
    bundles = counted(left, "bundle", "bundles")
    return f"{ref} waits for its turn in a large apply, with {bundles} left to begin" if left else ""


def turn_warnings(tx: Tx, ref: Ref) -> tuple[str, ...]:
    notice = turn_notice(tx, ref)
    return (f"{notice}; `rmctl reconcile {ref}` lets it begin at once",) if notice else ()


def list_warnings(tx: Tx, kind: str, project: str | None) -> tuple[str, ...]:
    """For lists of bundles and jobs. The text has no figure, so that a client prints it once for all of its lists."""
    if kind not in ("bundle", "job") or not queue.any_in_bulk(tx, project):
        return ()
    waits = "a large apply is under way: bundles that show as Unknown wait for their turn"
    return (f"{waits}; `rmctl reconcile bundle/NAME` lets one begin at once",)
