"""`scancel` and `scontrol`."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence

from rmctl.cli.client import control
from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError, CliError
from rmctl.cli.manifests.one_off import BATCH_KEEP_SECONDS
from rmctl.cli.output.terminal import out_lines, print_info, safe
from rmctl.cli.slurm import options as values
from rmctl.cli.slurm import reports
from rmctl.cli.slurm.allocation import CLUSTER_NAME, MAX_TASKS, SOCKET_VARIABLE, format_hosts
from rmctl.cli.slurm.jobs import ACTIVE_STATES, Job, Reference, find_jobs, parse_references, parse_states
from rmctl.cli.slurm.options import Option, Syntax, value_of

SCANCEL = Syntax(
    "scancel", "[ID]...", "b,batch M,clusters= f,full me n,name= p,partition= Q,quiet s,signal= t,state= u,user="
)
SCONTROL = Syntax(
    "scontrol",
    "show hostnames [LIST] | show job [ID] | show config | requeue ID... | update JobId=ID TimeLimit=[+|-]TIME",
    "",
)
FILTERS = {"me", "name", "partition", "state", "user"}


def scancel(session: Session, words: Sequence[str]) -> int:
    options, ids = SCANCEL.read(words)
    if not ids and not options.keys() & FILTERS:
        raise CliError("a job ID is required, or a filter such as --user or --name")
    signals = value_of(options, "signal", lambda text: _signals(text, options), [])
    states = value_of(options, "state", parse_states, set(ACTIVE_STATES)) & set(ACTIVE_STATES)
    references = _references(ids)
    jobs = reports.select_jobs(session, options | ({"jobs": Option("jobs", ",".join(ids))} if ids else {}), states)
    if not ids:  # a filter never selects a service, or someone else's job unless it names them
        jobs = [job for job in jobs if job.row["id"] and ("user" in options or job.row["project"] == session.project)]
    _outlast_own_job()
    whole = {job.row["id"] for job in jobs} if not ids else {each.number for each in references if not each.tasks}
    failures = 0
    for job, task in _parts(jobs, set() if "state" in options else whole):
        try:
            for name in signals:
                control.signal(session, job.target, name, task=task)
            if not signals:
                control.cancel(session, job.target, task=task)
        except ApiStatusError as error:
            print_info(f"scancel: error: job {job.id}: {error.message}")
            failures += 1
    return int(failures > 0)


def _signals(text: str, options: dict[str, Option]) -> list[str]:
    """Return the signals for the launcher, or none to cancel the job."""
    if text.upper().removeprefix("SIG") in ("KILL", "9"):
        return []
    targets = (False, True) if "full" in options else ("batch" in options,)
    return [values.signal_name(text, to_script=to_script) for to_script in targets]


def _references(words: Sequence[str]) -> list[Reference]:
    try:
        references = parse_references(",".join(words))
    except ValueError as error:
        raise CliError(str(error)) from None
    if words and not references:
        raise CliError("the job ID is empty")
    return references


def _outlast_own_job() -> None:
    """A job that requeues itself is stopped before the response arrives, and its caller must still see success."""
    if SOCKET_VARIABLE in os.environ or "SLURM_STEP_ID" in os.environ:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _parts(jobs: Sequence[Job], whole: set[int]) -> Iterator[tuple[Job, int | None]]:
    """Yield each job with the index of a task, or once with None if its number is in `whole`."""
    seen = set()
    for job in sorted(jobs, key=lambda job: job.state != "PENDING"):  # so that none takes a freed slot
        if job.tasks and job.row["id"] not in whole:
            yield from ((job, index) for index in job.tasks.values())
        elif job.base_id not in seen:
            seen.add(job.base_id)
            yield job._replace(tasks={}, is_group=False), None


def scontrol(session: Session, words: Sequence[str]) -> int:
    _, arguments = SCONTROL.read(words)
    match [word.lower() for word in arguments[:2]], arguments[2:]:
        case ["show", "hostname" | "hostnames"], [] | [_] as rest:
            _show_hostnames(rest[0] if rest else os.environ.get("SLURM_JOB_NODELIST", ""))
        case ["show", "job" | "jobs" | "jobid"], ids:
            for job in _get_jobs(session, ids) if ids else reports.select_jobs(session, {}, ACTIVE_STATES):
                out_lines(["\n   ".join(map(safe, _describe(job))), ""])
        case ["show", "config"], []:
            age = f"{BATCH_KEEP_SECONDS:.0f} sec"
            settings = {"ClusterName": CLUSTER_NAME, "MaxArraySize": MAX_TASKS, "MinJobAge": age}
            out_lines(f"{name:23} = {value}" for name, value in settings.items())
        case ["requeue", _], _:
            _requeue(session, arguments[1:])
        case ["update", _], _:
            _update(session, arguments[1:])
        case _:
            raise CliError(
                f'"{" ".join(arguments)}" is not supported', hint="`rmctl scontrol --help` lists the commands"
            )
    return 0


def _show_hostnames(text: str) -> None:
    try:
        names = values.hosts(text)
    except ValueError as error:
        raise CliError(f'invalid host list "{text}": {error}') from None
    if not names:
        raise CliError("the host list is empty")
    out_lines(map(safe, names))


def _get_jobs(session: Session, ids: Sequence[str]) -> list[Job]:
    references = _references(ids)
    found = find_jobs(session, references)
    for position, jobs in found.items():
        if not jobs:
            raise CliError(f"Invalid job id specified: {references[position].number}")
    return [job for jobs in found.values() for job in jobs]


def _describe(job: Job) -> Iterator[str]:
    row, array = job.row, f" ArrayJobId={job.base_id} ArrayTaskId={job.task_ids}" if job.tasks else ""
    limit, end = row["timeLimitSeconds"], reports.ended_at(job)
    end = end or (job.started_at and limit and job.started_at + limit)
    yield f"JobId={job.raw_id}{array} JobName={job.title}"
    yield f"UserId={row['user']} Priority={row['priority']}"
    yield f"JobState={job.state} Reason={job.reason}"
    yield f"Restarts={max(0, job.attempt - (job.state != 'PENDING'))} ExitCode={reports.exit_code(job)}"
    yield f"RunTime={reports.duration(job.elapsed_seconds)} TimeLimit={reports.duration(limit)}"
    yield f"SubmitTime={reports.instant(row['createdAt'])}"
    yield f"StartTime={reports.instant(job.started_at)} EndTime={reports.instant(end)}"
    yield f"Partition={row['pool']}"
    yield f"NodeList={format_hosts(job.nodes) or '(null)'}"
    yield from (f"BatchHost={node}" for node in job.nodes[:1])
    yield f"NumNodes={reports.node_count(job)} NumCPUs={reports.cpu_count(job)} MinMemoryNode={row['memoryMiB']}M"
    yield from [f"TresPerNode=gres:gpu:{row['gpus']:g}"] if row["gpus"] else ()


def _requeue(session: Session, ids: Sequence[str]) -> None:
    """Names the attempt, so that several tasks of a job can each ask for the same requeue."""
    jobs = _get_jobs(session, ids)
    _outlast_own_job()
    for job in jobs:
        if job.state != "PENDING" and not job.is_group:
            is_own = os.environ.get("SLURM_JOB_ID") == job.raw_id and "RM_ATTEMPT" in os.environ
            attempt = int(os.environ["RM_ATTEMPT"]) if is_own else job.attempt
            control.requeue(session, job.target, task=next(iter(job.tasks.values()), None), attempt=attempt)


def _update(session: Session, words: Sequence[str]) -> None:
    settings = {key.lower(): value for key, _, value in (word.partition("=") for word in words)}
    number, limit = settings.pop("jobid", "") or settings.pop("job", ""), settings.pop("timelimit", "")
    if settings or not (number and limit):
        raise CliError("only `update JobId=ID TimeLimit=[+|-]TIME` is supported")
    sign = {"+": 1, "-": -1}.get(limit[0], 0)
    seconds = Option("TimeLimit", limit[abs(sign) :]).parse(values.time_limit)
    job = _get_jobs(session, [number])[0]
    if job.tasks and number != job.base_id:
        raise CliError(f"the tasks of an array share one time limit; use JobId={job.base_id}")
    current = job.row["timeLimitSeconds"]
    if not seconds or (sign and not current):
        raise CliError(f"TimeLimit={limit}: expected a finite limit, such as TimeLimit=2:00:00")
    control.set_time_limit(session, job.target, current + sign * seconds if sign else seconds)
