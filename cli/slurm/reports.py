"""`squeue`, `sacct` and `sinfo`, in Slurm's formats."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple, TypeVar

from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import out_lines, safe
from rmctl.cli.slurm.allocation import format_hosts, user_name
from rmctl.cli.slurm.jobs import ACTIVE_STATES, STATES, Job, find_jobs, list_jobs, parse_references, parse_states
from rmctl.cli.slurm.options import Option, Syntax, value_of
from rmctl.cli.slurm.partitions import Node, Partition, fetch_partitions

T = TypeVar("T")
Options = dict[str, Option]
SQUEUE = Syntax("squeue", "", "a,all o,format= j,jobs= me n,name= h,noheader p,partition= t,states= u,user=")
SACCT = Syntax(
    "sacct",
    "",
    """X,allocations a,allusers M,clusters= E,endtime= o,format= j,jobs= name= n,noheader p,parsable P,parsable2
    r,partition= S,starttime= s,state= u,user=""",
)
SINFO = Syntax("sinfo", "", "o,format= h,noheader p,partition=")
SQUEUE_FORMAT = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R"
SACCT_FORMAT = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode"


class NodeGroup(NamedTuple):
    partition: Partition
    nodes: list[Node]


def duration(seconds: float | None, *, short: bool = False, unlimited: str = "UNLIMITED") -> str:
    if seconds is None:
        return unlimited
    minutes, second = divmod(max(0, int(seconds)), 60)
    hours, minute = divmod(minutes, 60)
    if hours >= 24:
        return f"{hours // 24}-{hours % 24:02}:{minute:02}:{second:02}"
    return f"{hours:0{2 - short}}:{minute:02}:{second:02}" if hours or not short else f"{minute}:{second:02}"


def instant(seconds: float | None) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(seconds)) if seconds else "Unknown"


def exit_code(job: Job) -> str:
    end = job.exit if job.exit and job.state in ("FAILED", "OUT_OF_MEMORY") else {}
    return f"{end.get('code') or 0}:{end.get('signal') or 0}"


def node_count(job: Job) -> int:
    return int(job.row["gangSize"] or 1)


def cpu_count(job: Job) -> int:
    return -int(-job.row["vcpu"] // 1) * node_count(job)


def ended_at(job: Job) -> float | None:
    if job.state in ACTIVE_STATES:
        return None
    return job.started_at + job.elapsed_seconds if job.started_at else job.row["endedAt"] or job.row["createdAt"]


def _gres(node: Node) -> str:
    return (
        ",".join(f"gpu:{model}:{count}".replace("::", ":") for model, count in Counter(node.gpus).items()) or "(null)"
    )


SQUEUE_FIELDS: dict[str, tuple[str, Callable[[Job], object]]] = {
    "i": ("JOBID", lambda job: job.id),
    "j": ("NAME", lambda job: job.title),
    "u": ("USER", lambda job: job.row["user"] or "-"),
    "P": ("PARTITION", lambda job: job.row["pool"]),
    "t": ("ST", lambda job: STATES[job.state]),
    "T": ("STATE", lambda job: job.state),
    "M": ("TIME", lambda job: duration(job.elapsed_seconds, short=True)),
    "l": ("TIME_LIMIT", lambda job: duration(job.row["timeLimitSeconds"], short=True)),
    "D": ("NODES", node_count),
    "C": ("CPUS", cpu_count),
    "N": ("NODELIST", lambda job: format_hosts(job.nodes)),
    "R": ("NODELIST(REASON)", lambda job: format_hosts(job.nodes) or f"({job.reason})"),
}
SACCT_FIELDS: dict[str, tuple[int, Callable[[Job], object]]] = {
    "JobID": (-12, lambda job: job.id),
    "JobIDRaw": (-12, lambda job: job.raw_id),
    "JobName": (10, lambda job: job.title),
    "User": (9, lambda job: job.row["user"]),
    "Partition": (10, lambda job: job.row["pool"]),
    "Account": (10, lambda _job: ""),
    "AllocCPUS": (10, cpu_count),
    "NNodes": (8, node_count),
    "NodeList": (15, lambda job: format_hosts(job.nodes) or "None assigned"),
    "State": (10, lambda job: job.state.replace("COMPLETING", "RUNNING")),
    "Reason": (22, lambda job: job.reason),
    "ExitCode": (8, exit_code),
    "Submit": (19, lambda job: instant(job.row["createdAt"])),
    "Start": (19, lambda job: instant(job.started_at)),
    "End": (19, lambda job: instant(ended_at(job))),
    "Elapsed": (10, lambda job: duration(job.elapsed_seconds)),
    "Timelimit": (10, lambda job: duration(job.row["timeLimitSeconds"])),
}
"""Each field's default width, which is negative if it is left-aligned."""
SINFO_FIELDS: dict[str, tuple[str, Callable[[NodeGroup], object]]] = {
    "P": ("PARTITION", lambda group: group.partition.name + "*" * group.partition.is_default),
    "a": ("AVAIL", lambda _group: "up"),
    "l": ("TIMELIMIT", lambda group: duration(group.partition.max_time_seconds, short=True, unlimited="infinite")),
    "D": ("NODES", lambda group: len(group.nodes)),
    "N": ("NODELIST", lambda group: format_hosts([node.name for node in group.nodes])),
}
NODE_FIELDS: dict[str, tuple[str, Callable[[Node], object]]] = {
    "t": ("STATE", lambda node: node.state),
    "c": ("CPUS", lambda node: node.cpus),
    "m": ("MEMORY", lambda node: node.memory_mib),
    "G": ("GRES", _gres),
    "f": ("AVAIL_FEATURES", lambda node: ",".join(node.features) or "(null)"),
}
"""`sinfo` prints one row for the nodes that agree in these fields."""
FIELD = re.compile(r"%(\.?)([0-9]{0,4})(.?)")


def squeue(session: Session, words: Sequence[str]) -> int:
    options = _read_options(SQUEUE, words)
    layout = value_of(options, "format", lambda text: _check_format(text, SQUEUE_FIELDS), SQUEUE_FORMAT)
    states = value_of(options, "states", parse_states, set(ACTIVE_STATES))
    jobs = select_jobs(session, options, states)
    references = value_of(options, "jobs", parse_references, [])
    if not jobs and len(references) == 1 and not find_jobs(session, references)[0]:
        raise CliError(f"Invalid job id specified: {options['jobs'].value}")
    jobs.sort(key=lambda job: (job.row["pool"], list(STATES).index(job.state)))
    _print_formatted(layout, SQUEUE_FIELDS, jobs, options)
    return 0


def select_jobs(session: Session, options: Options, states: Collection[str]) -> list[Job]:
    """Apply the options `jobs`, `me`, `user`, `partition` and `name`."""
    fields = {"user": "user", "partition": "pool", "name": "title"}
    wanted = {field: options[name].value.split(",") for name, field in fields.items() if name in options}
    if "me" in options:
        wanted["user"] = [user_name()]
    if "jobs" in options:
        found = find_jobs(session, options["jobs"].parse(parse_references)).values()
        jobs = list({job.id: job for each in found for job in each}.values())
    else:
        query = {field: values[0] for field, values in wanted.items() if len(values) == 1}
        jobs = list_jobs(session, query | {"ended": "false" if set(states) <= set(ACTIVE_STATES) else "true"})
    return [job for job in jobs if job.state in states and all(job.row[key] in each for key, each in wanted.items())]


def _read_options(syntax: Syntax, words: Sequence[str]) -> Options:
    options, arguments = syntax.read(words)
    if arguments:
        raise CliError(f'unexpected argument "{arguments[0]}"')
    return options


def _check_format(text: str, fields: Collection[str]) -> str:
    for match in FIELD.finditer(text):
        if match[3] not in fields:
            raise ValueError(f"{match[0]} is not one of {' '.join(f'%{letter}' for letter in fields)}")
    return text


def _print_formatted(
    layout: str, fields: Mapping[str, tuple[str, Callable[[T], object]]], items: Iterable[T], options: Options
) -> None:
    def line(item: T | None) -> str:
        def cell(match: re.Match[str]) -> str:
            header, value = fields[match[3]]
            text, width = header if item is None else safe(str(value(item))), int(match[2] or 0)
            return text if not width else text[:width].rjust(width) if match[1] else text[:width].ljust(width)

        return FIELD.sub(cell, layout)

    out_lines(map(line, [*items] if "noheader" in options else [None, *items]))


def sacct(session: Session, words: Sequence[str]) -> int:
    options = _read_options(SACCT, words)
    columns = value_of(options, "format", _parse_columns, _parse_columns(SACCT_FORMAT))
    since = value_of(
        options, "starttime", _parse_time, 0 if "jobs" in options else _parse_time(time.strftime("%Y-%m-%d"))
    )
    until = value_of(options, "endtime", _parse_time, float("inf"))
    if "jobs" in options:  # steps are not recorded
        options["jobs"] = options["jobs"]._replace(value=re.sub(r"[^,]*\.[^,]*", "", options["jobs"].value))
    jobs = [
        job
        for job in select_jobs(session, options, value_of(options, "state", parse_states, set(STATES)))
        if (ended_at(job) or since) >= since
        and job.row["createdAt"] <= until
        and (options.keys() & {"jobs", "user", "allusers"} or job.row["project"] == session.project)
    ]
    if {name for name, _ in columns} & {"JobID", "JobIDRaw"} == {"JobIDRaw"}:
        jobs += _whole_arrays(jobs)
    rows = [[safe(str(SACCT_FIELDS[name][1](job))) for name, _ in columns] for job in jobs]
    header = [] if "noheader" in options else [[name for name, _ in columns]]
    if options.keys() & {"parsable", "parsable2"}:
        out_lines("|".join(row) + "|" * ("parsable2" not in options) for row in header + rows)
    else:
        rule = [["-" * abs(width) for _, width in columns]] if header else []
        out_lines("".join(map(_fixed_cell, row, (width for _, width in columns))) for row in header + rule + rows)
    return 0


def _whole_arrays(jobs: Sequence[Job]) -> list[Job]:
    """In Slurm, one row always has an array's own number, and Snakemake waits for it. Here it sums up the tasks."""
    listed, arrays = {job.raw_id for job in jobs}, dict[str, Job]()
    for job in sorted(jobs, key=lambda job: (job.state not in ACTIVE_STATES, job.state == "COMPLETED")):
        if job.base_id not in listed:
            arrays.setdefault(job.base_id, job._replace(tasks={}))
    return list(arrays.values())


def _parse_columns(text: str) -> list[tuple[str, int]]:
    names, columns = {name.lower(): name for name in SACCT_FIELDS}, []
    for word in filter(None, text.split(",")):
        match = re.fullmatch(r"\s*([a-z]+)(?:%(-?[1-9][0-9]{0,3}))?\s*", word.lower())
        name = match and next((name for key, name in names.items() if key.startswith(match[1])), None)
        if match is None or name is None:
            raise ValueError(f'"{word}" is not one of {", ".join(SACCT_FIELDS)}')
        columns.append((name, int(match[2] or SACCT_FIELDS[name][0])))
    return columns


def _fixed_cell(text: str, width: int) -> str:
    text = text if len(text) <= abs(width) else f"{text[: abs(width) - 1]}+"
    return f"{text.rjust(width).ljust(-width)} "


def _parse_time(text: str) -> float:
    try:
        return time.time() if text == "now" else datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise ValueError("expected YYYY-MM-DD[THH:MM[:SS]] or now") from None


def sinfo(session: Session, words: Sequence[str]) -> int:
    options = _read_options(SINFO, words)
    fields = SINFO_FIELDS | {letter: (title, _of_first(value)) for letter, (title, value) in NODE_FIELDS.items()}
    names = value_of(options, "partition", lambda text: text.split(","), [])
    partitions = [partition for partition in fetch_partitions(session) if not names or partition.name in names]
    width = max([9, *(len(partition.name) + 1 for partition in partitions)])
    default = f"%{width}P %.5a %.10l %.6D %.6t %N"
    layout = value_of(options, "format", lambda text: _check_format(text, fields), default)
    letters = [match[3] for match in FIELD.finditer(layout) if match[3] in NODE_FIELDS]
    groups: dict[tuple[object, ...], NodeGroup] = {}
    for partition in partitions:
        for node in partition.nodes:
            key = (partition.name, *(NODE_FIELDS[letter][1](node) for letter in letters))
            groups.setdefault(key, NodeGroup(partition, [])).nodes.append(node)
        if not partition.nodes:
            groups[partition.name,] = NodeGroup(partition, [])
    _print_formatted(layout, fields, groups.values(), options)
    return 0


def _of_first(value: Callable[[Node], object]) -> Callable[[NodeGroup], object]:
    return lambda group: value(group.nodes[0]) if group.nodes else "n/a"
