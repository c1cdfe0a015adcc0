"""The `protect` command, which holds off disruptions of bundles and jobs."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Annotated

import typer

from rmctl.cli.client.fetching import fetch, fetch_jobs
from rmctl.cli.client.kinds import BUNDLE, JOB
from rmctl.cli.client.name_lookup import bundle_or_targets
from rmctl.cli.client.patching import patch_resource, print_changed
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import UsageError
from rmctl.cli.output.durations import parse_duration
from rmctl.cli.output.terminal import print_info
from rmctl.cli.views.wire import Document, metadata, name, parse_timestamp, spec, status
from rmctl.resources.instants import rfc3339, timestamp

ANNOTATION = "rmctl/protected-until"
MAX_DAYS = 7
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
    now, end = time.time(), None
    if duration is not None:
        end = rfc3339(round(now + parse_duration(duration, "--for", MAX_DAYS)))
    elif until is not None:
        end = rfc3339(parse_end(until, now))
    targets = bundle_or_targets(session, what)
    for target in targets:
        if target.kind not in (BUNDLE, JOB):
            raise UsageError(f"{target}: only bundles and jobs can be protected")
    before = {target: fetch(session, target) for target in targets}
    notes = [note for target in targets for note in _notes(session, target, before[target], end, now)]
    documents = [
        patch_resource(session, target, {"metadata": {"annotations": {ANNOTATION: end}}}) for target in targets
    ]
    done = f"protected until {end}" if end else "protection cleared"
    unchanged = [target for target in targets if not end and _end_of(before[target]) <= now]
    code = print_changed(output_format, targets, documents, done, unchanged=unchanged)
    for note in notes:
        print_info(note)
    return code


def _notes(session: Session, target: Target, before: Document, end: str | None, now: float) -> Iterator[str]:
    """Say where the result differs from what the command suggests. `end` is None for `--clear`."""
    if target.kind == BUNDLE:
        items = fetch_jobs(session, target.name, target.project)
        jobs = related = {Target(JOB, name(job)): job for job in items}
    else:
        jobs, bundle = {target: before}, Target(BUNDLE, str(spec(before).get("bundle")))
        related = {} if spec(before).get("nodeService") else {bundle: fetch(session, bundle)}
    for other, document in related.items():
        if _end_of(document) > (timestamp(end) if end else now):
            clear = session.command("protect", other, "--clear")
            yield f"{other} is still protected until {rfc3339(_end_of(document))}; to end that too, run {clear}"
    if not end:
        return
    if _end_of(before) > timestamp(end):
        yield f"{target} had been protected for longer, until {rfc3339(_end_of(before))}"
    if disrupted := [job for job, document in jobs.items() if status(document).get("disruption")]:
        outcome = "which goes ahead if it is forced or its process is already being stopped"
        yield f"{disrupted[0]} is already being moved or restarted, {outcome}"
    elif not any(status(job).get("phase") == "running" for job in jobs.values()):
        yield f"{target} is not running, and only ready jobs are protected"


def _end_of(document: Document) -> float:
    return parse_timestamp((metadata(document).get("annotations") or {}).get(ANNOTATION)) or 0.0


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
    if end > now + timedelta(days=MAX_DAYS).total_seconds():
        raise UsageError(f'--until "{text}": must be at most {MAX_DAYS} days from now')
    return end
