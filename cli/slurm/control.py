"""`scancel` and `scontrol`."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from rmctl.cli.client import control
from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError, CliError
from rmctl.cli.manifests.one_off import BATCH_KEEP_SECONDS
from rmctl.cli.output.terminal import out_lines, print_info, safe
from rmctl.cli.slurm import values
from rmctl.cli.slurm.allocation import CLUSTER_NAME, MAX_TASKS, SOCKET_VARIABLE
from rmctl.cli.slurm.jobs import ACTIVE_STATES, Job, find_jobs, parse_references
from rmctl.cli.slurm.options import Option
from rmctl.cli.slurm.reports import COLUMNS, select_jobs
from rmctl.cli.slurm.table.scancel import SCANCEL
from rmctl.cli.slurm.table.scontrol import COMMANDS, SCONTROL

SHOWN_AS = {"JobID": "JobId", "State": "JobState", "User": "UserId", "Elapsed": "RunTime", "NNodes": "NumNodes"}


class NotYours(CliError):
    """The caller may not change this job."""


def scancel(session: Session, words: Sequence[str]) -> int:
    options, ids = SCANCEL.read(words)
    references = parse_references(",".join(ids))
    if ids:
        options["jobs"] = Option("jobs", "", references)
    if not references and (ids or not options.keys() & {"user", "name"}):
        raise CliError("a job ID, --user or --name is required")
    for bundle in (each.base_id for each in references if not each.base_id.isdecimal()):
        _get_jobs(session, bundle)  # an unknown number has ended, but an unknown name is a mistake
    name = options.value("signal")
    name = values.for_script(name) if name and "batch" in options else name
    jobs = select_jobs(session, options, ACTIVE_STATES)
    jobs = [job for job in jobs if ids or "user" in options or job.row["project"] == session.project]
    whole = {each.base_id for each in references if not each.tasks} if ids else {job.base_id for job in jobs}
    jobs.sort(key=lambda job: job.state != "PENDING")  # so that none of them takes a freed slot
    services = {(job.base_id, job.row["project"]) for job in jobs if job.row["name"] and not job.row["finite"]}
    for bundle, project in sorted(services):
        advice = session.command("stop", bundle, "--now", project=project)
        print_info(f"scancel: {'error' if ids else 'warning'}: {bundle} is a service or cron job; use `{advice}`")
    parts = {
        (job.target, task): job
        for job in jobs
        if (job.base_id, job.row["project"]) not in services
        for task in ([None] if job.base_id in whole else job.tasks.values())
    }
    _outlast_own_job()
    code = int(bool(ids and services))
    for (target, task), job in parts.items():
        try:
            with _naming_the_owner(session, job):
                if name:
                    control.signal(session, target, name, task=task)
                else:
                    control.cancel(session, target, task=task)
        except (ApiStatusError, NotYours) as error:
            print_info(f"scancel: error: {error.message}")
            code = 1
    return code


@contextmanager
def _naming_the_owner(session: Session, job: Job) -> Iterator[None]:
    refusal = NotYours(f"job {job.base_id} belongs to {job.row['user'] or 'another project'}")
    if not job.row["name"]:
        raise refusal
    try:
        yield
    except ApiStatusError as error:
        if error.code == 403 and job.row["project"] != session.project:
            raise refusal from None
        raise


def _outlast_own_job() -> None:
    """A job that requeues itself may be stopped before the response arrives, and its caller must still see success."""
    if SOCKET_VARIABLE in os.environ or "SLURM_STEP_ID" in os.environ:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)


def scontrol(session: Session, words: Sequence[str]) -> int:
    _, arguments = SCONTROL.read(words)
    match [word.lower() for word in arguments]:
        case ["show", "hostname" | "hostnames"] | ["show", "hostname" | "hostnames", _]:
            if not (names := values.hosts("".join(arguments[2:]) or os.environ.get("SLURM_JOB_NODELIST", ""))):
                raise CliError("the host list is empty")
            out_lines(map(safe, names))
        case ["show", "job", ids]:
            for job in _get_jobs(session, ids):
                fields = [f"{SHOWN_AS.get(each.field, each.field)}={each.read(job)}" for each in COLUMNS if each.field]
                out_lines(["\n   ".join(map(safe, fields)), ""])
        case ["show", "config"]:
            age = f"{BATCH_KEEP_SECONDS:.0f} sec"
            settings = {"ClusterName": CLUSTER_NAME, "MaxArraySize": MAX_TASKS, "MinJobAge": age}
            out_lines(f"{name:23} = {value}" for name, value in settings.items())
        case ["requeue", ids]:
            _requeue(session, _get_jobs(session, ids))
        case ["update", *settings_given]:
            _update(session, {key: text for key, _, text in (word.partition("=") for word in settings_given)})
        case _:
            raise CliError(f'"{" ".join(arguments)}" is not supported', hint=f"the commands are: {COMMANDS}")
    return 0


def _get_jobs(session: Session, ids: str) -> list[Job]:
    matches = find_jobs(session, parse_references(ids))
    if not (matches and all(matches)):
        raise CliError(f"Invalid job id specified: {ids}")
    return [job for jobs in matches for job in jobs]


def _requeue(session: Session, jobs: Sequence[Job]) -> None:
    """Names the attempt, so that several tasks of a job can each ask for the same requeue."""
    _outlast_own_job()
    for job in jobs:
        if job.state != "PENDING" and not job.is_group:
            is_own = os.environ.get("SLURM_JOB_ID") == job.raw_id and "RM_ATTEMPT" in os.environ
            attempt = int(os.environ["RM_ATTEMPT"]) if is_own else job.attempt
            with _naming_the_owner(session, job):
                control.requeue(session, job.target, task=next(iter(job.tasks.values()), None), attempt=attempt)


def _update(session: Session, settings: dict[str, str]) -> None:
    number, limit = settings.pop("jobid", "") or settings.pop("job", ""), settings.pop("timelimit", "")
    if settings or not (number and limit):
        raise CliError("only `update JobId=ID TimeLimit=[+|-]TIME` is supported")
    sign = {"+": 1, "-": -1}.get(limit[0], 0)
    seconds, job = values.time_limit(limit[abs(sign) :]), _get_jobs(session, number)[0]
    if number != job.base_id:
        raise CliError(f"JobId={number}: expected one whole job or array, such as JobId={job.base_id}")
    if not seconds or (sign and not job.row["timeLimitSeconds"]):
        raise CliError(f"TimeLimit={limit}: expected a finite limit, such as TimeLimit=2:00:00")
    with _naming_the_owner(session, job):
        control.set_time_limit(session, job.target, job.row["timeLimitSeconds"] + sign * seconds if sign else seconds)
