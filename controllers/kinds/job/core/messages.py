"""Message text for job conditions and events.

`rmctl` prints the job's name first, so a message omits its subject. It gives the state, then the reason, then a
suggested command. It uses timestamps rather than ages, which would be stale a second later.
"""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.messages import node_lost_command, refused_start, retry_command
from rmctl.resources.commands import quoted
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339, utc_time
from rmctl.resources.job_classes import breaks_bundle
from rmctl.resources.kinds.job import Job, JobStatus, LastExit, Refusal, Verdict
from rmctl.resources.reasons import JobReason
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import DISK_FULL, EffectRecord
from rmctl.resources.records.exits import exit_status

RECOVERING = "recovering from this node"
"""Why the placer avoids the node on which a job has just failed."""
NOT_CONNECTED = "its agent has not connected since the server started"
"""Why the placer avoids a node that may be down."""

REMEDIES = {
    "NoProgram": "Install the program, or fix the error, on one of these nodes",
    "NoAccount": "Ask an admin to add the account to the members' group on one of these nodes",
    "NoImage": "Fix the error",
    "NotShared": "Fix the problem on one of these nodes",
}
"""Suggested fix when every node rejects the job, keyed by cause."""
NEW_INSTANCE_REMEDY = (
    "No more instances with that machine image will be launched for it. Fix the job or the tier's `machine`"
)


def waiting_for_start(job: Job, status: JobStatus) -> tuple[str, str]:
    """Return the state and cause messages for a job that is waiting to restart after an exit or a rejected start."""
    start = f"next start at {utc_time(status.next_start_at or 0)}"
    if status.excluded_cause == "refused":
        return "is being rescheduled", f"{status.excluded_node} {status.excluded_reason}, {start}"
    exit_ = "exited" if status.last_exit is None else last_exit(status.last_exit)
    state = "keeps crashing" if status.consecutive_failures > 1 else "is restarting"
    if job.spec.node_service:
        return state, f"{exit_}, {start}."
    if status.last_exit is not None and status.last_exit.cause == "internalError":
        return state, f"{exit_}, {start}. This does not count against its restart limit."
    used = status.restarts.last_hour
    allowed = status.restarts.ceiling or 0
    budget = f"{used} of {allowed} restarts used"
    if used + 1 >= allowed:
        consequence = f"will break {job.belongs_to}" if breaks_bundle(job.spec, ()) else "will mark it as failed"
        budget += f": one more exit {consequence}"
    return state, f"{exit_}, {start}. {budget}."


def awaiting_lost_node(node: str, give_up_at: float) -> str:
    """Return a clause that follows the node's name."""
    return (
        f"is lost; waiting until {rfc3339(int(give_up_at))} for it to return. "
        f"Restart its agent, or give up now with {node_lost_command(node)}"
    )


def server_exited(job: Job, exit_: str) -> str:
    return f"has exited ({exit_}) and no longer serves {', '.join(job.spec.requirements.host_ports)}"


def keep_running(job: Job) -> str:
    return (
        f"Run {quoted('restart', job.ref)} to start it again. Set `restartOn: always` to restart it after every exit, "
        "or `runToCompletion: true` if it is meant to end"
    )


def with_never_fits(problem: str) -> str:
    """Add to a placement failure that waiting for other jobs to end will not help."""
    return f"{problem.rstrip('.')}; it would not fit even if the pool were empty"


def describe_refusals(refusals: Sequence[Refusal]) -> str:
    """Group the nodes by reason, for example `mytool: No such file or directory on node-a, node-b`."""
    nodes: dict[str, list[str]] = {}
    for refusal in (each for each in refusals if not each.account):
        nodes.setdefault(refusal.reason, []).append(refusal.node)
    ends_in_advice = {refusal.reason for refusal in refusals if refusal.unshared}
    grouped = (
        f"{', '.join(names)} {refused_start(reason)}" if reason in ends_in_advice else f"{reason} on {', '.join(names)}"
        for reason, names in nodes.items()
    )
    return "; ".join((*grouped, *(refusal.reason for refusal in refusals if refusal.account)))


def missing_program(job: Job, refusals: Sequence[Refusal], retry_at: float | None = None) -> str:
    """Describe the rejected starts and suggest a fix."""
    remedy = NEW_INSTANCE_REMEDY if any(refusal.machine_image for refusal in refusals) else REMEDIES[cause_of(refusals)]
    if job.spec.exact_image and cause_of(refusals) == "NoImage":
        remedy = "The undo needs this image; `apply --pull` would use the tag instead. Make it available again"
    next_try = "" if retry_at is None else f" The next try is at {utc_time(retry_at)}."
    return f"{describe_refusals(refusals)}.{next_try} {remedy}, then run `{retry_command(job)}` to retry immediately"


def cause_of(refusals: Sequence[Refusal]) -> JobReason:
    """Return the condition reason for a job that no node can start."""
    if refusals and all(refusal.account for refusal in refusals):
        return "NoAccount"
    if not refusals or not all(refusal.image or refusal.unshared for refusal in refusals):
        return "NoProgram"
    return "NoImage" if all(refusal.image for refusal in refusals) else "NotShared"


def restart_limit_reached(cause: str, allowed: int, restarts: tuple[float, ...]) -> Verdict:
    """Return the terminal verdict for a job. `restarts` holds the Unix times of its restarts in the last hour."""
    times = ", ".join(map(utc_time, restarts))
    used = f"reached its restart limit of {allowed} per hour ({times})" if restarts else "its restart limit is 0"
    return Verdict(reason="RestartCeiling", message=f"{cause}; {used}")


def exit_and_cause(row: Instance) -> str:
    """Format the exit status, such as `exit 3`, followed by the reason if the agent stopped the instance."""
    status = exit_status(row.code, row.signal)
    return f"{status}: {row.reason}" if row.reason and row.reason != status else status


def last_exit(last: LastExit) -> str:
    """Format an exit as `exit 1 after 2.5s`. If the exit status is unknown, the reason is shown instead."""
    unknown = last.code is None and last.signal is None
    status = last.reason if unknown and last.reason else exit_status(last.code, last.signal)
    cause = f": {last.reason}" if last.reason and last.reason != status else ""
    return f"{status} after {format_duration(last.ran_seconds)}{cause}"


def files_refused(job: Job, error: str | None) -> str:
    return f"{error}. Fix the error, then run `{retry_command(job)}` to apply the new files"


def delayed_start(start: EffectRecord, *, lacks_secret: bool) -> str:
    """Describe a start that is being retried. A full disk or a missing secret will not pass by itself."""
    if start.code == DISK_FULL:
        return f"cannot start on {start.target} until space is freed on its disk: {start.error}"
    return f"{'cannot start' if lacks_secret else 'is starting'} on {start.target}: {start.error}"
