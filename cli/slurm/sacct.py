"""`sacct`: lists jobs and their results."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rmctl.cli.client.session import Session
from rmctl.cli.output.terminal import out_lines, safe
from rmctl.cli.slurm import values
from rmctl.cli.slurm.allocation import CLUSTER_NAME, ceil_div
from rmctl.cli.slurm.formats import FIELDS, duration, instant
from rmctl.cli.slurm.job_views import JobReader, JobView, on_nodes, select_jobs
from rmctl.cli.slurm.jobs import ACTIVE_STATES, STATES, SlurmJob
from rmctl.cli.slurm.options import Options
from rmctl.cli.slurm.table.sacct import SACCT


class Column(NamedTuple):
    """A negative `width` aligns it left."""

    name: str
    width: int
    read: Callable[[JobView], object]


def _cpu_time(seconds: float) -> str:
    """Times under an hour have milliseconds."""
    if not 0 < seconds < 3600:
        return str(duration(seconds))
    return f"{int(seconds) // 60:02}:{int(seconds) % 60:02}.{int(seconds % 1 * 1000):03}"


def _allocated_cpu_seconds(view: JobView) -> int:
    return int(int(view.job.elapsed_seconds) * view.cpus.rank)


def _limit_minutes(view: JobView) -> int | str:
    limit = view.row["timeLimitSeconds"]
    return ceil_div(int(limit), 60) if limit else "UNLIMITED"


COLUMNS = {
    column.name: column
    for column in (
        Column("JobID", -12, lambda view: view.job.id),
        Column("JobIDRaw", -12, lambda view: view.job.raw_id),
        Column("JobName", 10, lambda view: view.name),
        Column("User", 9, lambda view: view.user),
        Column("UID", 6, lambda view: view.account.pw_uid if view.account else ""),
        Column("Group", 9, lambda view: view.group),
        Column("GID", 6, lambda view: view.account.pw_gid if view.account else ""),
        Column("Account", 10, lambda _view: ""),
        Column("Cluster", 10, lambda _view: CLUSTER_NAME),
        Column("Partition", 10, lambda view: view.row["pool"]),
        Column("State", 10, lambda view: view.job.state),
        Column("Reason", 22, lambda view: view.job.reason),
        Column("ExitCode", 8, lambda view: view.job.exit_code),
        Column("Submit", 19, lambda view: instant(view.row["createdAt"])),
        Column("Start", 19, lambda view: instant(view.job.started_at)),
        Column("End", 19, lambda view: instant(view.job.ended_at)),
        Column("Elapsed", 10, lambda view: duration(view.job.elapsed_seconds)),
        Column("ElapsedRaw", 10, lambda view: int(view.job.elapsed_seconds)),
        Column("Reserved", 10, lambda view: duration(view.pending_seconds)),
        Column("TimeLimit", 10, lambda view: duration(view.row["timeLimitSeconds"])),
        Column("TimelimitRaw", 10, _limit_minutes),
        Column("NodeList", 15, lambda view: view.hosts or "None assigned"),
        Column("NNodes", 8, lambda view: view.node_count),
        Column("ReqNodes", 8, lambda view: view.node_count),
        Column("AllocNodes", 10, lambda view: len(view.job.nodes)),
        Column("AllocCPUS", 10, lambda view: view.cpus),
        Column("NCPUS", 10, lambda view: view.cpus),
        Column("ReqCPUS", 8, lambda view: view.cpus),
        Column("ReqMem", 10, lambda view: view.memory(view.node_count)),
        Column("ReqTRES", 10, lambda view: view.tres(by_name=True)),
        Column("AllocTRES", 10, lambda view: view.tres(by_name=True) if view.job.nodes else ""),
        Column("CPUTime", 10, lambda view: duration(_allocated_cpu_seconds(view))),
        Column("CPUTimeRAW", 10, _allocated_cpu_seconds),
        Column("TotalCPU", 10, lambda view: _cpu_time(view.cpu_seconds)),
        Column("MaxRSS", 10, lambda view: view.peak_memory),
        Column("NTasks", 8, lambda view: view.task_count if view.details else ""),
        Column("Priority", 10, lambda view: view.details.get("priority", "")),
        Column("QOS", 10, lambda view: view.qos),
        Column("Comment", 14, lambda view: view.comment),
        Column("Constraints", 19, lambda view: view.features),
        Column("WorkDir", 20, lambda view: view.directory),
        Column("StdOut", 20, lambda view: view.path_of("output") if view.plan else ""),
        Column("StdErr", 20, lambda view: view.path_of("error") if view.plan else ""),
    )
}
"""By their names in the table. Its other fields are always empty."""
DEFAULT = "JobID JobName Partition Account AllocCPUS State ExitCode".split()
SETS = {
    "brief": "JobID State ExitCode".split(),
    "long": """JobID JobIDRaw JobName Partition MaxRSS NTasks AllocCPUS Elapsed State ExitCode ReqMem ReqTRES
        AllocTRES""".split(),
}
LAST_LINE = ["|", "tail", "-1"]
"""Snakemake asks for its account with this pipeline, but without a shell."""


def sacct(session: Session, words: Sequence[str]) -> int:
    is_last_line = list(words[-len(LAST_LINE) :]) == LAST_LINE
    options, _ = SACCT.read(words[: -len(LAST_LINE)] if is_last_line else words)
    if "helpformat" in options:
        known = sorted(COLUMNS, key=str.lower)
        out_lines(" ".join(f"{name:19}" for name in known[at : at + 4]) for at in range(0, len(known), 4))
        return 0
    columns = _read_columns(options)
    jobs = _select(session, options)
    if {column.name for column in columns} & {"JobID", "JobIDRaw"} == {"JobIDRaw"}:
        jobs += _whole_arrays(jobs)
    reader = JobReader(session, options.value("units") or ("" if "noconvert" in options else None))
    views = (JobView(job, reader) for job in jobs)
    rows = [[safe(str(column.read(view))) for column in columns] for view in views]
    names = [] if "noheader" in options else [[column.name for column in columns]]
    if options.keys() & {"parsable", "parsable2"}:
        delimiter = options.value("delimiter", "|")
        # As documented, and unlike in Slurm, `--parsable` is not the same as `-p`.
        end = "" if "parsable2" in options or "--parsable" in words else delimiter
        lines = [delimiter.join(row) + end for row in names + rows]
    else:
        rule = [["-" * abs(column.width) for column in columns]] if names else []
        lines = ["".join(map(_fixed_cell, row, columns)) for row in names + rule + rows]
    out_lines(lines[-1:] if is_last_line else lines)
    return 0


def _read_columns(options: Options) -> list[Column]:
    words = [word for option, fields in SETS.items() if option in options for word in fields]
    words += filter(None, options.value("format", ()))
    try:
        return [column for word in words or DEFAULT for column in _columns_of(word)]
    except ValueError as error:
        raise options.error("format", str(error)) from None


def _columns_of(word: str) -> list[Column]:
    """An abbreviation means the first field that it matches in alphabetical order."""
    given, percent, width = word.strip().partition("%")
    if percent and not re.fullmatch("-?[1-9][0-9]{0,3}", width):
        raise ValueError(f'"{word}": expected a width, such as {given}%20')
    if given.lower() == "all":
        columns = [COLUMNS[name] for name in sorted(COLUMNS, key=str.lower)]
    else:
        names = (name for name in sorted(map(str.lower, SACCT.fields[FIELDS])) if name.startswith(given.lower()))
        name = SACCT.field(FIELDS, next(names, given) if given else given).name
        columns = [COLUMNS.get(name) or Column(name, max(10, len(name)), lambda _view: "")]
    return [column._replace(width=int(width or column.width)) for column in columns]


def _select(session: Session, options: Options) -> list[SlurmJob]:
    since = options.value("starttime", 0 if "jobs" in options else values.instant(time.strftime("%Y-%m-%d")))
    until = options.value("endtime", float("inf"))
    is_any_project = options.keys() & {"jobs", "user", "allusers"}
    jobs = [
        job._replace(state=job.state.replace("COMPLETING", "RUNNING"))
        for job in on_nodes(select_jobs(session, options, STATES), options)
        if (job.ended_at or since) >= since
        and job.row["createdAt"] <= until
        and (is_any_project or job.row["project"] == session.project)
    ]
    jobs = [job for job in jobs if _matches(JobView(job, JobReader(session)), options)]
    return [_truncate(job, since, until) for job in jobs] if "truncate" in options else jobs


def _matches(view: JobView, options: Options) -> bool:
    ranges = [(view.node_count, options.value("nnodes")), (view.cpus.rank, options.value("ncpus"))]
    if (shortest := options.value("timelimit-min")) is not None:
        ranges.append((view.row["timeLimitSeconds"] or 0, (shortest, options.value("timelimit-max", shortest))))
    return (
        view.job.state in options.value("state", STATES)
        and view.job.reason in options.value("reason", [view.job.reason])
        and all(bounds is None or bounds[0] <= amount <= bounds[1] for amount, bounds in ranges)
    )


def _truncate(job: SlurmJob, since: float, until: float) -> SlurmJob:
    if not job.started_at:
        return job
    start = min(max(job.started_at, since), until)
    end = min(job.started_at + job.elapsed_seconds, until)
    return job._replace(started_at=start, elapsed_seconds=max(0, end - start))


def _whole_arrays(jobs: Sequence[SlurmJob]) -> list[SlurmJob]:
    """In Slurm, one row always has an array's own number, and Snakemake waits for it. Here it sums up the tasks."""
    listed = {job.raw_id for job in jobs}
    worst_last = sorted(jobs, key=lambda job: (job.state in ACTIVE_STATES, job.state != "COMPLETED"))
    return list({job.base_id: job._replace(tasks={}) for job in worst_last if job.base_id not in listed}.values())


def _fixed_cell(text: str, column: Column) -> str:
    text = text if len(text) <= abs(column.width) else f"{text[: abs(column.width) - 1]}+"
    return f"{text.rjust(column.width).ljust(-column.width)} "
