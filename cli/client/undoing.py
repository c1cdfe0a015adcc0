"""Requests that set resources back to earlier specs, and the outcome of an undo by the server."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.watching import Outage
from rmctl.cli.errors import CliError, Stalled, Unreachable
from rmctl.cli.output.terminal import safe, say, warn
from rmctl.cli.views.changes import interrupted_lines
from rmctl.cli.views.wire import Document
from rmctl.resources.names import shown

POLL_SECONDS = 0.2
Item = dict[str, Any]
"""The outcome for one resource, as the server answers it."""


def request_undo(session: Session, wishes: Sequence[Item], *, dry_run: bool = False) -> Document:
    """`wishes` name the resources, and may name the generation to go back to and the one to undo."""
    return session.client.send("POST", paths.UNDO, {"resources": list(wishes), "dryRun": dry_run})


def await_guards(session: Session, guards: Sequence[str], failure: CliError | None, *, whole_apply: bool) -> None:
    """Report what the server did about a change, after the wait for it has ended with `failure` or without one.

    Raises Stalled if the change has failed, even if its undo is ready by now; else `failure`, if that still stands.
    """
    for guard_id in guards:
        guard = _settled(session, guard_id, ("settling", "watching") if whole_apply else ("settling",))
        state = guard.get("state")
        if whole_apply and state in ("ready", "paused"):
            return
        for line in undone_lines(guard.get("items", ())):
            say(line)
        if state == "refused" or (state == "superseded" and failure is not None):
            warn(safe(f"nothing was undone: {guard.get('refusal')}"))
        if state == "undone" or (state == "refused" and not isinstance(failure, Stalled)):
            failure = Stalled(str(guard["failure"]), hint=f"rmctl history {guard.get('culprit')}")
    if failure is not None:
        raise failure


def _settled(session: Session, guard_id: str, unsettled: Sequence[str]) -> Document:
    """The server's timeout does not run while a rollout is waiting for a permit, so it can outlast the client's."""
    outage, reported = Outage(session), ""
    outage.end()
    session.client.close()  # the server may have closed the connection, which was idle during the wait
    while True:
        try:
            guard = session.client.get(f"{paths.UNDO}/guards/{guard_id}")
        except Unreachable as error:
            session.client.close()
            outage.report(error)
        else:
            outage.end()
            if guard.get("state") not in unsettled:
                return guard
            if guard.get("suspended") and guard.get("message") != reported:
                reported = str(guard.get("message"))
                say(safe(f"the timeout is suspended: {reported}"))
        time.sleep(POLL_SECONDS)


def created_lines(items: Sequence[Item]) -> Iterator[str]:
    for name in (item_name(item) for item in items if item.get("outcome") == "created"):
        yield safe(f"{name} was created and stays: rmctl delete {name}")


def undone_lines(items: Sequence[Item]) -> Iterator[str]:
    for item in items:
        yield safe(f"{item_name(item)} {_outcome(item)}")
        yield from interrupted_lines(item)


def _outcome(item: Item) -> str:
    again, now = item.get("repeats"), item.get("generation")
    if item.get("outcome") == "unchanged":
        return f"unchanged: generation {again} has the same spec"
    if again == now:
        return "stays: its deletion was cancelled"
    verb = "restored" if item.get("outcome") == "created" else "undone"
    return f"{verb}: generation {again} again, now generation {now}"


def item_name(item: Item) -> str:
    return shown(str(item.get("kind")), str(item.get("key") or item.get("name")))
