"""`squeue`: lists pending and running jobs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.slurm.allocation import CLUSTER_NAME
from rmctl.cli.slurm.formats import (
    NULL,
    UNKNOWN,
    FormatField,
    ListingFormat,
    Ranked,
    constant,
    duration,
    instant,
    number,
    repeat,
)
from rmctl.cli.slurm.job_views import JobReader, JobView, on_nodes, select_jobs
from rmctl.cli.slurm.jobs import ACTIVE_STATES, STATES, SlurmJob, find_jobs
from rmctl.cli.slurm.options import Options
from rmctl.cli.slurm.table.squeue import SQUEUE
from rmctl.cli.views.wire import spec

DEFAULT = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R"
LONG = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R"
START = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R"


def _state(view: JobView, text: str) -> Ranked:
    return Ranked(list(STATES).index(view.job.state), text)


def _relative_priority(view: JobView) -> str:
    return f"{(view.priority + 1000) / 2000:.14f}" if isinstance(view.priority, int) else UNKNOWN


def _requeues(view: JobView) -> int | str:
    fields = spec(view.document)
    return int(bool(fields.get("requeue") or fields.get("preemptible"))) if fields else UNKNOWN


FIELDS = {
    "JobArrayID": FormatField("JOBID", lambda view: view.job.id),
    "JobID": FormatField("JOBID", lambda view: view.job.raw_id),
    "ArrayJobID": FormatField("ARRAY_JOB_ID", lambda view: view.job.base_id),
    "ArrayTaskID": FormatField("ARRAY_TASK_ID", lambda view: view.task_ids or UNKNOWN),
    "Name": FormatField("NAME", lambda view: view.name),
    "UserName": FormatField("USER", lambda view: view.user),
    "UserID": FormatField("UID", lambda view: view.account.pw_uid if view.account else UNKNOWN),
    "GroupName": FormatField("GROUP", lambda view: view.group or UNKNOWN),
    "GroupID": FormatField("GROUP", lambda view: view.account.pw_gid if view.account else UNKNOWN),
    "Partition": FormatField("PARTITION", lambda view: view.row["pool"]),
    "Cluster": constant("CLUSTER", CLUSTER_NAME),
    "State": FormatField("STATE", lambda view: _state(view, view.job.state)),
    "StateCompact": FormatField("ST", lambda view: _state(view, STATES[view.job.state])),
    "Reason": FormatField("REASON", lambda view: view.job.reason),
    "ReasonList": FormatField("NODELIST(REASON)", lambda view: view.hosts or f"({view.job.reason})"),
    "exit_code": FormatField("EXIT_CODE", lambda view: view.job.wait_status),
    "RestartCnt": FormatField("RESTART_COUNT", lambda view: view.restarts),
    "SubmitTime": FormatField("SUBMIT_TIME", lambda view: instant(view.row["createdAt"])),
    "StartTime": FormatField("START_TIME", lambda view: instant(view.start_at, UNKNOWN)),
    "EndTime": FormatField("END_TIME", lambda view: instant(view.end_at, UNKNOWN)),
    "PendingTime": FormatField("PENDING_TIME", lambda view: view.pending_seconds),
    "TimeUsed": FormatField("TIME", lambda view: duration(view.job.elapsed_seconds, short=True), is_cut=False),
    "TimeLimit": FormatField(
        "TIME_LIMIT", lambda view: duration(view.row["timeLimitSeconds"], short=True), is_cut=False
    ),
    "TimeLeft": FormatField("TIME_LEFT", lambda view: duration(view.seconds_left, short=True), is_cut=False),
    "NodeList": FormatField("NODELIST", lambda view: view.hosts),
    "BatchHost": FormatField("EXEC_HOST", lambda view: next(iter(view.job.nodes), "n/a")),
    "NumNodes": FormatField("NODES", lambda view: view.node_count),
    "MaxNodes": FormatField("MAX_NODES", lambda view: view.node_count),
    "NumCPUs": FormatField("CPUS", lambda view: view.cpus),
    "MaxCPUs": FormatField("MAX_CPUS", lambda view: view.cpus),
    "MinCPUs": FormatField("MIN_CPUS", lambda view: number(view.row["vcpu"])),
    "MinMemory": FormatField("MIN_MEMORY", lambda view: view.memory()),
    "tres-per-node": FormatField("TRES_PER_NODE", lambda view: view.gres),
    "tres-alloc": FormatField("TRES_ALLOC", lambda view: view.tres()),
    "SchedNodes": FormatField("SCHEDNODES", lambda view: view.expected_hosts or NULL),
    "PriorityLong": FormatField("PRIORITY", lambda view: view.priority),
    "Priority": FormatField("PRIORITY", _relative_priority),
    "Nice": FormatField("NICE", lambda view: view.nice),
    "QOS": FormatField("QOS", lambda view: view.qos or UNKNOWN),
    "Comment": FormatField("COMMENT", lambda view: view.comment or NULL),
    "Command": FormatField("COMMAND", lambda view: view.command or NULL),
    "WorkDir": FormatField("WORK_DIR", lambda view: view.directory or NULL),
    "StdOut": FormatField("STDOUT", lambda view: view.path_of("output")),
    "StdErr": FormatField("STDERR", lambda view: view.path_of("error")),
    "Dependency": FormatField("DEPENDENCY", lambda view: view.dependencies or NULL),
    "Feature": FormatField("FEATURES", lambda view: view.features or NULL),
    "ReqNodes": FormatField("REQ_NODES", lambda view: view.required_node),
    "Requeue": FormatField("REQUEUE", _requeues),
    "NumTasks": FormatField("TASKS", lambda view: view.task_count),
    "cpus-per-task": FormatField("CPUS_PER_TASK", lambda view: view.cpus_per_task),
    "OverSubscribe": FormatField("OVER_SUBSCRIBE", lambda view: "NO" if spec(view.document).get("exclusive") else "OK"),
    "StdIn": constant("STDIN", "/dev/null"),
    "Account": constant("ACCOUNT", NULL),
    "Reservation": constant("RESERVATION", NULL),
    "WCKey": constant("WCKEY", NULL),
    "Licenses": constant("LICENSES", NULL),
    "MinTmpDisk": constant("MIN_TMP_DISK", 0),
    "Contiguous": constant("CONTIGUOUS", 0),
    "Sockets": constant("SOCKETS_PER_NODE", "*"),
    "Cores": constant("CORES_PER_SOCKET", "*"),
    "Threads": constant("THREADS_PER_CORE", "*"),
    "SCT": constant("S:C:T", "*:*:*"),
    "CoreSpec": constant("CORE_SPEC", UNKNOWN),
    "SelectJobInfo": constant("", ""),
    "ExcNodes": constant("EXC_NODES", ""),
    "tres-per-job": constant("TRES_PER_JOB", UNKNOWN),
    "tres-per-task": constant("TRES_PER_TASK", UNKNOWN),
}
"""By their names in the table. Its other fields are always N/A."""


def squeue(session: Session, words: Sequence[str]) -> int:
    options, _ = SQUEUE.read(words)
    default = LONG if "long" in options else DEFAULT
    if "start" in options:
        default = START
        options.setdefault("sort", SQUEUE.option("sort", "S"))
        options.setdefault("states", SQUEUE.option("states", "PENDING"))
    listing = ListingFormat(SQUEUE, FIELDS, options, default)
    repeat(options, lambda: listing.print(_select(session, options)))
    return 0


def _select(session: Session, options: Options) -> list[JobView]:
    jobs = on_nodes(select_jobs(session, options, options.value("states", ACTIVE_STATES)), options)
    if not jobs and len(options.value("jobs", ())) == 1 and not find_jobs(session, options.value("jobs"))[0]:
        raise CliError(f"Invalid job id specified: {options['jobs'].text}")
    jobs.sort(key=lambda job: (job.row["pool"], list(STATES).index(job.state)))
    if options.keys() & {"array", "array-unique"}:
        jobs = [task for job in jobs for task in _tasks_of(job)]
    reader = JobReader(session, "" if "noconvert" in options else None)
    return [JobView(job, reader) for job in jobs]


def _tasks_of(job: SlurmJob) -> Iterator[SlurmJob]:
    if not job.is_group:
        yield job
        return
    for task, index in job.tasks.items():
        yield job._replace(tasks={task: index}, is_group=False)
