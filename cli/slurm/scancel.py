"""`scancel`: cancels or signals jobs."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.cli.client import control
from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import ApiStatusError, CliError
from rmctl.cli.output.terminal import print_info
from rmctl.cli.slurm import values
from rmctl.cli.slurm.control import NotYours, is_service, naming_the_owner, outlast_own_job
from rmctl.cli.slurm.job_views import on_nodes, select_jobs
from rmctl.cli.slurm.jobs import ACTIVE_STATES, SlurmJob, get_jobs, parse_references
from rmctl.cli.slurm.options import Option, Options
from rmctl.cli.slurm.table.scancel import KILL, SCANCEL

FILTERS = ("user", "me", "name", "state", "partition", "nodelist", "qos")


def scancel(session: Session, words: Sequence[str]) -> int:
    options, ids = SCANCEL.read(words)
    references = parse_references(",".join(ids))
    if ids:
        options["jobs"] = Option("jobs", "", references)
    if not references and (ids or not options.keys() & FILTERS):
        raise CliError("a job ID or a filter, such as --me or --name, is required")
    if "me" in options and "user" in options:
        raise options.error("me", "cannot be combined with --user")
    for bundle in (each.base_id for each in references if not each.base_id.isdecimal()):
        get_jobs(session, bundle)  # an unknown number has ended, but an unknown name is a mistake
    is_any_project = options.keys() & {"jobs", "user", "me"}
    active = select_jobs(session, options, ACTIVE_STATES)
    active = [job for job in active if is_any_project or job.row["project"] == session.project]
    jobs = [job for job in on_nodes(active, options) if job.state in options.value("state", ACTIVE_STATES)]
    whole = {each.base_id for each in references if not each.tasks} if ids else {job.base_id for job in jobs}
    spared = {(job.target, job.id) for job in active} - {(job.target, job.id) for job in jobs}
    partial = {target for target, _ in spared}  # a filter has selected only some of these arrays' tasks
    jobs.sort(key=lambda job: job.state != "PENDING")  # so that none of them takes a freed slot
    services = sorted({(job.bundle, job.row["project"]) for job in jobs if is_service(job)})
    for bundle, project in services:
        advice = session.command("stop", bundle, "--now", project=project)
        print_info(f"scancel: {'error' if ids else 'warning'}: {bundle} is a service or cron job; use `{advice}`")
    parts: dict[object, tuple[SlurmJob, bool]] = {}
    for job in jobs:
        if (job.bundle, job.row["project"]) not in services:
            is_whole = job.base_id in whole and job.target not in partial
            parts[job.target, None if is_whole else job.id] = (job, is_whole)
    outlast_own_job()
    code = int(bool(ids and services))
    for job, is_whole in parts.values():
        try:
            with naming_the_owner(session, job):
                if (name := options.value("signal", KILL)) == KILL:
                    _cancel(session, job, options, is_whole=is_whole)
                else:
                    for task in [None] if is_whole else job.tasks.values():
                        _signal(session, job, task, name, options)
        except (ApiStatusError, NotYours) as error:
            if isinstance(error, ApiStatusError) and error.code == 404 and job.row["reason"] == "Paused":
                print_info(f"scancel: {'error' if ids else 'warning'}: {_describe_uncreated(session, job)}")
                code = 1 if ids else code
            else:
                print_info(f"scancel: error: {error.message}")
                code = 1
    return code


def _describe_uncreated(session: Session, job: SlurmJob) -> str:
    project = job.row["project"]
    advice = session.command("delete", Target(BUNDLE, job.bundle, project), project=project)
    return f"job {job.base_id} was submitted to a paused partition; to keep it from running, use `{advice}`"


def _cancel(session: Session, job: SlurmJob, options: Options, *, is_whole: bool) -> None:
    """A pending job may have started since it was listed. Only the server can tell, and spare it."""
    is_pending = job.state == "PENDING"
    spares_running = is_pending and "RUNNING" not in options.value("state", ACTIVE_STATES)
    if is_whole and not spares_running:
        control.cancel(session, job.target)
        return
    if is_whole and control.cancel_if_queued(session, job.target):
        return
    tasks = list(job.tasks.values())
    running = control.cancel_queued_tasks(session, job.target, tasks) if is_pending else tasks
    if not spares_running:
        for task in running:
            control.cancel(session, job.target, task=task)


def _signal(session: Session, job: SlurmJob, task: int | None, name: str, options: Options) -> None:
    if "batch" not in options or "full" in options:
        control.signal(session, job.target, name, task=task)
    if options.keys() & {"batch", "full"}:
        control.signal(session, job.target, values.for_script(name), task=task)
