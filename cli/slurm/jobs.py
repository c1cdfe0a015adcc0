"""The workload as Slurm's jobs: one for a whole gang, and one for each task of an array that has started."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import BUNDLE, JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import ApiStatusError, CliError
from rmctl.cli.slurm.allocation import INDEXES_NOTE, NAME_PREFIX, format_ranges, parse_ranges
from rmctl.resources.reasons import meaning_of

Row = dict[str, Any]
STATES = {
    "PENDING": "PD",
    "RUNNING": "R",
    "COMPLETING": "CG",
    "COMPLETED": "CD",
    "FAILED": "F",
    "CANCELLED": "CA",
    "TIMEOUT": "TO",
    "OUT_OF_MEMORY": "OOM",
    "NODE_FAIL": "NF",
    "PREEMPTED": "PR",
}
OTHER_STATES = """BF BOOT_FAIL CF CONFIGURING DL DEADLINE RD RESV_DEL_HOLD RF REQUEUE_FED RH REQUEUE_HOLD RQ REQUEUED RS
    RESIZING RV REVOKED SI SIGNALING SE SPECIAL_EXIT SO STAGE_OUT ST STOPPED S SUSPENDED""".split()
"""No job is ever in one of these, but a filter may name them."""
ACTIVE_STATES = ("PENDING", "RUNNING", "COMPLETING")
PHASE_STATES = {"starting": "RUNNING", "running": "RUNNING", "stopping": "COMPLETING", "completed": "COMPLETED"}
FAILURE_STATES = {
    **dict.fromkeys(("Cancelled", "cancelled", "DependencyFailed", "stopped"), "CANCELLED"),
    **dict.fromkeys(("TimeLimit", "timeLimit"), "TIMEOUT"),
    **dict.fromkeys(("nodeLost", "fenced", "nodeShutdown", "shimLost"), "NODE_FAIL"),
    **dict.fromkeys(("evicted", "preempted", "reclaimed"), "PREEMPTED"),
    "outOfMemory": "OUT_OF_MEMORY",
}
"""By verdict, or else by exit cause."""
NO_PATH = "NoPath"
"""The verdict, and the reason shown, if no node has the job's directory or can write its output."""
NODE_UNAVAILABLE = "NodeUnavailable"
"""What the server reports, in place of the Ready reason, for a job that is pinned to an unschedulable node."""
REFERENCE = r"([0-9]{1,18}|bundle/[-0-9]+|[-a-z0-9]*[a-z][-a-z0-9]*)(?:_([0-9]+)|_\[([-0-9,:]+)(?:%[0-9]+)?\])?"
CREATION_SECONDS = 10.0
POLL_SECONDS = 0.1


class SlurmJob(NamedTuple):
    """`tasks` maps Slurm's task IDs to the array's indexes. Tasks that have not started share one Job."""

    row: Row
    state: str
    nodes: Sequence[str] = ()
    started_at: float | None = None
    elapsed_seconds: float = 0
    attempt: int = 0
    exit: Row | None = None
    tasks: Mapping[int, int] = {}
    is_group: bool = False
    reason: str = "None"
    ranks: Sequence[Row] = ()
    """The rows of a gang, or the only row."""
    task_peak_bytes: int = 0

    @property
    def bundle(self) -> str:
        """Empty if the job is anonymous."""
        return str(self.row["name"].partition(".")[0])

    @property
    def base_id(self) -> str:
        """A job that `sbatch` has not submitted goes by its bundle's name, which must not pass for a number."""
        if self.row["id"] or not self.bundle:
            return str(self.row["id"] or "-")
        return self.bundle if re.search("[a-z]", self.bundle) else f"bundle/{self.bundle}"

    @property
    def id(self) -> str:
        limit = f"%{self.row['tasks']['concurrency']}" if self.is_group and self.row["tasks"]["concurrency"] else ""
        tasks = f"[{format_ranges(self.tasks)}{limit}]" if self.is_group else format_ranges(self.tasks)
        return f"{self.base_id}_{tasks}" if tasks else self.base_id

    @property
    def raw_id(self) -> str:
        """The value of SLURM_JOB_ID."""
        if not self.tasks or self.is_group or not self.row["id"]:
            return self.base_id
        return str(self.row["id"] + 1 + min(self.tasks.values()) - self.row["tasks"]["first"])

    @property
    def exit_code(self) -> str:
        if self.reason == NO_PATH:
            return "1:0"  # it has never started, but must not look like a success
        end = self.exit if self.exit and self.state in ("FAILED", "OUT_OF_MEMORY") else {}
        return f"{end.get('code') or 0}:{end.get('signal') or 0}"

    @property
    def wait_status(self) -> int:
        """The exit code as wait(2) encodes it."""
        code, signal = map(int, self.exit_code.split(":"))
        return code << 8 | signal

    @property
    def ended_at(self) -> float | None:
        if self.state in ACTIVE_STATES:
            return None
        return self.started_at + self.elapsed_seconds if self.started_at else self.row["endedAt"]

    @property
    def target(self) -> Target:
        return Target(JOB, self.row["name"], self.row["project"])


class Reference(NamedTuple):
    """A job ID such as `7`, `7_3` or `7_[4-5]`. `base_id` may also be a bundle's name."""

    base_id: str
    tasks: Sequence[range] = ()


def parse_references(text: str) -> list[Reference]:
    references = []
    for word in re.findall(r"(?:\[[^\]]*\]|[^,\s])+", text):
        if not (match := re.fullmatch(REFERENCE, word)):
            raise ValueError(f'invalid job ID "{word}": expected a number such as 7, 7_3 or 7_[4-5]')
        references.append(Reference(match[1], parse_ranges(tasks) if (tasks := match[2] or match[3]) else ()))
    return references


def parse_states(text: str) -> set[str]:
    names = {code: state for state, code in STATES.items()} | {state: state for state in STATES}
    words = set(text.upper().split(",")).difference(OTHER_STATES)
    if unknown := words - names.keys() - {"ALL"}:
        raise ValueError(f"{min(unknown)} is not one of all, {', '.join(STATES)}")
    return set(STATES) if "ALL" in words else {names[word] for word in words}


def list_jobs(session: Session, query: Mapping[str, str]) -> list[SlurmJob]:
    response = session.client.get(paths.WORKLOAD, {"tasks": "true", **query})
    gangs: dict[object, list[Row]] = {}
    for position, row in enumerate(response["items"]):
        entry = row["name"].removesuffix(f"-{row['rank'] + 1}") if row["rank"] else row["name"]
        key = (row["project"], entry or row["createdAt"]) if row["gangSize"] else position  # it may be anonymous
        gangs.setdefault(key, []).append(row)
    return [job._replace(ranks=rows) for rows in gangs.values() for job in _jobs_of(rows, response["now"])]


def find_jobs(session: Session, references: Sequence[Reference]) -> list[list[SlurmJob]]:
    """Return the jobs of each reference. A number may also be the SLURM_JOB_ID of a task."""
    numbers = {int(each.base_id) for each in references if each.base_id.isdecimal()}
    deadline = time.monotonic() + CREATION_SECONDS
    while True:
        jobs = list_jobs(session, {"id": ",".join(map(str, numbers))}) if numbers else []
        missing = numbers - {job.row["id"] for job in jobs}
        if not (new := [number for number in missing if _is_submitted(session, number)]):
            break
        if time.monotonic() > deadline:
            hint = session.command("why", Target(BUNDLE, f"{NAME_PREFIX}{new[0]}"))
            raise CliError(f"job {new[0]} has not been created yet", hint=hint)
        time.sleep(POLL_SECONDS)
    for row in session.client.get(paths.WORKLOAD)["items"] if missing else ():
        is_new_array = row["id"] and row["tasks"] and row["id"] not in numbers
        if is_new_array and any(0 < number - row["id"] <= row["tasks"]["total"] for number in missing):
            jobs += list_jobs(session, {"id": str(row["id"])})
    if not all(each.base_id.isdecimal() for each in references):
        jobs += [job for job in list_jobs(session, {}) if not job.row["id"]]
    return [_in_one_project(session, list(_select(jobs, reference))) for reference in references]


def get_jobs(session: Session, ids: str) -> list[SlurmJob]:
    """Raises CliError unless each of the IDs exists."""
    matches = find_jobs(session, parse_references(ids))
    if not (matches and all(matches)):
        raise CliError(f"Invalid job id specified: {ids}")
    return [job for jobs in matches for job in jobs]


def _in_one_project(session: Session, jobs: list[SlurmJob]) -> list[SlurmJob]:
    """Unlike a number, a name can exist in several projects."""
    jobs = [job for job in jobs if job.row["project"] == session.project] or jobs
    if len(projects := sorted({job.row["project"] for job in jobs})) > 1:
        raise CliError(f"{jobs[0].base_id} exists in the projects {', '.join(projects)}; select one with `rmctl -n`")
    return jobs


def _is_submitted(session: Session, number: int) -> bool:
    """A bundle's jobs are created a moment after it."""
    try:
        bundle = session.client.get(paths.item(Target(BUNDLE, f"{NAME_PREFIX}{number}"), session.project))
    except ApiStatusError:
        return False
    from rmctl.resources.labels import ID_LABEL  # only now, because it would slow down every listing

    return ID_LABEL in bundle["metadata"].get("labels", {}) and not bundle["metadata"].get("deletionTimestamp")


def _select(jobs: Sequence[SlurmJob], reference: Reference) -> Iterator[SlurmJob]:
    for job in jobs:
        chosen = []
        if job.base_id == reference.base_id and not reference.tasks:
            yield job
        elif job.base_id == reference.base_id:
            chosen = [task for task in job.tasks if any(task in each for each in reference.tasks)]
        elif job.row["id"] and reference.base_id.isdecimal() and not reference.tasks:
            offset = int(reference.base_id) - job.row["id"] - 1
            chosen = [task for task, index in job.tasks.items() if index - job.row["tasks"]["first"] == offset]
        if chosen:
            yield job._replace(tasks={task: job.tasks[task] for task in chosen}, is_group=len(chosen) > 1)


def _jobs_of(rows: list[Row], now: float) -> Iterator[SlurmJob]:
    rows.sort(key=lambda row: row["rank"])
    causes = (row for row in rows if row["phase"] == "dropped" and row["verdict"] != "GangFailed")
    row = rows[0]
    decisive = next(causes, row) if row["verdict"] == "GangFailed" else row
    state = PHASE_STATES.get(row["phase"], "PENDING")
    if row["phase"] == "dropped":
        state = FAILURE_STATES.get(decisive["verdict"]) or _failure(decisive["exit"])
    is_unfinished = state not in ACTIVE_STATES and any(each["phase"] in ("running", "stopping") for each in rows)
    if row["gangSize"] and (row["rank"] or is_unfinished):
        state = "COMPLETING"  # rank 0 has ended
    reason = _reason_of(row)
    if row["tasks"]:
        yield from _tasks_of(row, state, reason, now)
    elif state == "FAILED" and decisive["verdict"] == NO_PATH:
        yield SlurmJob(row, state, attempt=row["attempt"], reason=NO_PATH)
    elif state == "PENDING":
        yield SlurmJob(row, state, attempt=row["attempt"], reason=reason)
    else:
        started_at, nodes = row["startedAt"], [node for each in rows for node in each["nodes"]]
        elapsed = (row["endedAt"] or now) - started_at if started_at else 0
        job = SlurmJob(row, state, nodes, started_at, elapsed, row["attempt"], decisive["exit"])
        yield job._replace(reason=_end_reason(decisive))


def _end_reason(row: Row) -> str:
    return "DependencyNeverSatisfied" if row["verdict"] == "DependencyFailed" else "None"


def _reason_of(row: Row) -> str:
    """Return Slurm's name for the job's reason. One that Slurm does not have is shown unchanged."""
    if _is_held(row):
        return "JobHeldUser"
    if "closedBy" in row:
        return str(row["closedBy"])
    if row["reason"] == NODE_UNAVAILABLE:
        return "ReqNodeNotAvail"
    return meaning_of("job", row["reason"]).slurm or row["reason"] or "None"


def _is_held(row: Row) -> bool:
    """An array is not dormant until its running tasks have ended."""
    return row["phase"] == "dormant" or not (row.get("details") or {}).get("active", True)


def _tasks_of(row: Row, array_state: str, reason: str, now: float) -> Iterator[SlurmJob]:
    array = row["tasks"]
    indexes = range(array["first"], array["first"] + array["total"])
    ids = _task_ids(row["notes"].get(INDEXES_NOTE, ""), indexes)
    rest = "PENDING" if array_state in ACTIVE_STATES and not row["verdict"] else "CANCELLED"
    if row["verdict"] == NO_PATH:
        rest, reason = "FAILED", NO_PATH
    unstarted = dict.fromkeys(indexes[array["issued"] :], rest)
    for task in sorted(array["items"], key=lambda task: task["index"]):
        index, started_at = task["index"], task["startedAt"]
        state = {"pending": rest, "failed": _failure(task["exit"])}.get(task["state"], task["state"].upper())
        if task["state"] == "pending" or (state == "CANCELLED" and not task["node"]):
            unstarted[index] = state
            continue
        unstarted.pop(index, None)
        elapsed = now - started_at if state == "RUNNING" and started_at else task["ranSeconds"] or 0
        tasks = {ids[index - indexes[0]]: index}
        job = SlurmJob(row, state, [task["node"] or ""], started_at, elapsed, task["attempt"], task["exit"], tasks)
        yield job._replace(row=_with_deadline(row, task), task_peak_bytes=task.get("peakMemoryBytes", 0))
    if array["running"] and reason != "ProjectLimit" and not (_is_held(row) or row.get("closedBy")):
        reason = "JobArrayTaskLimit" if array["running"] >= (array["concurrency"] or len(indexes)) else "Resources"
    for state in sorted(set(unstarted.values())):
        tasks = {ids[index - indexes[0]]: index for index in sorted(unstarted) if unstarted[index] == state}
        yield SlurmJob(
            row, state, tasks=tasks, is_group=True, reason=_end_reason(row) if state == "CANCELLED" else reason
        )


def _with_deadline(row: Row, task: Row) -> Row:
    """Show the end of a task's reservation as its time limit, as the server does for a job."""
    if "deadline" not in task or not task["startedAt"]:
        return row
    seconds = max(int(task["deadline"] - task["startedAt"]), 1)
    return {**row, "timeLimitSeconds": min(seconds, row["timeLimitSeconds"] or seconds)}


def _task_ids(note: str, indexes: range) -> Sequence[int]:
    """Any user can write a note, and the array may have been extended, so one that does not match it is ignored."""
    try:
        ranges = parse_ranges(note)
    except ValueError:
        return indexes
    return [each for part in ranges for each in part] if sum(map(len, ranges)) == len(indexes) else indexes


def _failure(end: Row | None) -> str:
    return FAILURE_STATES.get(end["cause"], "FAILED") if end else "FAILED"
