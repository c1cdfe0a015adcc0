"""The wording of a job's conditions and events.

A message is a clause without its subject, since `rmctl` prints the job's name before it: the state, then the reason,
then the command that helps. It states instants, never ages, which would be wrong a second later.
"""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.resources.durations import format_duration
from rmctl.resources.instants import utc_time
from rmctl.resources.kinds.job import Job, JobStatus, LastExit, Refusal, Verdict
from rmctl.resources.names import job_key
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.exits import exit_status

RECOVERING = "recovering from this node"
"""Why the placer avoids the node on which a job has just failed."""
UNHEARD = "its agent has not connected since the server started"
"""Why the placer avoids a node that may be down."""

REMEDIES = {
    "NoProgram": "Install what is missing on one of them",
    "NoImage": "Correct that",
    "NotShared": "Correct that on one of them",
}
"""What to do about the refusals of all nodes, by their cause."""
NEW_INSTANCE_REMEDY = (
    "No more instances with that machine image are launched for it. Fix the job or the tier's `machine`"
)


def waiting_for_start(job: Job, status: JobStatus) -> tuple[str, str]:
    """The job's state and its cause, between an exit or a refused start and the next start."""
    start = f"next start at {utc_time(status.next_start_at or 0)}"
    if status.excluded_cause == "refused":
        return "is placed again", f"{status.excluded_node} {status.excluded_reason}, {start}"
    exit_ = "exited" if status.last_exit is None else last_exit(status.last_exit)
    state = "keeps crashing" if status.consecutive_failures > 1 else "is restarting"
    if job.spec.node_service:
        return state, f"{exit_}, {start}."
    if status.last_exit is not None and status.last_exit.cause == "internalError":
        return state, f"{exit_}, {start}. This does not count against its restart limit."
    used, allowed = status.restarts.last_hour, status.restarts.ceiling or 0
    budget = f"{used} of {allowed} restarts used"
    if used + 1 >= allowed:
        consequence = f"breaks {job.belongs_to}" if job.spec.requirements.essential else "drops it"
        budget += f": one more exit {consequence}"
    return state, f"{exit_}, {start}. {budget}."


def describe_refusals(refusals: Sequence[Refusal]) -> str:
    """`mytool: No such file or directory on node-a, node-b`"""
    nodes: dict[str, list[str]] = {}
    for refusal in refusals:
        nodes.setdefault(refusal.reason, []).append(refusal.node)
    return "; ".join(f"{reason} on {', '.join(names)}" for reason, names in nodes.items())


def missing_program(job: Job, refusals: Sequence[Refusal]) -> str:
    """The refusals and their remedy."""
    remedy = NEW_INSTANCE_REMEDY if any(refusal.machine_image for refusal in refusals) else REMEDIES[cause_of(refusals)]
    return f"{describe_refusals(refusals)}. {remedy}; `rmctl restart {display_name(job)}` tries again at once"


def cause_of(refusals: Sequence[Refusal]) -> str:
    """The reason of the conditions of a job that no node can start."""
    if not refusals or not all(refusal.image or refusal.unshared for refusal in refusals):
        return "NoProgram"
    return "NoImage" if all(refusal.image for refusal in refusals) else "NotShared"


def restart_limit_reached(cause: str, allowed: int, restarts: tuple[float, ...]) -> Verdict:
    """The terminal verdict on a job; `restarts` are the unix seconds of those in the last hour."""
    times = ", ".join(map(utc_time, restarts))
    used = f"all {allowed} restarts of the last hour are used ({times})" if restarts else "its restart limit is 0"
    return Verdict(reason="RestartCeiling", message=f"{cause}; {used}")


def exit_and_cause(row: Instance) -> str:
    """`exit 3`, and why the agent stopped the instance, if it did."""
    status = exit_status(row.code, row.signal)
    return f"{status}: {row.reason}" if row.reason and row.reason != status else status


def last_exit(last: LastExit) -> str:
    """`exit 1 after 2.5s`; without an exit status the reason takes its place."""
    unknown = last.code is None and last.signal is None
    status = last.reason if unknown and last.reason else exit_status(last.code, last.signal)
    cause = f": {last.reason}" if last.reason and last.reason != status else ""
    return f"{status} after {format_duration(last.ran_seconds)}{cause}"


def display_name(job: Job) -> str:
    """`ch-1/primary/encode`"""
    key = job_key(job.name)
    return job.name if key is None else key.people


def files_refused(job: Job, error: str | None) -> str:
    return f"{error}. Correct that; `rmctl restart {display_name(job)}` starts with the new ones"
