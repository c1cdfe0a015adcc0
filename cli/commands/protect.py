"""The `protect` command, which holds off disruptions of bundles and jobs."""

from __future__ import annotations

import re
import time
from datetime import datetime, timedelta
from typing import Annotated

import typer

from rmctl.cli.client.patching import patch_resource, print_changed
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import bundle_or_targets
from rmctl.cli.errors import UsageError
from rmctl.cli.output.durations import parse_duration
from rmctl.resources.instants import rfc3339, timestamp

ANNOTATION = "rmctl/protected-until"
TIME_OF_DAY = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])")


def protect(
    context: typer.Context,
    what: Annotated[list[str], typer.Argument(metavar="KIND NAME...", help="bundles or jobs, as KIND/NAME")],
    until: Annotated[
        str | None, typer.Option(metavar="TIME", help="the end, as HH:MM in local time or as an RFC 3339 time")
    ] = None,
    duration: Annotated[str | None, typer.Option("--for", metavar="DURATION", help="the length, such as 2h")] = None,
    clear: Annotated[bool, typer.Option("--clear", help="end the protection now")] = False,
) -> int:
    """Hold off drains, moves, updates and preemption of running jobs, for at most 7 days.

    Forced drains, interruptions, `stop --now`, `restart JOB` and deletion still go ahead.
    """
    session: Session = context.obj
    output_format = session.output("json", "yaml", "name")
    if (until is not None) + (duration is not None) + clear != 1:
        raise UsageError("protect requires exactly one of --until, --for and --clear")
    end = None
    if duration is not None:
        end = rfc3339(round(time.time() + parse_duration(duration, "--for")))
    elif until is not None:
        end = rfc3339(parse_end(until, time.time()))
    targets = bundle_or_targets(what, session.kind)
    documents = [
        patch_resource(session, target, {"metadata": {"annotations": {ANNOTATION: end}}}) for target in targets
    ]
    return print_changed(output_format, targets, documents, f"protected until {end}" if end else "protection cleared")


def parse_end(text: str, now: float) -> float:
    """Return a future Unix time. A time of day means its next occurrence. Raises UsageError."""
    if match := TIME_OF_DAY.fullmatch(text):
        local = datetime.fromtimestamp(now)  # noqa: DTZ006 - naive, so that tomorrow gets tomorrow's UTC offset
        today = local.replace(hour=int(match[1]), minute=int(match[2]), second=0, microsecond=0)
        return (today if today > local else today + timedelta(days=1)).timestamp()
    try:
        end = timestamp(text)
    except ValueError:
        raise UsageError(
            f'--until "{text}": expected HH:MM, or an RFC 3339 time such as 2026-01-31T22:00:00Z'
        ) from None
    if end <= now:
        raise UsageError(f'--until "{text}": is in the past')
    return end
