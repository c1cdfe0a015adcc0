"""`GET …/jobs/NAME/tasks`: lists the tasks of an array, a page at a time."""

from __future__ import annotations

from typing import cast

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages, queries
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable
from rmctl.api.http.problems import bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.tasks import Tasks
from rmctl.resources.names import Ref, job_key
from rmctl.resources.records.task_rows import LISTED_STATES, TaskRow, TaskState
from rmctl.store import resources, tasks
from rmctl.store.db.transaction import Tx

DEFAULT_LIMIT = 500


class TaskRoutes(RouteGroup):
    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/namespaces/{{project}}/jobs/{{name}}/tasks", self.tasks, methods=["GET"]),
            Route(f"{ROOT}/jobs/{{name}}/tasks", self.tasks, methods=["GET"]),
        ]

    async def tasks(self, request: Request) -> Response:
        """List the latest attempt of each task in index order. The query accepts `state`, `limit` and `continue`."""
        ref, query = job_in_path(request), request.query_params
        text = query.get("state", "")
        if text and text not in LISTED_STATES:
            raise bad_request(f'state: "{printable(text)}" is not one of {", ".join(LISTED_STATES)}')
        limit, start = queries.number(query, "limit") or DEFAULT_LIMIT, queries.number(query, "continue") or 0
        if limit > queries.MAX_LIMIT:
            raise bad_request(f"limit: must be at most {queries.MAX_LIMIT}")
        state = cast("TaskState | None", text or None)
        page = await self._threads.read(lambda tx: _page(tx, ref, state, start, limit))
        return messages.json_response(page)


def job_in_path(request: Request) -> Ref:
    key = job_key(request.path_params["name"])
    name = key.wire if key else request.path_params["name"]
    return Ref("job", name, request.path_params.get("project", DEFAULT_PROJECT))


def get_array(tx: Tx, ref: Ref) -> tuple[Job, Tasks]:
    """Load a job and its tasks. Raises NotFound, or a 400 problem if it is not an array."""
    job = resources.get(tx, ref)
    if not isinstance(job, Job) or job.spec.tasks is None:
        raise bad_request(f"{ref} is not an array: its spec has no tasks")
    return job, job.spec.tasks


def _page(tx: Tx, ref: Ref, state: TaskState | None, start: int, limit: int) -> Document:
    job, spec = get_array(tx, ref)
    counts = tasks.get_counts(tx, job.uid)
    end = spec.first + spec.size
    rows = tasks.list_latest(tx, job.uid, state=state, start=min(start, end), limit=limit + 1)
    if state in (None, "pending"):  # a task has no row until it is first assigned
        unassigned = range(max(start, spec.first + counts.issued), end)[: limit + 1 - len(rows)]
        rows += (TaskRow(index, 1, 0, "pending") for index in unassigned)
    return {
        "kind": "TaskList",
        "apiVersion": "rmctl/v1",
        "metadata": {"continue": str(rows[limit].task)} if len(rows) > limit else {},
        "counts": {
            "total": spec.size,
            "completed": counts.completed,
            "failed": counts.failed,
            "running": counts.running,
            "pending": counts.pending(spec.size),
            "slots": tasks.count_slots(tx, job.uid),
        },
        "items": [_document(row, spec) for row in rows[:limit]],
    }


def _document(row: TaskRow, spec: Tasks) -> Document:
    fields = {
        "index": row.task,
        "state": row.state,
        "attempt": row.attempt,
        "node": None if row.state == "pending" else row.node,
        "startedAt": None if row.started_at is None else rfc3339(row.started_at),
        "ranSeconds": None if row.ran_seconds is None else round(row.ran_seconds, 3),
        "code": row.code,
        "signal": row.signal,
        "cause": row.cause,
        "reason": row.reason or None,
        "result": row.result,
        "parameters": spec.parameters_of(row.task),
    }
    return {name: value for name, value in fields.items() if value is not None}
