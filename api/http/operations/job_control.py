"""`POST …/jobs/NAME/control`: cancels, requeues or signals a job, its gang, or one task of an array."""

from __future__ import annotations

from collections.abc import Sequence

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit, personal
from rmctl.api.http.access.roles import action_paths
from rmctl.api.http.operations.tasks import get_array
from rmctl.api.http.problems import bad_request, conflict
from rmctl.api.http.resources.endpoints import RouteGroup, requested_ref
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.grants import revoke_priority
from rmctl.controllers.kinds.job.core.instances import wanted
from rmctl.controllers.messages import despite_protection
from rmctl.controllers.runtime.pausing import describe_pause
from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import follows_retry
from rmctl.controllers.workloads.expansion.gang_fields import gang_of, rerun_time
from rmctl.controllers.workloads.task_ledger import TaskLedger
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, command
from rmctl.resources.instants import latest
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.control import Cancellation, CancelQueued, Control
from rmctl.resources.kinds.job_fields.tasks import TaskProgress
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, display_ref
from rmctl.resources.records.task_rows import TaskRow
from rmctl.resources.status.endings import ending_of, has_ended_for_good
from rmctl.resources.validation import parse
from rmctl.store import pauses, queue, resources, tasks
from rmctl.store.db.transaction import Tx

MAX_TASKS_AHEAD = 20_000
"""Tasks get their rows in index order, so cancelling a queued task writes a row for each task ahead of it."""
AUDITED = {"cancel": "cancelled", "requeue": "requeued", "signal": "signalled"}
STARTED_PHASES = ("starting", "running", "stopping")


class JobControlRoutes(RouteGroup):
    """The route behind `rmctl cancel` and `rmctl requeue`."""

    def routes(self) -> list[Route]:
        return [Route(path, self.control, methods=["POST"]) for path in action_paths("control")]

    async def control(self, request: Request) -> Response:
        ref, caller = requested_ref(request), messages.caller(request)
        body = await messages.document(request, _parse_request)
        if body.action == "signal":
            personal.check_owner(caller, ref.project, "send signals")

        def write(tx: Tx) -> tuple[Document, list[str]]:
            if isinstance(body, CancelQueued):
                document, warnings = cancel_queued(tx, ref, body, caller.name), list[str]()
            else:
                document, warnings = control_as(tx, ref, body, caller)
            # A job that is paused along with its bundle or pool acts on the request only once it is resumed.
            if pause := describe_pause(tx, resources.get(tx, ref)):
                warnings.append(f"{display_ref(ref.kind, ref.name)} {pause}")
            return document, warnings

        document, warnings = await self._threads.write(write)
        return messages.json_response(document, warnings=warnings)


def control_as(tx: Tx, ref: Ref, request: Control, caller: Caller) -> tuple[Document, list[str]]:
    """Call `control_job`, and also return the warnings. A member who requeues finished work loses its priority."""
    job, members = _get_controllable(tx, ref, request)
    is_rerun = request.action == "requeue" and _has_finished(tx, job, members, request.task)
    document = control_job(tx, ref, request, caller.name)
    if is_rerun and document["outcome"] == "requested":
        return document, revoke_priority(tx, caller, job)
    return document, []


def _has_finished(tx: Tx, job: Job, members: Sequence[Job], task: int | None) -> bool:
    if task is None:
        return all(ending_of(member) is not None for member in members)
    return _get_task_rows(tx, job, [task])[0].state in ("completed", "failed")


def control_job(tx: Tx, ref: Ref, request: Control, by: str) -> Document:
    """Store the request in the status, so that it makes no generation. A request that is moot changes nothing."""
    job, members = _get_controllable(tx, ref, request)
    is_new = _control_gang(tx, job, members, request, by) if request.task is None else _control_task(tx, job, request)
    if is_new:
        task = "" if request.task is None else f" task {request.task}"
        signal = "" if request.signal is None else f" with SIG{request.signal}"
        audit.record(tx, ref, job.uid, AUDITED[request.action] + task + signal, by=by)
    return _response(ref, is_new=is_new)


def cancel_queued(tx: Tx, ref: Ref, request: CancelQueued, by: str) -> Document:
    """Check and cancel in one transaction, because work can start between a client's listing and its request.

    `running` in the response lists the requested tasks that were spared.
    """
    cancel = Control(action="cancel")
    job, members = _get_controllable(tx, ref, cancel)
    if request.tasks is None:
        has_started = any(member.status.phase in STARTED_PHASES for member in members)
        if job.spec.tasks is not None:
            has_started = tasks.get_counts(tx, job.uid).running > 0
        return (_response(ref, is_new=False) if has_started else control_job(tx, ref, cancel, by)) | {"running": []}
    rows = _get_task_rows(tx, job, sorted(set(request.tasks)))
    queued = [row for row in rows if row.state == "pending" and job.status.cancellation is None]
    if queued:
        _cancel_pending(tx, job, queued)
        what = f"task {queued[0].task}" if len(queued) == 1 else f"{len(queued)} queued tasks"
        audit.record(tx, ref, job.uid, f"cancelled {what}", by=by)
    return _response(ref, is_new=bool(queued)) | {"running": [row.task for row in rows if row.state == "running"]}


def _parse_request(document: object) -> Control | CancelQueued:
    if isinstance(document, dict) and document.get("action") == "cancelQueued":
        return parse(CancelQueued, document)
    return parse(Control, document)


def _response(ref: Ref, *, is_new: bool) -> Document:
    outcome = "requested" if is_new else "unchanged"
    return {"kind": ref.kind, "name": ref.name, "project": ref.project, "outcome": outcome}


def _get_controllable(tx: Tx, ref: Ref, request: Control) -> tuple[Job, list[Job]]:
    """Return the job and the members of its gang."""
    job = resources.get(tx, ref)
    if not isinstance(job, Job):
        raise bad_request(f"{ref} cannot be {AUDITED[request.action]}: it is not a job")
    members = gang_of(job, Reader(tx, 0.0).owned(Job, job.owner) if job.owner and job.spec.gang_size else ())
    for member in members:
        _check_controllable(member, request, tx.now)
    return job, members


def _check_controllable(job: Job, request: Control, now: float) -> None:
    spec, name, problem = job.spec, Name(job.ref), f"cannot be {AUDITED[request.action]}"
    if job.deleting:
        raise conflict(job.ref, f"{problem}: it is being deleted")
    if pauses.PAUSED in job.annotations:
        raise conflict(job.ref, f"{problem}: it is paused", hint=command("resume", job.ref))
    if request.action == "signal":
        return
    if spec.schedule is not None or spec.node_service or spec.proxy is not None:
        kind = "a cron job" if spec.schedule is not None else f"part of {job.belongs_to}"
        raise conflict(
            job.ref, f"{problem}: it is {kind}", hint=command("stop", name, "--now") + despite_protection(job)
        )
    if job.status.move is not None and not job.status.move.is_finished:
        raise conflict(job.ref, f"{problem} until its move has ended", hint=command("why", job.ref))
    if request.action == "requeue" and job.status.cancellation is not None:
        raise conflict(job.ref, f"{problem}: it was cancelled")
    if request.action == "requeue" and spec.is_over(now):
        raise conflict(job.ref, f"{problem}: it has reached its endDateTime")
    if request.action == "requeue" and spec.tasks is not None and request.task is None:
        raise conflict(job.ref, "is an array, so a requeue needs a task", hint=command("requeue", name, "--task", "N"))


def _control_gang(tx: Tx, job: Job, members: list[Job], request: Control, by: str) -> bool:
    """A job that is not part of a gang is its only member."""
    is_running = any(member.status.phase == "running" for member in members)
    attempt = max(filter(None, map(_latest_attempt, members)), default=None)  # one may still be stopping
    if job.status.cancellation is not None or request.attempt not in (None, attempt):
        return False
    if request.action == "cancel":
        if all(map(has_ended_for_good, members)) and not any(map(follows_retry, members)):
            return False
        restarted_at = latest(rerun_time(member.spec) for member in members)
        cancellation = Cancellation(at=tx.now, by=by, restarted_at=restarted_at)
        for member in members:
            _store(tx, member, cancellation=cancellation, requests=())
        return True
    request = updated(request, attempt=attempt)
    is_possible = attempt is not None if request.action == "requeue" else is_running
    if not is_possible or request in job.status.requests:
        return False
    for member in members:
        _store(tx, member, requests=(*member.status.requests, request))
    return True


def _latest_attempt(job: Job) -> int | None:
    """Return the attempt that is running or that ended the job. None while the job is waiting for an attempt."""
    status = job.status
    if status.instance_id == wanted(job.uid, status) and status.phase in STARTED_PHASES:
        return status.attempt
    has_ended = status.phase == "completed" or status.verdict is not None
    return status.last_exit.attempt if has_ended and status.last_exit is not None else None


def _control_task(tx: Tx, job: Job, request: Control) -> bool:
    """Change a task that is not running in the ledger. For a running task, the reconcile commands its slot."""
    index = request.task or 0
    (row,) = _get_task_rows(tx, job, [index])
    if job.status.cancellation is not None or request.attempt not in (None, row.attempt):
        return False
    request, cancel = updated(request, attempt=row.attempt), Control(action="cancel", task=index, attempt=row.attempt)
    is_cancelled = row.cause == "cancelled" or cancel in job.status.requests
    if is_cancelled and request.action == "requeue":
        raise conflict(job.ref, f"task {index} cannot be requeued: it was cancelled")
    if is_cancelled or request in job.status.requests:
        return False
    ledger, requests = TaskLedger(job.spec, tasks.get_counts(tx, job.uid)), job.status.requests
    match request.action, row.state:
        case _, "running":
            requests += (request,)
        case "requeue", "completed" | "failed":
            ledger.retry([row])
        case "cancel", "pending":
            _cancel_pending(tx, job, [row])
            return True
        case _:
            return False
    for change in ledger.changes():
        change.apply(tx, job)
    progress = job.status.tasks or TaskProgress()
    progress = updated(progress, cancelled=progress.cancelled + (request.action == "cancel"))
    _store(tx, job, requests=requests, tasks=progress)
    return True


def _get_task_rows(tx: Tx, job: Job, indexes: Sequence[int]) -> list[TaskRow]:
    """Return each task's latest attempt, even if it has no row yet."""
    spec, issued = get_array(tx, job.ref)[1], tasks.get_counts(tx, job.uid).issued
    rows = []
    for index in indexes:
        if not spec.first <= index < spec.first + spec.size:
            raise bad_request(f"task: expected {spec.first} to {spec.first + spec.size - 1}, got {index}")
        attempts = tasks.list_attempts(tx, job.uid, index) if index < spec.first + issued else []
        rows.append(attempts[-1] if attempts else TaskRow(index, 1, 0, "pending"))
    return rows


def _cancel_pending(tx: Tx, job: Job, rows: Sequence[TaskRow]) -> None:
    """`rows` must be in index order."""
    first, ledger = get_array(tx, job.ref)[1].first, TaskLedger(job.spec, tasks.get_counts(tx, job.uid))
    ahead = 0
    for row in rows:
        unissued = range(first + ledger.counts.issued, row.task + 1)
        ahead += len(unissued[:-1])
        if ahead > MAX_TASKS_AHEAD:
            problem = f"{ahead} tasks are queued ahead of it, and the limit is {MAX_TASKS_AHEAD}"
            raise conflict(job.ref, f"task {row.task} cannot be cancelled yet: {problem}")
        ledger.cancel(row, unissued=unissued)
    for change in ledger.changes():
        change.apply(tx, job)
    progress = job.status.tasks or TaskProgress()
    _store(tx, job, tasks=updated(progress, cancelled=progress.cancelled + len(rows)))


def _store(tx: Tx, job: Job, **fields: object) -> None:
    resources.replace_status(tx, job, updated(job.status, **fields))
    queue.enqueue(tx, job.ref)
