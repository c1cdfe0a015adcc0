"""Action routes: `GET` shows a confirmation page; `POST` calls the API and redirects back to the resource."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from rmctl.api.http import messages
from rmctl.api.http.pages import forms, render
from rmctl.api.http.pages.actions import Action, Confirmation, Target
from rmctl.api.http.pages.forms import FormSigner, TokenBinding, viewer_id
from rmctl.api.http.pages.frame import read_frame
from rmctl.api.http.presentation import show
from rmctl.api.http.problems import Problem
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, job_display_name
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

HEADERS = {**render.HEADERS, "Referrer-Policy": "same-origin"}
"""Overrides the no-referrer policy, under which browsers omit the Origin header when submitting a form."""


class ConfirmationPage(NamedTuple):
    """The data for a confirmation page. `refused` is the reason the previous submission was rejected."""

    title: str
    name: str
    project: str
    path: str
    back: str
    token: str
    question: Confirmation
    refused: str


class ActionHandler:
    """Runs actions on behalf of callers whose role permits them."""

    def __init__(self, services: Services, threads: Threads) -> None:
        self._index = services.status_index
        self._services = services
        self._threads = threads
        self.forms = FormSigner(threads, services.token)

    async def handle(self, request: Request, read: Callable[[Tx], Target], actions: Mapping[str, Action]) -> Response:
        """Show the confirmation page, or run the action on POST. Raises a problem if the action is unavailable."""
        action = actions.get(request.path_params["action"])
        target = await self._threads.read(read)
        if action is None or not action.applies_to(target):
            raise Problem(404, "NotFound", f"{target.title}: this action is not currently available")
        if request.method != "POST":
            return await self._confirm(request, action, target)
        form = await forms.read(request)
        now, viewer = self._services.now(), viewer_id(request)
        rejection = await self.forms.consume(form.get("token", ""), _purpose(request, action, target), now)
        if rejection:
            return await self._confirm(request, action, target, rejection)
        try:
            message = await action.run(request, target, form)
        except Problem as problem:
            return await self._confirm(request, action, target, problem.message)
        separator = "&" if "?" in target.page else "?"
        sealed = await self.forms.seal_message(viewer, message)
        return RedirectResponse(f"{target.page}{separator}done={sealed}", 303, HEADERS)

    async def _confirm(self, request: Request, action: Action, target: Target, rejection: str = "") -> Response:
        question = await action.confirm(request, target)
        token = await self.forms.issue(_purpose(request, action, target), self._services.now())
        path = _path_and_query(request)
        ask = ConfirmationPage(
            action.title, target.title, target.project, path, target.page, token, question, rejection
        )
        caller = messages.caller(request)
        frame = await self._threads.read(lambda tx: read_frame(tx, self._index.read(tx).within(caller.projects)))
        frame |= {"server": self._services.server, "caller": caller, "is_live": False}
        return render.plain_response(render.render("ask", ask=ask, **frame), 409 if rejection else 200, HEADERS)


def _purpose(request: Request, action: Action, target: Target) -> TokenBinding:
    uid = str(target.field("metadata", "uid"))
    return TokenBinding(viewer_id(request), _path_and_query(request), uid, action.version(target))


def _path_and_query(request: Request) -> str:
    return request.url.path + (f"?{request.url.query}" if request.url.query else "")


def read_target(tx: Tx, ref: Ref) -> Target:
    """Load an action's target and its jobs. Raises NotFound."""
    resource = resources.get(tx, ref)
    owned = [child for child in resources.children(tx, resource.uid) if isinstance(child, Job)]
    stopped = frozenset(job_display_name(job.name) for job in owned if not job.spec.active)
    arrays = frozenset(job_display_name(job.name) for job in owned if job.spec.tasks is not None)
    if ref.kind == "node":
        jobs = {
            allocation.owner.name
            for allocation in ledger.list_allocations(tx, node=ref.name)
            if allocation.owner.kind == "job"
        }
    else:
        jobs = {job.name for job in owned}
    return Target(show(tx, resource), tuple(sorted(map(job_display_name, jobs))), tx.now, stopped, arrays)
