"""The actions on workflow runs and on the server itself."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from starlette.requests import Request

from rmctl.api.http.envelope import printable
from rmctl.api.http.pages.actions import Action, Field, Form, Question, Target
from rmctl.api.http.pages.calls import call
from rmctl.api.http.problems import bad_request
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.resources.records import get_run
from rmctl.api.http.services import Caller
from rmctl.resources.records.workflow_run import ACTIVE
from rmctl.store import pauses, workflow_steps
from rmctl.store.db.transaction import Tx

REASON = Field("reason", "Reason, for the audit log", required=True)
VALUE = Field("value", "Result of the step, as JSON", required=True)


def read_run(tx: Tx, run_id: str, caller: Caller) -> Target:
    """Raises a 404 problem."""
    run = get_run(tx, run_id, caller)
    step = workflow_steps.find(tx, run_id, run.waits_for) if run.waits_for else None
    metadata = {"name": run_id, "uid": run_id, "resourceVersion": f"{run.state} {run.epoch} {run.waits_for}"}
    status = {"state": run.state, "waitsFor": run.waits_for, "checkpoint": step is not None and step.checkpoint}
    return Target({"kind": "run", "metadata": metadata, "status": status}, (), tx.now)


def read_server(tx: Tx) -> Target:
    hold = pauses.find_hold(tx)
    metadata = {"name": "server", "uid": "server", "resourceVersion": "" if hold is None else str(hold.since)}
    return Target({"kind": "server", "metadata": metadata, "status": {"paused": hold is not None}}, (), tx.now)


def _state(target: Target) -> object:
    return target.field("status", "state")


async def _ask_approve(_request: Request, target: Target) -> Question:
    step = target.field("status", "waitsFor")
    if target.field("status", "checkpoint"):
        return Question(f"Step {step} is approved, and the run goes on.", fields=(REASON,))
    return Question(f"Step {step} may have run before. It counts as done with this result.", fields=(VALUE, REASON))


async def _approve(request: Request, target: Target, form: Form) -> str:
    body: dict[str, Any] = {"do": "resume"}
    if not target.field("status", "checkpoint"):
        try:
            body["value"] = json.loads(form.get("value", ""))
        except ValueError:
            raise bad_request(f'value: expected JSON, got "{printable(form.get("value", ""))}"') from None
    return await _control(request, target, form, body, "goes on")


async def _ask_cancel(_request: Request, _target: Target) -> Question:
    return Question("The run ends now. Steps that are done stay done.", fields=(REASON,))


async def _cancel(request: Request, target: Target, form: Form) -> str:
    return await _control(request, target, form, {"do": "cancel"}, "is cancelled")


async def _ask_fork(_request: Request, _target: Target) -> Question:
    return Question("A new run begins after the last step that was done.", fields=(REASON,))


async def _fork(request: Request, target: Target, form: Form) -> str:
    return await _control(request, target, form, {"do": "fork"}, "is tried again")


async def _control(request: Request, target: Target, form: Form, body: dict[str, Any], done: str) -> str:
    await call(request, "POST", f"{ROOT}/runs/control", {"run": target.name, "reason": form.get("reason"), **body})
    return f"The run {done}."


async def _ask_resume(_request: Request, _target: Target) -> Question:
    return Question("The server starts and stops jobs again, and does at once all that has become due.")


async def _resume(request: Request, _target: Target, _form: Form) -> str:
    await call(request, "POST", f"{ROOT}/server/resume", {})
    return "The server is resumed. To take it back: `rmctl pause server --reason WHY`."


async def _ask_pause(_request: Request, _target: Target) -> Question:
    return Question(
        "The server starts and stops nothing until it is resumed. Running jobs keep running.", fields=(REASON,)
    )


async def _pause(request: Request, _target: Target, form: Form) -> str:
    await call(request, "POST", f"{ROOT}/server/hold", {"reason": form.get("reason")})
    return "The server is paused. To take it back: `rmctl resume server`."


RUN_ACTIONS: Mapping[str, Action] = {
    "approve": Action("Approve", "admin", lambda run: _state(run) == "waiting", _ask_approve, _approve),
    "cancel": Action("Cancel", "admin", lambda run: _state(run) in ACTIVE, _ask_cancel, _cancel),
    "fork": Action("Try again", "admin", lambda run: _state(run) == "failed", _ask_fork, _fork),
}
SERVER_ACTIONS: Mapping[str, Action] = {
    "resume": Action("Resume", "admin", lambda it: bool(it.field("status", "paused")), _ask_resume, _resume),
    "pause": Action("Pause", "admin", lambda it: not it.field("status", "paused"), _ask_pause, _pause),
}
