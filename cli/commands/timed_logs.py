"""The part of `rmctl logs` that needs each line's time: `--all-members`, `--timestamps` and `--until`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from http import HTTPStatus
from itertools import islice, takewhile
from typing import NamedTuple

from rmctl.cli.client import paths, timed_output
from rmctl.cli.client.job_output import stream_output
from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.outages import is_outage
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.timed_output import Period
from rmctl.cli.errors import ApiStatusError, CliError, UsageError
from rmctl.cli.output.terminal import print_info, warn
from rmctl.cli.views.logs import TAIL_BYTES, gap_warning, report_earlier_attempt, report_omissions, write_log
from rmctl.resources.names import JobKey
from rmctl.resources.records.log_lines import Line, split_lines

MAX_MERGED = 64
LINES_PER_WRITE = 1000
NO_STAMP = "-"
FROM_THE_START = {"sinceTime": "1970-01-01T00:00:01Z"}


class TimedRequest(NamedTuple):
    """`query` selects the attempts and the start time. `shows_job` prefixes each line with its job's name."""

    query: Mapping[str, str]
    tail: int | None
    period: Period
    follow: bool
    shows_time: bool
    shows_job: bool


def print_timed(session: Session, list_jobs: Callable[[], Mapping[str, JobKey]], request: TimedRequest) -> int:
    """Print the jobs' output, merged by time. `list_jobs` returns them by a unique key, and may change with -f."""
    first = list_jobs()
    if len(first) > MAX_MERGED:
        raise UsageError(f"at most {MAX_MERGED} jobs can be merged by time, but {len(first)} are selected")
    batches: Iterable[list[Line]]
    if request.follow:
        whole = request._replace(tail=None, query={**FROM_THE_START, **request.query})

        def list_streams() -> dict[str, Iterator[Line]]:
            try:
                jobs = list_jobs()
            except CliError as error:
                if not is_outage(error):
                    raise
                jobs = first  # the streams report the outage, and decide when to give up
            return {
                uid: _read(session.for_thread(), key, request if uid in first else whole) for uid, key in jobs.items()
            }

        batches = timed_output.follow(list_streams)
    else:
        lines = merge(*(_read(session, key, request) for key in first.values()), key=lambda line: line.order)
        batches = iter(lambda: list(islice(lines, LINES_PER_WRITE)), [])
    for batch in filter(None, batches):
        write_log("".join(_format(line, request) for line in batch))
    return 0


def _read(session: Session, key: JobKey, request: TimedRequest) -> Iterator[Line]:
    """Yield one job's lines within the period, and report on stderr what is missing from them."""
    headers: dict[str, str] = {}
    period, query = request.period, _query(request)
    blocks = _read_blocks(session, key, request, query, headers)
    lines = split_lines(key.display_name, blocks, headers, is_byte_tail="tailBytes" in query)
    if "all" not in query:  # the attempts of a move may overlap in time
        lines = takewhile(lambda line: not period.is_before(line), lines)
    selected: Iterable[Line] = filter(period.includes, lines)
    if period.until and request.tail is not None:
        selected = deque(selected, request.tail)
    is_empty, warned = True, set[str]()
    for line in selected:
        if is_empty:
            report_earlier_attempt(key, headers)
        is_empty = False
        if not line.is_precise and (problem := _time_problem(line)) and problem not in warned:
            warned.add(problem)
            warn(f"job/{key.display_name}: {problem}")
        yield line
    if "rmctl-log-truncated" in headers and request.tail is None:
        print_info(f"job/{key.display_name}: earlier output is available with --since 1h or --all")
    if not request.follow:
        headers.pop("rmctl-log-untimed", None)  # reported above
        report_omissions(key, query, headers, is_empty=is_empty, names_job=request.shows_job)


def _query(request: TimedRequest) -> dict[str, str]:
    query = {**request.query, "timestamps": "true", **({"follow": "true"} if request.follow else {})}
    if request.period.until:  # the tail is that of the period, so the node cannot select it
        return query if "sinceSeconds" in query else FROM_THE_START | query
    if request.tail is not None:
        return query | {"tailLines": str(request.tail)}
    return query if request.query.keys() - {"previous"} else query | {"tailBytes": str(TAIL_BYTES)}


def _read_blocks(
    session: Session, key: JobKey, request: TimedRequest, query: Mapping[str, str], headers: dict[str, str]
) -> Iterator[bytes]:
    path = f"{paths.item(Target(JOB, key.wire), session.project)}/log"
    try:
        for part in stream_output(session, path, query, headers):
            if isinstance(part, int):
                warn(f"job/{key.display_name}: {gap_warning(part)}")
            else:
                yield part
    except ApiStatusError as error:
        if error.code != HTTPStatus.NOT_FOUND or not request.shows_job:
            raise
        warn(error.message)  # this job was just deleted or lacks the attempt, but the others may have output


def _time_problem(line: Line) -> str | None:
    if line.stamp:
        return "an older agent started this attempt, so its times are in whole seconds, and may be 2 s early"
    if line.is_untimed:
        return "some output has no times, so it is not merged or filtered by time; its node did not return it"
    return None


def _format(line: Line, request: TimedRequest) -> str:
    stamp = f"{line.stamp or NO_STAMP} " if request.shows_time else ""
    job = f"[{line.job}] " if request.shows_job else ""
    return f"{stamp}{job}{line.text.decode('utf-8', 'backslashreplace')}"
