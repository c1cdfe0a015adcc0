"""Lists, resumes, cancels and forks workflow runs."""

from __future__ import annotations

from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import printable, quoted
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.resources.records import get_run, owner_document
from rmctl.api.http.services import Caller
from rmctl.controllers.definitions.sdk import outcomes
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.workflow_run import ACTIVE, RunRecord, StepRecord
from rmctl.store import changes, resources, run_order, workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx

CONTROLS = ("resume", "cancel", "fork")
FIELDS = ("run", "do", "value", "absent", "reason")


class WorkflowRunRoutes(RouteGroup):
    """The routes behind `rmctl runs`. Committing a change automatically notifies the run scheduler."""

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/runs", self.list, methods=["GET"]),
            Route(f"{ROOT}/runs/control", self.control, methods=["POST"]),
        ]

    async def list(self, request: Request) -> Response:
        """List runs, newest first. With `uid`, list one resource's runs, oldest first. `id` filters by ID prefix."""
        query = request.query_params
        uid, project, prefix = query.get("uid"), query.get("project", ""), query.get("id", "")
        caller = messages.caller(request)

        def read(tx: Tx) -> Document:
            metadata: Document = {"resourceVersion": str(changes.head(tx))}
            if uid:
                runs, remaining = workflow_runs.list_of(tx, uid), 0
            else:
                runs, remaining = workflow_runs.list_all(
                    tx, project=project, id_prefix=prefix, projects=caller.projects
                )
            visible = [run for run in runs if caller.can_access(run.owner.project)]
            items = [run_document(tx, run) for run in visible if project in ("", run.owner.project)]
            if remaining:
                metadata["remainingItemCount"] = remaining
            return {"kind": "RunList", "apiVersion": "rmctl/v1", "metadata": metadata, "items": items}

        return messages.json_response(await self._threads.read(read))

    async def control(self, request: Request) -> Response:
        body = await messages.unvalidated_document(request)
        check_request(body)
        reason, caller = audit.read_reason(body), messages.caller(request)

        def control(tx: Tx) -> Document:
            get_run(tx, body["run"], caller)
            return control_run(tx, body, reason, caller.name)

        return messages.json_response(await self._threads.write(control))


def check_request(body: Any) -> None:
    """Raise a 400 problem if a control request is invalid. The reason is validated separately."""
    messages.check_fields(body, FIELDS)
    if body.get("do") not in CONTROLS:
        raise bad_request(f"do: expected one of {', '.join(CONTROLS)}, got {quoted(body.get('do'))}")
    if not isinstance(body.get("run"), str):
        raise bad_request(f"run: expected a run ID, got {quoted(body.get('run'))}")
    if not isinstance(body.get("absent", False), bool):
        raise bad_request("absent: expected true or false")


def control_run(tx: Tx, body: Document, reason: str, by: str) -> Document:
    run, display_id = get_run(tx, body["run"], Caller(by)), printable(body["run"])
    match body["do"]:
        case "resume":
            if run.state != "waiting":
                message = f'run "{display_id}" is {run.state}; only a waiting run can be resumed'
                retry = f"to retry its failed step, run `{command('runs fork', run.run_id, '--reason', 'WHY')}`"
                raise Problem(409, "Conflict", message, hint=retry if run.state == "failed" else "")
            _check_not_superseded(tx, run, display_id)
            _check_outcome(tx, run, body)
            value = outcomes.encode(body.get("value"), [])
            workflow_steps.resolve(tx, run, happened=not body.get("absent", False), result=value)
        case "cancel":
            if run.state not in ACTIVE:
                raise Problem(409, "Conflict", f'run "{display_id}" is already {run.state}')
            workflow_runs.cancel(tx, run, reason)
        case _:
            run = fork_run(tx, run, display_id)
    verb = f"{body['do']} {run.workflow} {run.key}"
    audit.record(tx, run.owner, run.uid, verb, by=by, reason=reason, run=run.run_id)
    stored = workflow_runs.by_id(tx, run.run_id)
    assert stored is not None
    return run_document(tx, stored)


def _check_not_superseded(tx: Tx, run: RunRecord, display_id: str) -> None:
    if (successor := run_order.find_successor(tx, run)) is not None:
        message = f'run "{display_id}" is for generation {run.generation}, and would overwrite the work of {successor}'
        raise Problem(409, "Conflict", message, hint="to go back, apply the earlier spec again")


def _check_outcome(tx: Tx, run: RunRecord, body: Document) -> None:
    """Raise a problem if the run is waiting for the outcome of a non-checkpoint step and the request omits it."""
    step = workflow_steps.find(tx, run.run_id, str(run.waits_for))
    if step is not None and not step.checkpoint and "value" not in body and not body.get("absent", False):
        message = f'step "{printable(step.name)}" may have run: provide its value, or set absent if it did not run'
        raise bad_request(message, hint="rmctl runs resume RUN --value JSON, or --absent")


def fork_run(tx: Tx, run: RunRecord, display_id: str) -> RunRecord:
    """Start a new attempt from the newest one, since an earlier attempt lacks the steps that have completed since."""
    owner = resources.by_uid(tx, run.uid)
    # A run that the deletion itself has requested is its cleanup, which must be possible to retry.
    if owner is None or (owner.deletion_timestamp is not None and run.created_at <= owner.deletion_timestamp):
        name = f"{run.owner.kind}/{resources.keys_of(tx, [run.owner]).get(run.owner, run.owner.name)}"
        raise Problem(409, "Conflict", f'run "{display_id}": its resource {name} has been deleted or is being deleted')
    newest = workflow_runs.find(tx, run.uid, run.key)
    if run.state in ACTIVE or newest is None or newest.state in ACTIVE:
        raise Problem(409, "Conflict", f'run "{display_id}": another attempt is active', hint="rmctl runs cancel RUN")
    if newest.state == "succeeded" and run.run_id != newest.run_id:
        message = f'run "{display_id}": attempt {newest.attempt} has superseded it, and has succeeded'
        raise Problem(409, "Conflict", message)
    _check_not_superseded(tx, newest, display_id)
    return workflow_runs.create_attempt(tx, newest, newest.attempt + 1)


def run_document(tx: Tx, run: RunRecord) -> Document:
    """Serialize a run, omitting its input, which is derived from the owner's spec."""
    steps = workflow_steps.list_of(tx, run.run_id)
    document: Document = {
        "id": run.run_id,
        "uid": run.uid,
        "key": run.key,
        "attempt": run.attempt,
        "owner": owner_document(run.owner, resources.keys_of(tx, [run.owner]).get(run.owner)),
        "workflow": run.workflow,
        "state": run.state,
        "engine": run.engine,
        "forkedFrom": run.forked_from,
        "processes": run.epoch,
        "steps": [_step_document(step) for step in steps],
        "cutOff": [step.name for step in steps if step.was_cut_off(run)] or None,
        "waitsFor": run.waits_for,
        "error": run_order.explain_wait(tx, run) or run.error,
        "createdAt": rfc3339(run.created_at),
        "completedAt": None if run.completed_at is None else rfc3339(run.completed_at),
    }
    return {key: value for key, value in document.items() if value is not None}


def _step_document(step: StepRecord) -> Document:
    document = {"name": step.name, "state": step.state}
    if step.job is None or step.job.is_leftover:
        return document
    return {**document, "bundle": step.job.bundle}
