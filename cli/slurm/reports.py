"""`squeue`, `sacct` and `sinfo`, in Slurm's formats."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import out_lines, safe
from rmctl.cli.slurm import values
from rmctl.cli.slurm.allocation import format_hosts, user_name
from rmctl.cli.slurm.jobs import ACTIVE_STATES, STATES, Job, find_jobs, list_jobs
from rmctl.cli.slurm.options import Options, Syntax
from rmctl.cli.slurm.table.sacct import SACCT
from rmctl.cli.slurm.table.sinfo import SINFO
from rmctl.cli.slurm.table.squeue import SQUEUE
from rmctl.cli.views.wire import Document, name, spec, status


class Column(NamedTuple):
    """`field` is the name in `sacct` and `scontrol`. A negative `width` aligns it left in `sacct`."""

    field: str
    width: int
    letter: str
    heading: str
    read: Callable[[Job], object]


COLUMNS = (
    Column("JobID", -12, "i", "JOBID", lambda job: job.id),
    Column("JobIDRaw", -12, "", "", lambda job: job.raw_id),
    Column("JobName", 10, "j", "NAME", lambda job: job.row["title"] or job.row["name"].rpartition(".")[2] or "-"),
    Column("User", 9, "u", "USER", lambda job: job.row["user"] or "-"),
    Column("Account", 10, "", "", lambda _job: ""),
    Column("Partition", 10, "P", "PARTITION", lambda job: job.row["pool"]),
    Column("State", 10, "T", "STATE", lambda job: job.state),
    Column("", 0, "t", "ST", lambda job: STATES[job.state]),
    Column("Reason", 22, "", "", lambda job: job.reason),
    Column("ExitCode", 8, "", "", lambda job: job.exit_code),
    Column("Elapsed", 10, "", "", lambda job: duration(job.elapsed_seconds)),
    Column("", 0, "M", "TIME", lambda job: duration(job.elapsed_seconds, short=True)),
    Column("TimeLimit", 10, "", "", lambda job: duration(job.row["timeLimitSeconds"])),
    Column("", 0, "l", "TIME_LIMIT", lambda job: duration(job.row["timeLimitSeconds"], short=True)),
    Column("Start", 19, "", "", lambda job: _instant(job.started_at)),
    Column("End", 19, "", "", lambda job: _instant(job.ended_at)),
    Column("NNodes", 8, "D", "NODES", lambda job: job.row["gangSize"] or 1),
    Column("AllocCPUS", 10, "", "", lambda job: f"{job.row['vcpu'] * (job.row['gangSize'] or 1):g}"),
    Column("NodeList", 15, "", "", lambda job: format_hosts(job.nodes) or "None assigned"),
    Column("", 0, "R", "NODELIST(REASON)", lambda job: format_hosts(job.nodes) or f"({job.reason})"),
)
SINFO_HEADINGS = {"P": "PARTITION", "a": "AVAIL", "l": "TIMELIMIT", "D": "NODES", "t": "STATE", "N": "NODELIST"}
SACCT_FIELDS = ("JobID", "JobName", "Partition", "Account", "AllocCPUS", "State", "ExitCode")
FIELD = re.compile(r"%(\.?)([0-9]{0,4})(.?)")


def _sacct_column(word: str) -> Column:
    field, percent, width = word.partition("%")
    if percent and not re.fullmatch("-?[1-9][0-9]{0,3}", width):
        raise ValueError(f'"{word}": expected a width, such as {field}%20')
    field = SACCT.field("--format", field).name
    column = next(column for column in COLUMNS if column.field == field)
    return column._replace(width=int(width or column.width))


def duration(seconds: float | None, *, short: bool = False, unlimited: str = "UNLIMITED") -> str:
    if seconds is None:
        return unlimited
    days, rest = divmod(max(0, int(seconds)), 86400)
    text = time.strftime("%H:%M:%S", time.gmtime(rest))
    return f"{days}-{text}" if days else text.removeprefix("00:").removeprefix("0") if short else text


def _instant(seconds: float | None) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(seconds)) if seconds else "Unknown"


def select_jobs(session: Session, options: Options, states: Collection[str]) -> list[Job]:
    """Apply the options `jobs`, `user`, `partition` and `name`."""
    fields = {"user": "user", "partition": "pool", "name": "title"}
    wanted = {field: options.value(option) for option, field in fields.items() if option in options}
    if "jobs" in options:
        jobs = list(
            {(job.target, job.id): job for found in find_jobs(session, options.value("jobs")) for job in found}.values()
        )
    else:
        query = {field: words[0] for field, words in wanted.items() if len(words) == 1}
        jobs = list_jobs(session, query | {"ended": "false" if set(states) <= set(ACTIVE_STATES) else "true"})
    return [job for job in jobs if job.state in states and all(job.row[key] in each for key, each in wanted.items())]


def squeue(session: Session, words: Sequence[str]) -> int:
    options, _ = SQUEUE.read(words)
    if "me" in options:
        options["user"] = SQUEUE.option("user", user_name())
    jobs = select_jobs(session, options, options.value("states", ACTIVE_STATES))
    if not jobs and len(options.value("jobs", ())) == 1 and not find_jobs(session, options.value("jobs"))[0]:
        raise CliError(f"Invalid job id specified: {options['jobs'].text}")
    jobs.sort(key=lambda job: (job.row["pool"], list(STATES).index(job.state)))
    columns = [column for column in COLUMNS if column.letter]
    rows = ({column.letter: column.read(job) for column in columns} for job in jobs)
    headings = {column.letter: column.heading for column in columns}
    _print(SQUEUE, options, "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R", headings, rows)
    return 0


def _print(
    syntax: Syntax, options: Options, default: str, headings: Mapping[str, str], rows: Iterable[Mapping[str, object]]
) -> None:
    layout = options.value("format", default)
    for match in FIELD.finditer(layout):
        syntax.field("--format", f"%{match[3]}")

    def line(row: Mapping[str, object]) -> str:
        def cell(match: re.Match[str]) -> str:
            text, width = safe(str(row[match[3]])), int(match[2] or 0)
            return text if not width else text[:width].rjust(width) if match[1] else text[:width].ljust(width)

        return FIELD.sub(cell, layout)

    out_lines(map(line, rows if "noheader" in options else [headings, *rows]))


def sacct(session: Session, words: Sequence[str]) -> int:
    options, _ = SACCT.read(words)
    columns = [_sacct_column(word) for word in [*filter(None, options.value("format", ()))] or SACCT_FIELDS]
    since = options.value("starttime", 0 if "jobs" in options else values.instant(time.strftime("%Y-%m-%d")))
    jobs = [
        job._replace(state=job.state.replace("COMPLETING", "RUNNING"))
        for job in select_jobs(session, options, STATES)
        if (job.ended_at or since) >= since
        and job.row["createdAt"] <= options.value("endtime", float("inf"))
        and (options.keys() & {"jobs", "user", "allusers"} or job.row["project"] == session.project)
    ]
    if {column.field for column in columns} & {"JobID", "JobIDRaw"} == {"JobIDRaw"}:
        jobs += _whole_arrays(jobs)
    rows = [[safe(str(column.read(job))) for column in columns] for job in jobs]
    header = [[column.field for column in columns], ["-" * abs(column.width) for column in columns]]
    if "noheader" not in options:
        rows[:0] = header[:1] if "parsable2" in options else header
    out_lines("|".join(row) if "parsable2" in options else "".join(map(_fixed_cell, row, columns)) for row in rows)
    return 0


def _whole_arrays(jobs: Sequence[Job]) -> list[Job]:
    """In Slurm, one row always has an array's own number, and Snakemake waits for it. Here it sums up the tasks."""
    listed = {job.raw_id for job in jobs}
    worst_last = sorted(jobs, key=lambda job: (job.state in ACTIVE_STATES, job.state != "COMPLETED"))
    return list({job.base_id: job._replace(tasks={}) for job in worst_last if job.base_id not in listed}.values())


def _fixed_cell(text: str, column: Column) -> str:
    text = text if len(text) <= abs(column.width) else f"{text[: abs(column.width) - 1]}+"
    return f"{text.rjust(column.width).ljust(-column.width)} "


def sinfo(session: Session, words: Sequence[str]) -> int:
    from rmctl.cli.slurm.partitions import fetch_partitions

    options, _ = SINFO.read(words)
    is_by_state = "t" in (match[3] for match in FIELD.finditer(options.value("format", "%t")))
    rows = []
    for partition in fetch_partitions(session):
        groups: dict[str, list[str]] = {}
        for node in partition.nodes:
            groups.setdefault(_node_state(node) if is_by_state else "", []).append(name(node))
        limit = duration((partition.spec.get("queue") or {}).get("maxTimeSeconds"), short=True, unlimited="infinite")
        shared = {"P": partition.name + "*" * partition.is_default, "a": "up", "l": limit}
        for state, names in (groups or {"n/a": []}).items():
            rows.append(shared | {"D": str(len(names)), "t": state, "N": format_hosts(names)})
    width = max([9, *(len(row["P"]) for row in rows)])
    _print(SINFO, options, f"%{width}P %.5a %.10l %.6D %.6t %N", SINFO_HEADINGS, rows)
    return 0


def _node_state(node: Document) -> str:
    vcpu = status(node).get("capacity", {}).get("vcpu", {})
    if status(node).get("phase") != "running":
        return "down"
    if spec(node).get("cordoned") or status(node).get("noSchedule"):
        return "drng" if vcpu.get("reserved") else "drain"
    return "idle" if not vcpu.get("reserved") else "mix" if vcpu.get("free", 0) >= 1 else "alloc"
