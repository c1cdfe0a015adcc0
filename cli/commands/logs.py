"""`rmctl logs`: prints the output of a job or a custom resource, or a route's requests."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from http import HTTPStatus
from queue import Queue
from threading import Thread
from typing import Annotated

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch, fetch_all, fetch_jobs, select_jobs
from rmctl.cli.client.job_output import stream_output
from rmctl.cli.client.kinds import BUNDLE, JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, parse_job_reference
from rmctl.cli.client.tasks import task_pages
from rmctl.cli.client.timed_output import Period
from rmctl.cli.commands.definition_logs import OutputRequest, find_custom_resource, print_output
from rmctl.cli.commands.route_logs import find_route, print_requests
from rmctl.cli.commands.timed_logs import TimedRequest, print_timed
from rmctl.cli.errors import ApiStatusError, UsageError
from rmctl.cli.output.durations import parse_duration
from rmctl.cli.output.terminal import print_info, warn
from rmctl.cli.views.logs import (
    TAIL_BYTES,
    gap_warning,
    report_earlier_attempt,
    report_omissions,
    shown_attempt,
    write_log,
)
from rmctl.cli.views.wire import metadata, spec
from rmctl.resources.canonical_json import without
from rmctl.resources.instants import timestamp
from rmctl.resources.names import ROLES, JobKey, entry_name
from rmctl.resources.quantities import format_bytes

Write = Callable[[str], None]
MAX_FOLLOWED = 64
SLOT_HINT = "showing only the array's latest slot; use --task INDEX or --failed to select tasks"


def logs(
    context: typer.Context,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="[JOB]",
            help="BUNDLE/ROLE/JOB, BUNDLE/JOB, BUNDLE for one replica's jobs, route/NAME, or a custom KIND/NAME",
        ),
    ] = None,
    selector: Annotated[
        str | None,
        typer.Option(
            "-l",
            "--selector",
            metavar="SELECTOR",
            help="select jobs or bundles by label; each line is prefixed with the job name",
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="keep printing new output until Ctrl-C")] = False,
    tail: Annotated[
        int | None, typer.Option(min=0, metavar="N", help="print only the last N lines (same as -n N)")
    ] = None,
    since: Annotated[
        str | None, typer.Option(metavar="DURATION|TIME", help="print only output newer than this, such as 1h")
    ] = None,
    until: Annotated[
        str | None, typer.Option(metavar="DURATION|TIME", help="print only output older than this, such as 10m")
    ] = None,
    timestamps: Annotated[bool, typer.Option("--timestamps", help="prefix each line with its time")] = False,
    all_members: Annotated[
        bool, typer.Option("--all-members", help="merge the output of every member of JOB, or job of BUNDLE, by time")
    ] = False,
    attempt: Annotated[int | None, typer.Option(min=1, metavar="N", help="print the output of this attempt")] = None,
    previous: Annotated[bool, typer.Option("--previous", help="print the output of the previous attempt")] = False,
    everything: Annotated[
        bool, typer.Option("--all", help="print the full output of all attempts, from every node")
    ] = False,
    role: Annotated[
        str | None, typer.Option(metavar="primary|backup", help="role, if JOB does not include it [default: primary]")
    ] = None,
    task: Annotated[
        int | None, typer.Option(min=0, metavar="INDEX", help="print the output of this task of an array")
    ] = None,
    failed: Annotated[
        bool, typer.Option("--failed", help="print the output of an array's failed tasks, prefixed with their index")
    ] = False,
) -> int:
    """Print the output of a job or a custom resource, or a route's requests, with control characters escaped.

    By default, prints only the end.
    """
    session: Session = context.obj
    session.output()
    if role is not None and role not in ROLES:
        raise UsageError(f'--role "{role}": must be one of {", ".join(ROLES)}')
    options = {"--attempt": attempt is not None, "--previous": previous, "--all": everything}
    flags = [name for name, is_set in options.items() if is_set]
    if follow and (attempt is not None or previous):
        raise UsageError(f"-f and {flags[0]} cannot be combined")
    if len(flags) > 1:
        raise UsageError(f"{flags[0]} and {flags[1]} cannot be combined")
    if (job is None) == (selector is None):
        raise UsageError("either JOB or -l SELECTOR is required", hint="rmctl logs --help")
    conflicts = {"-l": selector is not None, "--task": task is not None, "--failed": failed}
    if len(given := [name for name, is_set in conflicts.items() if is_set]) > 1:
        raise UsageError(f"{given[0]} and {given[1]} cannot be combined")
    timed = {"--all-members": all_members, "--until": until is not None, "--timestamps": timestamps}
    _reject_with("--failed", failed, {"-f": follow, **timed})
    _reject_with("--until", until is not None, {"-f": follow})
    _reject_with("--all-members", all_members, {"--task": task is not None})
    query = {
        **({"task": str(task)} if task is not None else {}),
        **({"attempt": str(attempt)} if attempt is not None else {}),
        **({"previous": "true"} if previous else {}),
        **({"all": "true"} if everything else {}),
        **({} if since is None else _since(since)),
    }
    for_jobs = {"--attempt": attempt is not None, "--previous": previous, "--role": role is not None, **conflicts}
    if job is not None and (route := find_route(session, job)) is not None:
        _reject_with(str(route), True, {**for_jobs, "--all-members": all_members, "--until": until is not None})
        return print_requests(session, route, query, tail, follow=follow)
    period = _period(session, since, until)

    def print_jobs() -> int:
        key = None
        if job is not None and not all_members:
            key = _find_only_job(session, job, role) if task is None and not failed else find_job(session, job, role)
        if any(timed.values()) or (job is not None and key is None):
            request = TimedRequest(query, tail, period, follow, timestamps, shows_job=key is None)
            return print_timed(session, _job_lister(session, key or job, selector or "", role), request)
        if key is None:
            return _print_selected(session, selector or "", role, query, tail, follow=follow)
        if failed:
            return _print_failed_tasks(session, key, query, tail)
        return _print_job(session, key, query, tail, write_log, follow=follow)

    try:
        return print_jobs()
    except (ApiStatusError, UsageError) as error:  # looking the kind up first would slow down every job's logs
        is_no_job = isinstance(error, UsageError) or error.code == HTTPStatus.NOT_FOUND
        if not is_no_job or (owner := find_custom_resource(session, job or "")) is None:
            raise
    _reject_with(str(owner), True, {**for_jobs, "--all-members": all_members})
    end = None if until is None else _parse_time(session.now(), until, "--until")
    return print_output(session, owner, OutputRequest(without(query, "all"), tail, end, follow, timestamps))


def _reject_with(flag: str, is_set: bool, others: Mapping[str, bool]) -> None:
    if is_set and (other := next((name for name, is_also_set in others.items() if is_also_set), None)):
        raise UsageError(f"{other} and {flag} cannot be combined")


def _job_lister(
    session: Session, job: JobKey | str | None, selector: str, role: str | None
) -> Callable[[], Mapping[str, JobKey]]:
    """Return a function that lists the selected jobs by a unique key. A string selects members, which can change."""
    if job is None:
        keys = [key for key in select_jobs(session, selector) if role in (None, key.role)]
    elif isinstance(job, JobKey):
        keys = [job]
    else:
        entry = JobKey(*parse_job_reference(job, role))
        if not _list_members(session, entry):
            _check_bundle(session, entry.bundle)
            named = f' named "{entry.job}"' if entry.job else ""
            raise ApiStatusError(404, "NotFound", f'bundle "{entry.bundle}": no {entry.role} jobs{named} found')
        return lambda: _list_members(session, entry)
    return lambda: {key.wire: key for key in keys}


def _list_members(session: Session, key: JobKey) -> dict[str, JobKey]:
    """Return by UID the members of the entry that `key` belongs to or, if it names no job, its replica's jobs."""
    items = fetch_all(session, JOB, {"labelSelector": f"rmctl/bundle={key.bundle},rmctl/role={key.role}"}).items
    entries = {str(spec(item)["jobName"]): entry_name(spec(item)) for item in items}
    entry = entries.get(key.job, key.job)
    members = (item for item in items if entry in ("", entry_name(spec(item))))
    return {metadata(item)["uid"]: key._replace(job=spec(item)["jobName"]) for item in members}


def _print_failed_tasks(session: Session, key: JobKey, query: dict[str, str], tail: int | None) -> int:
    for page in task_pages(session, Target(JOB, key.wire), "failed"):
        for task in page["items"]:
            write = _with_prefix(f"task {task['index']}", write_log)
            _print_job(session, key, {**query, "task": str(task["index"])}, tail, write, follow=False)
    if not page["counts"]["failed"]:
        print_info(f"job/{key.display_name} has no failed tasks")
    return 0


def _print_selected(
    session: Session, selector: str, role: str | None, query: dict[str, str], tail: int | None, *, follow: bool
) -> int:
    """Print the output of each job in turn, or follow all of them concurrently."""
    keys = [key for key in select_jobs(session, selector) if role in (None, key.role)]
    if not follow:
        for key in keys:
            _print_job(session, key, query, tail, _with_prefix(key.display_name, write_log), follow=False)
        return 0
    if len(keys) > MAX_FOLLOWED:
        raise UsageError(f"-f follows at most {MAX_FOLLOWED} jobs, but {len(keys)} match {selector}")
    chunks: Queue[str | Exception | None] = Queue(MAX_FOLLOWED)

    def follow_job(job_session: Session, key: JobKey) -> None:
        try:
            with closing(job_session.client):
                _print_job(job_session, key, query, tail, _with_prefix(key.display_name, chunks.put), follow=True)
        except Exception as error:  # noqa: BLE001 (the main thread raises it)
            chunks.put(error)
        else:
            chunks.put(None)

    for key in keys:
        Thread(target=follow_job, args=(session.for_thread(), key), daemon=True).start()
    for _ in keys:
        while (chunk := chunks.get()) is not None:
            if isinstance(chunk, Exception):
                raise chunk
            write_log(chunk)
    return 0


def _with_prefix(name: str, write: Write) -> Write:
    """Wrap `write` so that each line is prefixed with the name of its job or task."""

    def write_lines(text: str) -> None:
        if text:
            write("".join(f"[{name}] {line}\n" for line in text.removesuffix("\n").split("\n")))

    return write_lines


def _print_job(
    session: Session, key: JobKey, query: dict[str, str], tail: int | None, write: Write, *, follow: bool
) -> int:
    path = f"{paths.item(Target(JOB, key.wire), session.project)}/log"
    lines = {} if tail is None else {"tailLines": str(tail)}
    previous = "previous" in query
    if follow:
        start = {"tailBytes": str(TAIL_BYTES)} if tail is None and len(query) == 0 else {}
        return _print_stream(session, path, {**query, **start, **lines, "follow": "true"}, key, write)
    if query.keys() - {"previous"}:
        return _print_stream(session, path, {**query, **lines}, key, write)
    text, headers = session.client.text_and_headers(path, {**query, "tailBytes": str(TAIL_BYTES)})
    if "rmctl-log-stored" in headers:
        warn(f"{headers['rmctl-log-stored']} did not return any output; showing the last output stored on the server")
    truncated = "rmctl-log-truncated" in headers
    output_lines = _whole_lines(text, truncated=truncated)
    if tail is not None and tail > len(output_lines) and truncated:
        return _print_stream(session, path, {**query, **lines}, key, write)
    if tail is not None:
        output_lines = output_lines[len(output_lines) - tail :] if tail < len(output_lines) else output_lines
    write("".join(output_lines))
    report_earlier_attempt(key, headers)
    if "rmctl-log-slot" in headers:
        print_info(SLOT_HINT)
    elif not text:
        print_info(f"job/{key.display_name} has no output")
    elif previous or (truncated and tail is None):
        more = _omitted_output_hint(text, headers) if truncated else ""
        print_info(f"{shown_attempt(headers)}, instance {headers.get('rmctl-log-instance', '-')}{more}")
    return 0


def _since(text: str) -> dict[str, str]:
    """Build the `--since` query from a duration or a timestamp."""
    if _find_timestamp(text, "--since") is not None:
        return {"sinceTime": text}
    return {"sinceSeconds": str(max(1, round(parse_duration(text, "--since"))))}


def _find_timestamp(text: str, flag: str) -> float | None:
    """Return the Unix time, or None if the text is meant as a duration. Raises UsageError."""
    if ":" in text and "-" not in text:
        raise UsageError(f'{flag} "{text}": expected a duration such as 10m, or a time such as 2026-03-01T16:00:00Z')
    try:
        return timestamp(text) if text[:4].isdigit() and "-" in text else None
    except ValueError as error:
        raise UsageError(f"{flag} {text}: {error}") from None


def _period(session: Session, since: str | None, until: str | None) -> Period:
    """Return the bounds that the client applies. A duration for `--since` is left to the server, and its clock."""
    now = session.now()
    end = None if until is None else _parse_time(now, until, "--until")
    if since is not None and end is not None and end < _parse_time(now, since, "--since"):
        raise UsageError(f"--until {until} is earlier than --since {since}")
    return Period.of(None if since is None else _find_timestamp(since, "--since"), end)


def _parse_time(now: float, text: str, flag: str) -> float:
    at = _find_timestamp(text, flag)
    return max(0.0, now - parse_duration(text, flag)) if at is None else at


def _omitted_output_hint(text: str, headers: Mapping[str, str]) -> str:
    """Describe how much earlier output was omitted, and how to print it."""
    size = int(headers.get("rmctl-log-bytes", "0")) - len(text.encode("utf-8", "surrogateescape"))
    amount = f"{format_bytes(size)} more" if size > 0 else "earlier output"
    return f"; {amount} available with --since 1h or --all"


def _whole_lines(text: str, *, truncated: bool) -> list[str]:
    """Split text into lines, dropping the partial first line if the start was truncated."""
    lines = text.splitlines(keepends=True)
    return lines[1:] if truncated and len(lines) > 1 else lines


def find_job(session: Session, word: str, role: str | None) -> JobKey:
    """Resolve a job reference, or the name of a bundle with one job. Raises UsageError if it has more."""
    keys = _resolve_jobs(session, word, role)
    if len(keys) > 1:
        names = ", ".join(key.display_name for key in keys)
        raise UsageError(f"{keys[0].bundle} has {len(keys)} jobs; choose one of {names}")
    return keys[0]


def _find_only_job(session: Session, word: str, role: str | None) -> JobKey | None:
    """Like `find_job`, but return None for a bundle with several jobs."""
    first, *others = _resolve_jobs(session, word, role)
    return None if others else first


def _resolve_jobs(session: Session, word: str, role: str | None) -> list[JobKey]:
    key = JobKey(*parse_job_reference(word, role))
    if key.job:
        return [key]
    jobs = fetch_jobs(session, key.bundle)
    if not jobs:
        _check_bundle(session, key.bundle)
    names = sorted(str(spec(job).get("jobName")) for job in jobs if spec(job).get("role") == key.role)
    if not names:
        raise ApiStatusError(404, "NotFound", f'bundle "{key.bundle}": no {key.role} jobs found')
    return [key._replace(job=name) for name in names]


def _check_bundle(session: Session, name: str) -> None:
    """Raise ApiStatusError if the bundle does not exist, with a hint if a job has that name."""
    try:
        fetch(session, Target(BUNDLE, name))
    except ApiStatusError as error:
        if namesakes := fetch_all(session, JOB, {"labelSelector": f"rmctl/job={name}"}).items:
            error.hint = session.command("logs", f"{spec(namesakes[0])['bundle']}/{name}")
        raise


def _print_stream(session: Session, path: str, query: dict[str, str], key: JobKey, write: Write) -> int:
    """Print output as it arrives, and warn about anything that is missing."""
    headers: dict[str, str] = {}
    empty = True
    for part in stream_output(session, path, query, headers):
        if isinstance(part, int):
            warn(gap_warning(part))
            continue
        if empty:
            report_earlier_attempt(key, headers)
        empty = False
        write(part.decode("utf-8", "backslashreplace"))
    report_omissions(key, query, headers, is_empty=empty)
    return 0
